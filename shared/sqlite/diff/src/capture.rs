//! Captures the changeset of one transaction from its dirty pages.
//!
//! The [`Tracker`] describes the old snapshot: its schema, its
//! [`PageMap`](crate::page_map::PageMap) and its [`OverflowMap`]. The [`Touched`] pages lead to the
//! b-trees that must be compared.

use std::sync::Arc;

use maniac_base::{PageNo, PageSource};
use maniac_changeset::{Item, Reader};
use maniac_sqlite_format::{Changed, Database, SchemaChanges, SchemaRow, Table};
use rustc_hash::FxHashSet;

use crate::DiffError;
use crate::leaves;
use crate::overflow::{ChainHead, Chains, OverflowMap, explain_by_freelist, owner_by_ptrmap};
use crate::page_hints::PageHints;
use crate::page_map::MapChanges;
use crate::references::RowReferences;
use crate::row_counts::RowCounts;
use crate::row_diff::{RowDiffer, TableShape};
use crate::row_list::RowList;
use crate::schema_match::{TableMatch, match_changes};
use crate::segments::Cells;
use crate::snapshots::{TableFilter, diff_all};
use crate::table_pages::{SnapshotTree, TablePages, TableVisitor};
use crate::touched::Touched;
use crate::tracked_schema::{SchemaStep, TrackedSchema, TrackedTable};
use crate::tracker::{Captured, Tracker, TrackerStep, TrackerUpdate, Update, map_chains};
use crate::tree_diff::{Segment, TreeDiff, TreeDiffer};

/// The size of the database header on page 1.
const HEADER_LEN: usize = 100;

/// A b-tree's root before and after the transaction, and the result of comparing the two.
struct Tree {
    old: Option<PageNo>,
    new: Option<PageNo>,
    /// The table whose rows are compared. It is `None` for indexes and for internal or dropped
    /// tables.
    rows: Option<TrackedTable>,
    /// True if the overflow map covers this b-tree.
    tracked: bool,
    /// The runs of cells that may differ.
    diff: TreeDiff,
    /// The changes to the page map.
    map_changes: MapChanges,
}

/// The general path of a capture, which handles changes of the schema and of the b-trees' shapes.
struct Capture<'a, 's> {
    tracker: &'a Tracker,
    old: &'a Database<'s>,
    new: &'a Database<'s>,
    /// The schema of the new snapshot, if the caller already has it.
    newer: Option<Arc<TrackedSchema>>,
    touched: Touched,
    /// The pages that the writer has accessed, among which the owner of an overflow page usually
    /// is.
    hints: Option<&'a mut PageHints>,
    /// Decides which overflow chains may have changed.
    chains: Chains,
}

/// The optional inputs and outputs of a capture.
#[derive(Default)]
pub(crate) struct Options<'a> {
    /// Is called for each changed table, and returns true if its rows belong in the changeset.
    pub filter: Option<TableVisitor<'a>>,
    /// A tracker of the new snapshot, which supplies its schema.
    pub newer: Option<&'a Tracker>,
    /// Receives the positions of the changed rows.
    pub references: Option<&'a mut RowReferences>,
    pub hints: Option<&'a mut PageHints>,
}

impl<'a> Options<'a> {
    fn visiting(visitor: TableVisitor<'a>) -> Self {
        Options {
            filter: Some(visitor),
            ..Options::default()
        }
    }
}

impl Tracker {
    /// Returns the changes from `old`, the tracker's current snapshot, to its descendant `new`.
    /// `dirty` lists the pages whose bytes may differ. It can omit pages that SQLite freed without
    /// writing them.
    ///
    /// # Errors
    /// [`DiffError::Old`] or [`DiffError::New`] if a snapshot cannot be read or is corrupt.
    /// [`DiffError::OutOfSync`] if `old` does not have the tracker's page count.
    pub fn capture(
        &self,
        old: &dyn PageSource,
        new: &dyn PageSource,
        dirty: &[PageNo],
    ) -> Result<Captured, DiffError> {
        self.capture_for(old, new, dirty, Options::default())
    }

