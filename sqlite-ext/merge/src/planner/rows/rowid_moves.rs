//! Detects keyless rows whose rowids have changed. VACUUM and table rebuilds renumber such rows,
//! which a diff by rowid shows as unrelated deletes, updates and inserts.
//!
//! ```text
//! rowid   ancestor   side     difference             interpretation
//!   3        -       "c"      INSERT "c"
//!   4       "c"      "d"      UPDATE "c" to "d"      the row at 4 is at 3 there
//!   5       "d"      "new"    UPDATE "d" to "new"    the row at 5 is at 4 there, INSERT "new"
//! ```
//!
//! The values of such a row are its only identity. A row that has both moved and changed counts as
//! deleted and inserted, which is a conflict if the other side has changed it too.
//!
//! A merge also renumbers full-text documents. An application may choose their rowids, so they
//! count as moved only on a side that has had a merge since the ancestor. Such a move is reported
//! as a conflict.
//!
//! If both sides changed such a table, their changes are expressed in the ancestor's rowids, and
//! new rows get unused rowids. The merged changes are then translated to the rowids of the side
//! that they are applied to.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet, VecDeque};
use std::sync::Arc;

use maniac_base::Value;
use maniac_changeset::{Change, Field, Op, Record, TableHeader, Target, Writer, push_value};
use maniac_history::HistoryError;
use maniac_sqlite_format::{
    Database, FormatError, KeyForm, RecordFields, RowLayout, Selection, Table, TableKind,
    full_payload,
};
use maniac_store::Snapshot;

use crate::error::MergeError;
use crate::planner::matching::lineages::{Lineage, SideTable};
use crate::spool::{Spool, each};
use crate::three_way::Side;

/// Identifies the rows of one table that are keyed in the same way: by the table's key, or by rowid
/// because their key has a NULL.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct Part {
    /// The index of the table's lineage.
    pub lineage: usize,
    /// True for the rows with NULL in their key, which are keyed by their rowids.
    pub null_key: bool,
}

/// The kinds of row images that a side's changes of a part have.
#[derive(Clone, Copy, Default)]
struct RowImages {
    has_old: bool,
    has_new: bool,
}

impl RowImages {
    /// Any move has both an old and a new row image.
    fn may_be_moves(self) -> bool {
        self.has_old && self.has_new
    }
}

/// Maps the ancestor's rowids to the current ones.
type Moved = HashMap<i64, i64>;

/// The rowid changes (moves) of both sides, and each side's changes without those moves.
pub(crate) struct RowidMoves {
    pub base_to_ours: Spool,
    pub base_to_theirs: Spool,
    /// Has an entry for each table in which at least one side has moved rows.
    ours: HashMap<Part, Moved>,
    theirs: HashMap<Part, Moved>,
    /// The first rowid above all that are in use.
    free: HashMap<Part, i64>,
    /// The lineages in which both sides have changed a row that one side may also have moved.
    pub unmatched: BTreeSet<usize>,
}

/// The rowids that the inserts of a changeset get.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum InsertedRowids {
    AsGiven,
    Unused,
}

/// One side of the merge.
pub(crate) struct MergeSide<'m> {
    pub snapshot: &'m Snapshot,
    pub changeset: Spool,
    /// Selects this side's table from a lineage.
    pub present: fn(&Lineage) -> Option<&SideTable>,
    pub documents: &'m Documents,
}

/// The full-text tables of one side whose documents are identified only by their rowids.
pub(crate) struct Documents {
    /// The shadow table that stores the documents, by the index of the lineage.
    pub content: HashMap<usize, Arc<Table>>,
    /// True if the side has had a merge since the ancestor.
    pub may_have_moved: bool,
}

/// Maps rowids to records that do not include the rowid.
type Rows = BTreeMap<i64, Vec<u8>>;

/// Changes of one table by rowid.
type Changes<'c> = BTreeMap<i64, Change<'c>>;

/// A side's changes to a table, separated from its moves. The records do not include the rowid.
#[derive(Default)]
struct Edits {
    moved: Moved,
    columns: usize,
    updates: Vec<RowUpdate>,
    deletes: Rows,
    inserts: Rows,
}

/// An update of the row that had `rowid` in the ancestor.
struct RowUpdate {
    rowid: i64,
    old: Vec<u8>,
    new: Vec<u8>,
}

