//! The state that makes comparing a snapshot with its successor cheap.

use std::sync::Arc;

use maniac_base::{PageNo, PageSource};
use maniac_sqlite_format::{Database, FormatError, Header, Schema, Selection, TreeWalk};

use crate::DiffError;
use crate::overflow::OverflowMap;
use crate::page_map::{MapChanges, PageMap};
use crate::tracked_schema::{SchemaStep, TrackedSchema};

/// Captures the changes of one branch, snapshot by snapshot.
///
/// A tracker holds the schema and four bytes per page. Creating one reads the interior pages of all
/// b-trees, about 1% of a database. It always describes exactly one snapshot: [`Tracker::capture`]
/// leaves it unchanged, and [`Tracker::advance`] moves it to the next.
#[derive(Clone, Debug)]
pub struct Tracker {
    /// The parent of each b-tree page.
    pub(crate) map: PageMap,
    pub(crate) schema: Arc<TrackedSchema>,
    /// The overflow chains of `sqlite_schema`. They are always mapped, because schema changes must
    /// be detected before any table is compared.
    pub(crate) schema_chains: OverflowMap,
    /// The overflow chains of all tracked tables, mapped when first needed.
    pub(crate) overflow: Option<OverflowMap>,
    /// `None` while the database is empty.
    pub(crate) header: Option<Header>,
    /// The tracker covers only some tables; see [`Tracker::of_part`].
    pub(crate) is_partial: bool,
}

/// The result of capturing one transaction.
#[derive(Debug)]
pub struct Captured {
    /// The row changes, with the columns of the new schema.
    pub changeset: Vec<u8>,
    /// A changeset of `sqlite_schema`, keyed by rowid. Empty when the schema didn't change.
    pub schema: Vec<u8>,
    /// Moves the tracker to the new snapshot when passed to [`Tracker::advance`].
    pub update: TrackerUpdate,
}

/// The change to a tracker's state from one snapshot to the next.
#[derive(Debug)]
pub struct TrackerUpdate(pub(crate) Update);

#[derive(Debug)]
pub(crate) enum Update {
    /// The b-tree structure and the relevant header fields are unchanged.
    InPlace,
    Step(Box<TrackerStep>),
    /// The old state is of no use, and this tracker replaces it.
    Rebuilt(Box<Tracker>),
}

/// The changes that one transaction makes to a tracker's maps and schema.
#[derive(Debug)]
pub(crate) struct TrackerStep {
    pub map_changes: MapChanges,
    pub page_count: u32,
    pub header: Header,
    pub schema: SchemaStep,
    /// The overflow map of the old snapshot, if this capture had to build it.
    pub old_chains: Option<OverflowMap>,
    /// Chains that are new or have another owner.
    pub chains: OverflowMap,
    pub schema_chains: OverflowMap,
}