    /// Captures like [`Tracker::capture`], but omits the rows of tables that `filter` rejects.
    ///
    /// # Errors
    /// See [`Tracker::capture`].
    pub fn capture_filtered(
        &self,
        old: &dyn PageSource,
        new: &dyn PageSource,
        dirty: &[PageNo],
        filter: TableFilter<'_>,
    ) -> Result<Captured, DiffError> {
        self.capture_for(
            old,
            new,
            dirty,
            Options::visiting(&mut |pages| Ok(filter(pages.table, pages.extent()?))),
        )
    }

    /// Compares like [`Tracker::capture`], but keeps only the positions of changed rows. Returns
    /// the changeset of `sqlite_schema`, and the rows of the tables that `filter` does not reject.
    ///
    /// # Errors
    /// See [`Tracker::capture`].
    pub fn list_rows(
        &self,
        old: &dyn PageSource,
        new: &dyn PageSource,
        dirty: &[PageNo],
        mut filter: Option<TableFilter<'_>>,
    ) -> Result<(Vec<u8>, RowList), DiffError> {
        let mut rows = RowList::default();
        let visitor: TableVisitor<'_> = &mut |pages| {
            let is_wanted = match &mut filter {
                Some(filter) => filter(pages.table, pages.extent()?),
                None => true,
            };
            if is_wanted {
                rows.add(pages)?;
            }
            // The rows are listed, so leave them out of the changeset.
            Ok(false)
        };
        let captured = self.capture_for(old, new, dirty, Options::visiting(visitor))?;
        Ok((captured.schema, rows))
    }

    /// Estimates the changed rows of each table from the interior pages and a sample of the leaves.
    /// It misses a row of which only overflow pages have changed.
    ///
    /// # Errors
    /// See [`Tracker::capture`].
    pub fn estimate_rows(
        &self,
        old: &dyn PageSource,
        new: &dyn PageSource,
        dirty: &[PageNo],
    ) -> Result<Vec<(String, RowCounts)>, DiffError> {
        let mut counts = Vec::new();
        let visitor: TableVisitor<'_> = &mut |pages| {
            if pages.is_small()? {
                let mut rows = RowList::default();
                rows.add(pages)?;
                counts.extend(rows.counts().map(|(table, rows)| (table.to_owned(), rows)));
            } else {
                counts.push((pages.table.name.to_string(), pages.estimate()?));
            }
            // Only the counts are wanted, and no changeset.
            Ok(false)
        };
        // Finding the owners of unmapped pages would read every changed leaf, so leave those out.
        let is_known = |page: &PageNo| {
            self.map.parent(*page).is_some() || self.schema_chains.owner(*page).is_some()
        };
        let dirty: Vec<_> = dirty
            .iter()
            .copied()
            .filter(|page| page.0 > self.page_count() || is_known(page))
            .collect();
        self.capture_for(old, new, &dirty, Options::visiting(visitor))?;
        Ok(counts)
    }

    /// Captures by the cheapest path that applies: leaves only, touched b-trees, or all rows.
    pub(crate) fn capture_for(
        &self,
        old: &dyn PageSource,
        new: &dyn PageSource,
        dirty: &[PageNo],
        options: Options<'_>,
    ) -> Result<Captured, DiffError> {
        let Options {
            filter,
            newer,
            mut references,
            hints,
        } = options;
        if old.page_count() != self.page_count() {
            return Err(DiffError::OutOfSync {
                expected: self.page_count(),
                found: old.page_count(),
            });
        }

        // `None` stands for an empty database, here and in `new_db`.
        let old_db = self.header.map(|header| Database::known(old, header));
        // The fast path for changes within leaves cannot call a filter.
        if filter.is_none()
            && let Some(old_db) = &old_db
            && let Some(captured) =
                leaves::capture(self, old_db, new, dirty, references.as_deref_mut())?
        {
            return Ok(captured);
        }

        let new_db = Database::open(new).map_err(DiffError::New)?;
        // The page map applies only if both snapshots lay out pages and encode text alike.
        if let (Some(old_db), Some(new_db)) = (&old_db, &new_db)
            && same_geometry(old_db, new_db)
        {
            let touched = Touched::new(&self.map, dirty);
            let chains = Chains {
                dirty: touched.dirty().collect(),
                ..Chains::default()
            };
            let newer = newer.map(|newer| newer.schema.clone());
            let capture = Capture {
                tracker: self,
                old: old_db,
                new: new_db,
                newer,
                touched,
                hints,
                chains,
            };
            return capture.run(filter, references);
        }

        // This is the database's first transaction, or a VACUUM has changed the page layout. The
        // page map is useless then, so compare all rows and build a new tracker.
        if self.is_partial {
            // The tracker knows only some of the tables, so it cannot compare all rows.
            return Err(DiffError::BeyondPart);
        }
        let tracker = Box::new(match newer {
            Some(newer) => newer.clone(),
            None => Tracker::with_selection(new, self.schema.selection)?,
        });
        let newer = tracker.schema.clone();
        let mut changeset = Vec::new();
        let schema = diff_all(
            (old_db.as_ref(), &self.schema.schema),
            (new_db.as_ref(), &newer.schema),
            newer.selection,
            filter,
            &mut |table| {
                changeset.extend(table.changeset);
                Ok(())
            },
        )?;
        Ok(Captured {
            changeset,
            schema,
            update: TrackerUpdate(Update::Rebuilt(tracker)),
        })
    }
}