/// Takes the moves out of both sides' changes.
pub(crate) fn extract(
    lineages: &[Lineage],
    here: MergeSide<'_>,
    there: MergeSide<'_>,
) -> Result<RowidMoves, MergeError> {
    let mut moved_here = HashMap::new();
    let mut moved_there = HashMap::new();
    let mut free = HashMap::new();
    let mut our_parts = BTreeMap::new();
    let mut their_parts = BTreeMap::new();
    let mut unmatched = BTreeSet::new();
    let edited_here = here.edited(lineages);
    let edited_there = there.edited(lineages);
    for (part, images) in edited_here {
        // Moves matter only in a table that both sides have changed.
        let Some(their_images) = edited_there.get(&part) else {
            continue;
        };
        if !images.may_be_moves() && !their_images.may_be_moves() {
            continue;
        }

        let selected = [here.select(lineages, part)?, there.select(lineages, part)?];
        let lineage = &lineages[part.lineage];
        let our_changes = by_rowid(&selected[0])?;
        let their_changes = &by_rowid(&selected[1])?;
        let mut our_edits = here.separate_moves(lineages, part.lineage, &our_changes)?;
        let mut their_edits = there.separate_moves(lineages, part.lineage, their_changes)?;
        if our_edits.moved.is_empty() && their_edits.moved.is_empty() {
            continue;
        }

        // New rows get rowids above all that are in use. Leave the table alone if too few remain.
        let last_changed = our_changes
            .keys()
            .chain(their_changes.keys())
            .copied()
            .max();
        let last = last_changed
            .max(here.last_rowid(lineages, part.lineage)?)
            .max(there.last_rowid(lineages, part.lineage)?)
            .unwrap_or_default();
        let count = i64::try_from(our_changes.len() + their_changes.len()).unwrap_or(i64::MAX);
        if last
            .checked_add(count)
            .and_then(|last| last.checked_add(count))
            .is_none()
        {
            continue;
        }

        // Rows can be compared only if both sides have the same columns.
        if here.names(lineage) == there.names(lineage) {
            // Equal rows that both sides inserted under the same rowid are one row.
            our_edits.inserts.retain(|rowid, row| {
                let is_shared = their_edits.inserts.get(rowid) == Some(row);
                if is_shared {
                    their_edits.inserts.remove(rowid);
                }
                !is_shared
            });
        }
        if our_edits.may_have_moved(&their_edits) || their_edits.may_have_moved(&our_edits) {
            unmatched.insert(part.lineage);
        }

        let mut next = last + 1;
        our_parts.insert(part, our_edits.encode(&mut next));
        their_parts.insert(part, their_edits.encode(&mut next));
        moved_here.insert(part, our_edits.moved);
        moved_there.insert(part, their_edits.moved);
        free.insert(part, next);
    }
    Ok(RowidMoves {
        base_to_ours: here.rewritten(lineages, &our_parts)?,
        base_to_theirs: there.rewritten(lineages, &their_parts)?,
        ours: moved_here,
        theirs: moved_there,
        free,
        unmatched,
    })
}

impl RowidMoves {
    /// Returns true if either side has moved rows of a lineage.
    pub(crate) fn has(&self, lineage: usize) -> bool {
        // A table has up to two parts: its rows without, and those with, a NULL in their key.
        [false, true]
            .into_iter()
            .any(|null_key| self.ours.contains_key(&Part { lineage, null_key }))
    }

    /// Translates a changeset from the ancestor's rowids to those of the side `of`. `names` maps
    /// its table names to parts.
    pub(crate) fn renumbered(
        &self,
        changeset: Spool,
        of: Side,
        names: &HashMap<&str, Part>,
        inserted: InsertedRowids,
    ) -> Result<Spool, MergeError> {
        let moved = match of {
            Side::Ours => &self.ours,
            Side::Theirs => &self.theirs,
        };
        if moved.is_empty() {
            return Ok(changeset);
        }
        let mut free = self.free.clone();
        changeset.rewritten(&mut |out, header, change| {
            let Some(part) = names.get(header.name) else {
                return out.push(&header, &change);
            };
            let Some(moved) = moved.get(part) else {
                return out.push(&header, &change);
            };
            if change.op == Op::Insert && inserted == InsertedRowids::Unused {
                let next = free.entry(*part).or_default();
                let record = with_rowid(*next, change.keyed());
                *next += 1;
                let new = Record::parse(&record, header.columns()).ok();
                out.push(&header, &Change { new, ..change });
            } else if change.op != Op::Insert
                && let Some(before) = rowid(&change)
                && let Some(&now) = moved.get(&before)
            {
                let record = with_rowid(now, change.keyed());
                let old = Record::parse(&record, header.columns()).ok();
                out.push(&header, &Change { old, ..change });
            } else {
                out.push(&header, &change);
            }
        })
    }
}