/// Builds the page map with which a tracker starts.
type MapPages = fn(&Database<'_>, &Schema) -> Result<PageMap, FormatError>;

impl Tracker {
    /// Creates a tracker at a snapshot, which may be empty.
    ///
    /// # Errors
    /// Fails if a page cannot be read or is malformed, or a table definition is invalid.
    pub fn new(source: &dyn PageSource) -> Result<Tracker, DiffError> {
        // This selects the columns of SQLite's changesets: all but the generated ones.
        Tracker::with_selection(source, Selection::Changeset)
    }

    /// Creates a tracker whose changesets have other columns or keys than SQLite's.
    ///
    /// # Errors
    /// See [`Tracker::new`].
    pub fn with_selection(
        source: &dyn PageSource,
        selection: Selection,
    ) -> Result<Tracker, DiffError> {
        Tracker::with_map(source, selection, PageMap::build)
    }

    /// Creates a tracker whose page map is built by `map`.
    pub(crate) fn with_map(
        source: &dyn PageSource,
        selection: Selection,
        map: MapPages,
    ) -> Result<Tracker, DiffError> {
        let Some(db) = Database::open(source).map_err(DiffError::Old)? else {
            return Ok(Tracker::empty(selection));
        };
        let build = || {
            Tracker::of(
                &db,
                TrackedSchema::read(&db, selection)?,
                map_chains(&db, [PageNo(1)])?,
                map,
            )
        };
        build().map_err(DiffError::Old)
    }

    /// Returns the tracker of an empty database.
    pub(crate) fn empty(selection: Selection) -> Tracker {
        Tracker {
            map: PageMap::default(),
            schema: Arc::new(TrackedSchema::none(selection)),
            schema_chains: OverflowMap::default(),
            overflow: None,
            header: None,
            is_partial: false,
        }
    }

    /// Creates a partial tracker for a single comparison. The caller guarantees that only the given
    /// `sqlite_schema` rows and tables differ. If a capture needs more than these, it fails with
    /// [`DiffError::BeyondPart`].
    ///
    /// # Errors
    /// Fails if a page cannot be read or is malformed, or a table definition is invalid.
    /// [`DiffError::BeyondPart`] if the database is empty.
    pub fn of_part<'n>(
        source: &dyn PageSource,
        rowids: &[i64],
        tables: impl IntoIterator<Item = &'n str>,
    ) -> Result<Tracker, DiffError> {
        let Some(db) = Database::open(source).map_err(DiffError::Old)? else {
            return Err(DiffError::BeyondPart);
        };
        let build = || {
            let schema = TrackedSchema::none(Selection::Changeset)
                .with(Schema::read_part(&db, rowids, tables)?, &db)?;
            // Only the given rows of `sqlite_schema` may differ, so only their chains are mapped.
            let mut schema_chains = OverflowMap::default();
            for &rowid in rowids {
                if let Some((page, index)) = db.seek(PageNo(1), rowid)? {
                    schema_chains.add(&db, &page.cell(index)?)?;
                }
            }
            Ok(Tracker {
                is_partial: true,
                ..Tracker::of(&db, schema, schema_chains, PageMap::build)?
            })
        };
        build().map_err(DiffError::Old)
    }

    fn of(
        db: &Database<'_>,
        schema: TrackedSchema,
        schema_chains: OverflowMap,
        map: MapPages,
    ) -> Result<Tracker, FormatError> {
        let map = map(db, &schema.schema)?;
        let header = Some(*db.header());
        Ok(Tracker {
            map,
            schema: Arc::new(schema),
            schema_chains,
            overflow: None,
            header,
            is_partial: false,
        })
    }

    /// Returns the schema of the current snapshot.
    pub fn schema(&self) -> &Schema {
        &self.schema.schema
    }

    /// Returns the page count of the current snapshot.
    pub fn page_count(&self) -> u32 {
        self.map.page_count()
    }

    /// Moves the tracker to the new snapshot of a capture. Apply updates in capture order, and
    /// discard the update of a transaction that was rolled back.
    pub fn advance(&mut self, update: TrackerUpdate) {
        match update.0 {
            Update::InPlace => {}
            Update::Rebuilt(tracker) => *self = *tracker,
            Update::Step(step) => {
                self.map.apply(step.map_changes, step.page_count);
                self.header = Some(step.header);
                self.schema_chains.merge(step.schema_chains);
                if !step.schema.is_none() {
                    Arc::make_mut(&mut self.schema).apply(step.schema);
                }
                if step.old_chains.is_some() {
                    self.overflow = step.old_chains;
                }
                // Without an overflow map there is nothing to update. It is built when first
                // needed.
                if let Some(overflow) = &mut self.overflow {
                    overflow.merge(step.chains);
                }
            }
        }
    }

    /// Returns true if this tracker is equivalent to one freshly built from `source`. Every
    /// [`Tracker::advance`] must preserve this invariant.
    ///
    /// # Errors
    /// Fails if a page cannot be read or is malformed, or a table definition is invalid.
    pub fn agrees_with(&self, source: &dyn PageSource) -> Result<bool, DiffError> {
        let fresh = Tracker::new(source)?;
        // The overflow map keeps the entries of freed chains, so it need only include the right
        // ones.
        let same_chains = match (
            &self.overflow,
            Database::open(source).map_err(DiffError::Old)?,
        ) {
            (Some(overflow), Some(db)) => {
                overflow.covers(&map_chains(&db, fresh.schema.roots()).map_err(DiffError::Old)?)
            }
            _ => true,
        };
        Ok(self.map.agrees_with(&fresh.map)
            && self.schema.agrees_with(&fresh.schema)
            && self.schema_chains.covers(&fresh.schema_chains)
            && self.header.map(|header| header.auto_vacuum)
                == fresh.header.map(|header| header.auto_vacuum)
            && same_chains)
    }
}

/// Maps the overflow chains of the given b-trees. This reads all their leaves.
pub(crate) fn map_chains(
    db: &Database<'_>,
    roots: impl IntoIterator<Item = PageNo>,
) -> Result<OverflowMap, FormatError> {
    let mut map = OverflowMap::default();
    for root in roots {
        let mut walk = TreeWalk::new(db, root)?;
        while let Some(cell) = walk.next()? {
            map.add(db, &cell)?;
        }
    }
    Ok(map)
}