/// Returns true if two snapshots lay out their pages and encode their text in the same way.
pub(crate) fn same_geometry(old: &Database<'_>, new: &Database<'_>) -> bool {
    let old = old.header();
    let new = new.header();
    (old.page_size, old.usable, old.auto_vacuum, old.encoding)
        == (new.page_size, new.usable, new.auto_vacuum, new.encoding)
}

/// Returns the rowids of the inserted, updated and deleted rows in a changeset of `sqlite_schema`.
pub fn changed_rows(schema: &[u8]) -> Vec<i64> {
    let rowid = |item| match item {
        // The first column of this changeset is the rowid.
        Ok(Item::Change(change)) => change.keyed().values().next()??.as_integer(),
        _ => None,
    };
    Reader::new(schema).filter_map(rowid).collect()
}

/// Returns true if the part of `sqlite_schema` on page 1 is unchanged.
pub(crate) fn same_schema_page(old: &Database<'_>, new: &Database<'_>) -> Result<bool, DiffError> {
    let first = PageNo(1);
    if new.source().changed_bytes(first).end <= HEADER_LEN {
        return Ok(true);
    }
    // The last two arguments only give the location that an error reports.
    let old = old.page(first, first, 0).map_err(DiffError::Old)?;
    let new = new.page(first, first, 0).map_err(DiffError::New)?;
    Ok(old[HEADER_LEN..] == new[HEADER_LEN..])
}

impl Capture<'_, '_> {
    /// Compares the schema, the b-trees and then the rows. Also collects the tracker's update.
    fn run(
        mut self,
        filter: Option<TableVisitor<'_>>,
        references: Option<&mut RowReferences>,
    ) -> Result<Captured, DiffError> {
        // Compare the schema first, because it decides which b-trees correspond.
        let mut unknown = self.unknown_pages();
        // If no dirty page can be an overflow page, an unchanged cell implies an unchanged row.
        self.chains.untouched = unknown.is_empty();
        let (schema, schema_map_changes, schema_tree) = self.schema_change(&unknown)?;
        // A page that has joined the b-tree of `sqlite_schema` is no overflow page.
        for (page, _) in &schema_map_changes.set {
            unknown.remove(page);
        }
        let step = match self.newer.take() {
            // The caller already has the new schema, so it need not be parsed again.
            Some(newer) => self.tracker.schema.step_to(&newer),
            None if schema.is_empty() => SchemaStep::default(),
            None => self
                .tracker
                .schema
                .step(self.new, &changed_rows(&schema))
                .map_err(DiffError::New)?,
        };

        // Compare the b-trees. If a dirty overflow page belongs to a clean leaf, mark that leaf as
        // dirty and compare them again.
        let mut trees = self.trees(&step.changes)?;
        let (old_chains, owners) = self.explain(unknown, &schema_tree, &trees)?;
        if !owners.is_empty() {
            for owner in owners {
                self.touched.add(&self.tracker.map, owner);
            }
            trees = self.trees(&step.changes)?;
        }
        let schema_chains = self.chains_of([&schema_tree])?;
        // The overflow map of the tables is maintained only after some capture has needed it.
        let chains = if old_chains.is_some() || self.tracker.overflow.is_some() {
            self.chains_of(
                trees
                    .iter()
                    .filter(|tree| tree.tracked)
                    .map(|tree| &tree.diff),
            )?
        } else {
            OverflowMap::default()
        };

        // Compare the rows. References cannot describe a transaction that changes the schema.
        let references = if schema.is_empty() { references } else { None };
        let changeset = self.compare_rows(&trees, filter, references)?;

        let mut map_changes = schema_map_changes;
        for tree in trees {
            map_changes.removed.extend(tree.map_changes.removed);
            map_changes.set.extend(tree.map_changes.set);
        }
        let step = TrackerStep {
            map_changes,
            page_count: self.new.page_count(),
            header: *self.new.header(),
            schema: step,
            old_chains,
            chains,
            schema_chains,
        };
        Ok(Captured {
            changeset,
            schema,
            update: TrackerUpdate(Update::Step(Box::new(step))),
        })
    }