/// Returns the rowid of a change, which is its first field.
fn rowid(change: &Change<'_>) -> Option<i64> {
    change
        .keyed()
        .values()
        .next()
        .flatten()
        .and_then(|value| value.as_integer())
}

/// Returns the record with its leading rowid replaced.
fn with_rowid(rowid: i64, record: Record<'_>) -> Vec<u8> {
    record_of(rowid, &content(record.fields()))
}

/// Returns a record that consists of a rowid and the encoded fields `content`.
fn record_of(rowid: i64, content: &[u8]) -> Vec<u8> {
    // An integer field takes one byte for its type, and eight for its value.
    let mut record = Vec::with_capacity(content.len() + 1 + size_of::<i64>());
    push_value(&mut record, &Value::Integer(rowid));
    record.extend_from_slice(content);
    record
}

/// Returns the encoded fields after the rowid.
fn content<'c>(fields: impl Iterator<Item = Field<'c>>) -> Vec<u8> {
    fields
        .skip(1)
        .flat_map(|field| field.bytes())
        .copied()
        .collect()
}

/// Indexes the changes of one table by their rowids.
fn by_rowid(changeset: &[u8]) -> Result<Changes<'_>, MergeError> {
    let mut changes = Changes::new();
    each(changeset, |_, change| {
        if let Some(rowid) = rowid(&change) {
            changes.insert(rowid, change);
        }
    })?;
    Ok(changes)
}

/// Pairs the rows of `before` and `after` that have identical contents.
/// Equal rows are paired in the order of their rowids, which VACUUM preserves.
fn moves(before: &Rows, after: &Rows) -> Moved {
    let mut rowids: HashMap<&[u8], VecDeque<i64>> = HashMap::new();
    for (rowid, row) in before {
        rowids.entry(row).or_default().push_back(*rowid);
    }
    let mut moved = Moved::new();
    for (&rowid, row) in after {
        if let Some(earlier) = rowids.get_mut(&row[..]).and_then(VecDeque::pop_front) {
            moved.insert(earlier, rowid);
        }
    }
    moved
}

impl Edits {
    /// Returns true if a row that `other` changes may be among the changed rows with new rowids.
    fn may_have_moved(&self, other: &Edits) -> bool {
        let Some(first) = self.moved.values().min() else {
            return false;
        };
        // Beyond the first move, an apparent update may be another row that has slid to this rowid.
        let mut doubtful: HashSet<i64> = self
            .updated_rowids()
            .filter(|rowid| rowid > first)
            .collect();
        // A row that has both moved and changed looks deleted, beside an insert or an update.
        if !self.inserts.is_empty() || !self.updates.is_empty() {
            doubtful.extend(self.deletes.keys());
        }
        other
            .updated_rowids()
            .chain(other.deletes.keys().copied())
            .any(|rowid| doubtful.contains(&rowid))
    }

    fn updated_rowids(&self) -> impl Iterator<Item = i64> {
        self.updates.iter().map(|update| update.rowid)
    }

    /// Encodes the changes. Inserted rows get rowids from `next` on.
    fn encode(&self, next: &mut i64) -> Vec<u8> {
        let mut out = Writer::new();
        for (rowid, row) in &self.deletes {
            out.whole_row(Op::Delete, &record_of(*rowid, row));
        }
        // The writer needs a header only to know that the first field, the rowid, is the key.
        let mut key = vec![0; self.columns + 1];
        key[0] = 1;
        let header = TableHeader {
            name: "",
            key: &key,
        };
        for RowUpdate { rowid, old, new } in &self.updates {
            let old = record_of(*rowid, old);
            let new = record_of(*rowid, new);
            if let (Ok(old), Ok(new)) = (
                Record::parse(&old, key.len()),
                Record::parse(&new, key.len()),
            ) {
                out.update(&header, old, new);
            }
        }
        for row in self.inserts.values() {
            out.whole_row(Op::Insert, &record_of(*next, row));
            *next += 1;
        }
        out.take()
    }
}