    /// Returns the changeset of the tables that `filter` accepts.
    fn compare_rows(
        &self,
        trees: &[Tree],
        mut filter: Option<TableVisitor<'_>>,
        mut references: Option<&mut RowReferences>,
    ) -> Result<Vec<u8>, DiffError> {
        let mut changeset = Vec::new();
        for tree in trees {
            let Some(TrackedTable { table, shape }) = &tree.rows else {
                continue;
            };
            let pages = TablePages {
                table,
                shape,
                old: SnapshotTree {
                    db: Some(self.old),
                    root: tree.old,
                },
                new: SnapshotTree {
                    db: Some(self.new),
                    root: tree.new,
                },
                diff: &tree.diff,
                chains: &self.chains,
            };
            if let Some(filter) = &mut filter
                && !filter(&pages)?
            {
                continue;
            }
            pages
                .differ()
                .with_references(references.as_deref_mut())
                .run(&tree.diff, &mut changeset)?;
        }
        Ok(changeset)
    }

    /// Returns the dirty pages that belonged to no b-tree and may have been overflow pages.
    fn unknown_pages(&self) -> FxHashSet<PageNo> {
        // The pointer maps and the page with SQLite's lock bytes never hold content.
        let may_be_overflow = |page: &PageNo| {
            page.0 > 1
                && page.0 <= self.old.page_count().min(self.new.page_count())
                && self.tracker.map.parent(*page).is_none()
                && !self.old.is_ptrmap(*page)
                && *page != self.old.lock_page()
        };
        self.touched.dirty().filter(may_be_overflow).collect()
    }

    /// Compares `sqlite_schema` itself. Returns its changeset, its changes to the page map, and its
    /// compared pages.
    fn schema_change(
        &mut self,
        unknown: &FxHashSet<PageNo>,
    ) -> Result<(Vec<u8>, MapChanges, TreeDiff), DiffError> {
        // If a long definition was overwritten in place, its leaf is clean but must be compared.
        let owners: Vec<PageNo> = unknown
            .iter()
            .filter_map(|&page| self.tracker.schema_chains.owner(page))
            .collect();
        for &leaf in &owners {
            self.touched.add(&self.tracker.map, leaf);
        }
        let mut map_changes = MapChanges::default();
        let root = Some(PageNo(1));
        // `false` limits the comparison to the touched pages.
        let tree = self.differ(false).run(root, root, &mut map_changes)?;
        // Page 1 is always dirty because of its header, but the rest of it rarely changes. Skip the
        // rows if it has not.
        let page_1 = [Segment {
            page: PageNo(1),
            cell: None,
        }];
        if owners.is_empty()
            && tree.old == page_1
            && tree.new == page_1
            && same_schema_page(self.old, self.new)?
        {
            return Ok((Vec::new(), map_changes, TreeDiff::default()));
        }
        let shape = TableShape::of_schema(Some(self.old), Some(self.new));
        let dirty = self.chains.dirty.clone();
        let untouched = self.chains.untouched;
        let chains = Chains {
            unexplained: unknown.clone(),
            dirty,
            all: false,
            untouched,
        };
        let mut schema = Vec::new();
        RowDiffer::new(&shape, Some(self.old), Some(self.new), &chains).run(&tree, &mut schema)?;
        Ok((schema, map_changes, tree))
    }

    /// Returns a comparer of b-trees. With `all`, it treats every page as dirty.
    fn differ(&self, all: bool) -> TreeDiffer<'_, '_> {
        TreeDiffer {
            map: &self.tracker.map,
            touched: &self.touched,
            old: Some(self.old),
            new: Some(self.new),
            all,
        }
    }

    /// Compares the b-trees that the transaction may have changed.
    fn trees(&self, changes: &SchemaChanges) -> Result<Vec<Tree>, DiffError> {
        let mut trees = self.plan(changes);
        for tree in &mut trees {
            // If a schema change alters how stored rows decode, clean pages must be compared too.
            let all = tree
                .rows
                .as_ref()
                .is_some_and(|rows| tree.old.is_some() && !rows.shape.raw_comparable);
            tree.diff = self
                .differ(all)
                .run(tree.old, tree.new, &mut tree.map_changes)?;
        }
        Ok(trees)
    }

    /// Lists the b-trees that have dirty pages or whose `sqlite_schema` rows changed.
    fn plan(&self, changes: &SchemaChanges) -> Vec<Tree> {
        let older = &self.tracker.schema;
        let tree = |old, new, rows: Option<TrackedTable>, tracked| Tree {
            old,
            new,
            rows,
            tracked,
            diff: TreeDiff::default(),
            map_changes: MapChanges::default(),
        };
        let pairs = match_changes(&changes.tables);
        // Collect the old and the new roots of the changed objects. Views, triggers and virtual
        // tables have root 0.
        let roots_of = |row: fn(&Changed<SchemaRow>) -> &Option<Arc<SchemaRow>>,
                        table: fn(&TableMatch) -> &Option<Arc<Table>>| {
            let rows = changes
                .rows
                .iter()
                .flat_map(row)
                .map(|row| PageNo(row.root));
            let tables = pairs.iter().flat_map(table).map(|table| table.root);
            rows.chain(tables)
                .filter(|root| root.0 != 0)
                .collect::<FxHashSet<PageNo>>()
        };
        let mut old_roots = roots_of(|row| &row.old, |pair| &pair.old);
        let mut new_roots = roots_of(|row| &row.new, |pair| &pair.new);

        // A touched b-tree whose definition is unchanged has the same root in both snapshots.
        // Root 1 belongs to `sqlite_schema`, which has already been compared.
        let touched = self
            .touched
            .roots()
            .iter()
            .filter(|root| root.0 != 1 && !old_roots.contains(root));
        let mut trees: Vec<Tree> = touched
            .map(|root| {
                let rows = older.by_root.get(root).cloned();
                let tracked = rows.is_some();
                tree(Some(*root), Some(*root), rows, tracked)
            })
            .collect();

        // A tracked table with a changed definition is compared with its match.
        for pair in &pairs {
            let old = pair
                .old
                .as_ref()
                .filter(|table| table.is_tracked())
                .map(|table| table.root);
            let new = pair.new.as_ref().filter(|table| table.is_tracked());
            let shape = |table: &Table| {
                TableShape::new(
                    pair,
                    table,
                    older.selection,
                    (Some(self.old), Some(self.new)),
                )
            };
            let rows = new.map(|table| TrackedTable {
                table: table.clone(),
                shape: Arc::new(shape(table)),
            });
            let new = new.map(|table| table.root);
            if let Some(root) = old {
                old_roots.remove(&root);
            }
            if let Some(root) = new {
                new_roots.remove(&root);
            }
            if old.is_some() || new.is_some() {
                trees.push(tree(old, new, rows, true));
            }
        }

        // The remaining roots are those of indexes and untracked tables. Only the page map needs
        // them.
        for root in &old_roots {
            let new = new_roots.remove(root).then_some(*root);
            trees.push(tree(Some(*root), new, None, false));
        }
        trees.extend(
            new_roots
                .into_iter()
                .map(|root| tree(None, Some(root), None, false)),
        );

        // The changeset lists tables in schema order.
        trees.sort_by_key(|tree| tree.rows.as_ref().map(|rows| rows.table.schema_rowid));
        trees
    }