impl MergeSide<'_> {
    fn unreadable(&self, source: FormatError) -> HistoryError {
        HistoryError::Schema {
            version: self.snapshot.version(),
            source,
        }
    }

    fn table<'l>(&self, lineage: &'l Lineage) -> Option<&'l Table> {
        (self.present)(lineage).map(|present| &*present.table)
    }

    /// Returns the table that stores the rows of a lineage.
    fn storage<'l>(&'l self, lineages: &'l [Lineage], n: usize) -> Option<&'l Table> {
        self.documents
            .content
            .get(&n)
            .map(|content| &**content)
            .or_else(|| self.table(&lineages[n]))
    }

    /// Returns the names of this side's columns, without the generated ones.
    fn names<'l>(&self, lineage: &'l Lineage) -> Vec<&'l str> {
        let columns = self
            .table(lineage)
            .into_iter()
            .flat_map(|table| table.changeset_columns());
        columns.map(|(_, column)| column.name.as_str()).collect()
    }

    /// Returns the part that a header refers to, if its rows are identified only by their rowids.
    fn part(&self, lineages: &[Lineage], header: &TableHeader<'_>) -> Option<Part> {
        let target = Target::of(header);
        let named = |lineage: &Lineage| {
            self.table(lineage)
                .is_some_and(|table| table.name == target.table)
        };
        let n = lineages.iter().position(named)?;
        let table = self.table(&lineages[n])?;
        let by_rowid = target.null_key || table.key_form() == KeyForm::Rowid;
        // A table that this side has created or replaced has no rows of the ancestor.
        let is_inherited =
            (self.present)(&lineages[n]).is_some_and(|present| present.columns.is_some());
        let is_movable = (by_rowid && table.kind == TableKind::Ordinary)
            || self.documents.content.contains_key(&n);
        (is_movable && is_inherited).then_some(Part {
            lineage: n,
            null_key: target.null_key,
        })
    }

    /// Returns the changed parts, and whether their changes have old and new row images.
    fn edited(&self, lineages: &[Lineage]) -> HashMap<Part, RowImages> {
        let mut parts = HashMap::<Part, RowImages>::new();
        for section in self.changeset.sections() {
            if let Some(part) = self.part(lineages, &section.header()) {
                let images = parts.entry(part).or_default();
                images.has_old |= section.has_old;
                images.has_new |= section.has_new;
            }
        }
        parts
    }

    /// Returns the header under which this side's changeset has the changes of a part.
    fn header(&self, lineages: &[Lineage], part: Part) -> Option<TableHeader<'_>> {
        let mut headers = self
            .changeset
            .sections()
            .iter()
            .map(|section| section.header());
        headers.find(|header| self.part(lineages, header) == Some(part))
    }

    /// Returns the changes of one part, as a changeset.
    fn select(&self, lineages: &[Lineage], part: Part) -> Result<Vec<u8>, MergeError> {
        let part_header = self.header(lineages, part);
        self.changeset
            .select(&mut |header, _| part_header == Some(*header))
    }

    /// Returns the largest rowid of lineage `n` on this side, or `None` if it has no rows.
    fn last_rowid(&self, lineages: &[Lineage], n: usize) -> Result<Option<i64>, HistoryError> {
        let Some(table) = self.storage(lineages, n) else {
            return Ok(None);
        };
        let unreadable = |source| self.unreadable(source);
        match Database::open(self.snapshot).map_err(unreadable)? {
            Some(database) => database.last_rowid(table.root).map_err(unreadable),
            None => Ok(None),
        }
    }

    /// Splits the changes of lineage `n` into moves and real edits.
    fn separate_moves(
        &self,
        lineages: &[Lineage],
        n: usize,
        changes: &Changes<'_>,
    ) -> Result<Edits, HistoryError> {
        // Collect the whole rows at the changed rowids, as they were and as they are.
        let mut before = Rows::new();
        let mut after = Rows::new();
        let columns = self.names(&lineages[n]).len();
        let now = self
            .rows(self.storage(lineages, n), changes)
            .map_err(|source| self.unreadable(source))?;
        for (&rowid, change) in changes {
            let mut old = change.old;
            let mut new = change.new;
            let row = now
                .get(&rowid)
                .and_then(|row| Record::parse(row, columns + 1).ok());
            if change.op == Op::Update {
                // The columns that an update omits are taken from the current row.
                new = row;
                if row.is_none() {
                    old = None;
                }
            }
            let whole = |record: Record<'_>| {
                let below = row.unwrap_or(record);
                content(
                    record
                        .fields()
                        .zip(below.fields())
                        .map(|(one, below)| if one.is_defined() { one } else { below }),
                )
            };
            if let Some(old) = old {
                before.insert(rowid, whole(old));
            }
            if let Some(new) = new {
                after.insert(rowid, whole(new));
            }
        }

        // The rows of an ordinary table can always have moved, but documents only in a merge.
        let may_have_moved =
            self.documents.may_have_moved || !self.documents.content.contains_key(&n);
        let moved = if may_have_moved {
            moves(&before, &after)
        } else {
            Moved::new()
        };

        // Follow each old row to its new rowid. The new rows that remain are inserts.
        let taken: HashSet<i64> = moved.values().copied().collect();
        let mut edits = Edits {
            columns,
            ..Edits::default()
        };
        for (rowid, old) in before {
            let new = match moved.get(&rowid) {
                Some(new_rowid) => after.remove(new_rowid),
                // Another row has moved to this rowid, so the old row is gone.
                None if taken.contains(&rowid) => None,
                None => after.remove(&rowid),
            };
            match new {
                Some(new) if new == old => {}
                Some(new) => edits.updates.push(RowUpdate { rowid, old, new }),
                None => {
                    edits.deletes.insert(rowid, old);
                }
            }
        }
        edits.inserts = after;
        edits.moved = moved;
        Ok(edits)
    }

    /// Reads the current records of the updated rows, including their rowids.
    fn rows(
        &self,
        table: Option<&Table>,
        changes: &Changes<'_>,
    ) -> Result<HashMap<i64, Vec<u8>>, FormatError> {
        let mut rows = HashMap::new();
        // `Database::open` returns `None` for an empty database.
        let (Some(table), Some(database)) = (table, Database::open(self.snapshot)?) else {
            return Ok(rows);
        };
        // `Selection::Changeset` selects all columns except the generated ones.
        let layout = RowLayout::new(table, database.header().encoding, Selection::Changeset);
        let mut fields = RecordFields::default();
        for (&rowid, change) in changes {
            if change.op != Op::Update {
                continue;
            }
            let Some((page, index)) = database.seek(table.root, rowid)? else {
                continue;
            };
            let cell = page.cell(index)?;
            let payload = full_payload(&database, &cell)?;
            fields
                .parse(&payload)
                .map_err(|what| FormatError::malformed(cell.page, cell.offset, what))?;
            let mut record = Vec::new();
            // The first column of a content table is the rowid, so only other tables need it.
            if table.kind == TableKind::Ordinary {
                push_value(&mut record, &Value::Integer(rowid));
            }
            for value in layout.row(rowid, &payload, &fields).values() {
                push_value(&mut record, &value);
            }
            rows.insert(rowid, record);
        }
        Ok(rows)
    }

    /// Returns the changeset with the changes of `parts` replaced.
    fn rewritten(
        self,
        lineages: &[Lineage],
        parts: &BTreeMap<Part, Vec<u8>>,
    ) -> Result<Spool, MergeError> {
        if parts.is_empty() {
            return Ok(self.changeset);
        }
        let replaced = Vec::from_iter(
            parts
                .iter()
                .filter_map(|(part, changes)| Some((self.header(lineages, *part)?, changes))),
        );
        let mut out = self.changeset.rewritten(&mut |out, header, change| {
            if replaced.iter().all(|(other, _)| *other != header) {
                out.push(&header, &change);
            }
        })?;
        for (header, changes) in replaced {
            let mut changeset = Vec::new();
            header.write(&mut changeset);
            changeset.extend(changes);
            out.extend(&changeset)?;
        }
        Ok(out)
    }
}