    /// Finds the clean b-tree pages that own a dirty overflow page. Also returns the overflow map
    /// of the old snapshot, if it had to be built for this.
    fn explain(
        &mut self,
        mut unknown: FxHashSet<PageNo>,
        schema_tree: &TreeDiff,
        trees: &[Tree],
    ) -> Result<(Option<OverflowMap>, Vec<PageNo>), DiffError> {
        // Rule out the pages that have joined a b-tree, and the chains that were rewritten.
        for tree in trees {
            for (page, _) in &tree.map_changes.set {
                unknown.remove(page);
            }
        }
        let chains = &mut self.chains;
        let segments = || std::iter::once(schema_tree).chain(trees.iter().map(|tree| &tree.diff));
        for diff in segments() {
            chains
                .explain_by_cells(self.new, &diff.new, ChainHead::Dirty, &mut unknown)
                .map_err(DiffError::New)?;
        }

        // A writer's hints usually lead to the owner without a search.
        let mut owners = Vec::new();
        if let Some(hints) = &mut self.hints {
            // The pages that the transaction has freed are at the start of the freelist.
            explain_by_freelist(self.new, &mut unknown, |trunk| self.touched.is_dirty(trunk))
                .map_err(DiffError::New)?;
            while let Some(&page) = unknown.iter().next()
                && let Some((owner, chain)) = hints
                    .find_owner(&self.tracker.map, self.old, page)
                    .map_err(DiffError::Old)?
            {
                owners.push(owner);
                // Marking the chain's first page as dirty makes the comparison read this row.
                chains.dirty.insert(chain[0]);
                for page in &chain {
                    unknown.remove(page);
                }
            }
        }

        // Rule out the free pages, and the remaining chains of cells that are compared anyway.
        explain_by_freelist(self.new, &mut unknown, |_| true).map_err(DiffError::New)?;
        let unexplained = unknown.clone();
        for diff in segments() {
            chains
                .explain_by_cells(self.new, &diff.new, ChainHead::Clean, &mut unknown)
                .map_err(DiffError::New)?;
        }
        self.chains.unexplained = unexplained;

        // Look up the owners of the rest in the pointer maps, or else in the overflow map.
        // With an incomplete page map, such a page may also be an unmapped b-tree page.
        if !unknown.is_empty() && !self.tracker.map.is_complete() {
            return Err(DiffError::BeyondPart);
        }
        let mut old_chains = None;
        for page in unknown {
            if self.old.header().auto_vacuum {
                owners.extend(owner_by_ptrmap(self.old, page).map_err(DiffError::Old)?);
                continue;
            }
            if self.tracker.is_partial {
                // A partial tracker does not know all tables, one of which may own the page.
                return Err(DiffError::BeyondPart);
            }
            if self.tracker.overflow.is_none() && old_chains.is_none() {
                old_chains = Some(
                    map_chains(self.old, self.tracker.schema.roots()).map_err(DiffError::Old)?,
                );
            }
            let overflow = old_chains.as_ref().or(self.tracker.overflow.as_ref());
            if let Some(owner) = overflow.and_then(|map| map.owner(page)) {
                owners.push(owner);
            }
        }
        Ok((old_chains, owners))
    }

    /// Maps the overflow chains of the cells that the transaction may have written.
    fn chains_of<'t>(
        &self,
        diffs: impl IntoIterator<Item = &'t TreeDiff>,
    ) -> Result<OverflowMap, DiffError> {
        let mut chains = OverflowMap::default();
        for diff in diffs {
            let mut cells = Cells::new(Some(self.new), &diff.new).map_err(DiffError::New)?;
            while let Some(cell) = cells.current().map_err(DiffError::New)? {
                chains.add(self.new, &cell).map_err(DiffError::New)?;
                cells.advance().map_err(DiffError::New)?;
            }
        }
        Ok(chains)
    }
}
