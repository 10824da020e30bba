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
//! count as moved only on a side that has received the ancestor through a merge. Such a move is
//! reported as a conflict.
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

/// Identifies a set of rows: the index of a lineage, and true for the rows with NULL in their key.
pub(crate) type Part = (usize, bool);

/// Maps the ancestor's rowids to the current ones.
type Moved = HashMap<i64, i64>;

/// The rowid changes (moves) of both sides, and each side's changes without those moves.
pub(crate) struct Moves {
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

/// The side whose rows a changeset will be applied to.
#[derive(Clone, Copy)]
pub(crate) enum AppliedTo {
    Ours,
    Theirs,
}

/// One side of the merge.
pub(crate) struct Side<'m> {
    pub snapshot: &'m Snapshot,
    pub changeset: Spool,
    pub present: fn(&Lineage) -> Option<&SideTable>,
    pub documents: &'m Documents,
}

/// The full-text tables of one side whose documents are identified only by their rowids.
pub(crate) struct Documents {
    /// The shadow table that stores the documents, by the index of the lineage.
    pub content: HashMap<usize, Arc<Table>>,
    /// True if the side has received the ancestor through a merge.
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
    updates: Vec<(i64, Vec<u8>, Vec<u8>)>,
    deletes: Vec<(i64, Vec<u8>)>,
    inserts: Rows,
}

/// Takes the moves out of both sides' changes.
pub(crate) fn extract(
    lineages: &[Lineage],
    here: Side<'_>,
    there: Side<'_>,
) -> Result<Moves, MergeError> {
    let mut moved_here = HashMap::new();
    let mut moved_there = HashMap::new();
    let mut free = HashMap::new();
    let mut our_parts = BTreeMap::new();
    let mut their_parts = BTreeMap::new();
    let mut unmatched = BTreeSet::new();
    let edited_here = here.edited(lineages);
    let edited_there = there.edited(lineages);
    for (part, images) in edited_here {
        // Any move has both an old and a new row image.
        if !edited_there
            .get(&part)
            .is_some_and(|there| [images, *there].contains(&[true; 2]))
        {
            continue;
        }
        let selected = [here.select(lineages, part)?, there.select(lineages, part)?];
        let lineage = &lineages[part.0];
        let our_changes = by_rowid(&selected[0])?;
        let their_changes = &by_rowid(&selected[1])?;
        let mut one = here.separate_moves(lineages, part.0, &our_changes)?;
        let mut other = there.separate_moves(lineages, part.0, their_changes)?;
        if one.moved.is_empty() && other.moved.is_empty() {
            continue;
        }
        let known = our_changes
            .keys()
            .chain(their_changes.keys())
            .copied()
            .max();
        let last = known
            .max(here.last_rowid(lineages, part.0)?)
            .max(there.last_rowid(lineages, part.0)?)
            .unwrap_or_default();
        let count = i64::try_from(our_changes.len() + their_changes.len()).unwrap_or(i64::MAX);
        if last
            .checked_add(count)
            .and_then(|last| last.checked_add(count))
            .is_none()
        {
            continue;
        }
        if here.names(lineage) == there.names(lineage) {
            // Equal rows that both sides inserted under the same rowid are one row.
            one.inserts.retain(|rowid, row| {
                if other.inserts.get(rowid) == Some(row) {
                    other.inserts.remove(rowid).is_none()
                } else {
                    true
                }
            });
        }
        unmatched
            .extend((one.may_have_moved(&other) || other.may_have_moved(&one)).then_some(part.0));
        let mut next = last + 1;
        our_parts.insert(part, one.encode(&mut next));
        their_parts.insert(part, other.encode(&mut next));
        moved_here.insert(part, one.moved);
        moved_there.insert(part, other.moved);
        free.insert(part, next);
    }
    Ok(Moves {
        base_to_ours: here.rewritten(lineages, &our_parts)?,
        base_to_theirs: there.rewritten(lineages, &their_parts)?,
        ours: moved_here,
        theirs: moved_there,
        free,
        unmatched,
    })
}

impl Moves {
    /// Returns true if either side has moved rows of a lineage.
    pub(crate) fn has(&self, lineage: usize) -> bool {
        [false, true]
            .into_iter()
            .any(|null_key| self.ours.contains_key(&(lineage, null_key)))
    }

    /// Translates a changeset from the ancestor's rowids to those of the side `of`. `names` maps
    /// its table names to parts. With `reinserts`, inserted rows get unused rowids.
    pub(crate) fn renumbered(
        &self,
        changeset: Spool,
        of: AppliedTo,
        names: &HashMap<&str, Part>,
        reinserts: bool,
    ) -> Result<Spool, MergeError> {
        let moved = match of {
            AppliedTo::Ours => &self.ours,
            AppliedTo::Theirs => &self.theirs,
        };
        if moved.is_empty() {
            return Ok(changeset);
        }
        let mut free = self.free.clone();
        changeset.rewritten(&mut |out, header, change| {
            let at = names
                .get(header.name)
                .and_then(|part| Some((part, moved.get(part)?)));
            match (at, rowid(&change)) {
                (Some((part, _)), _) if change.op == Op::Insert && reinserts => {
                    let next = free.entry(*part).or_default();
                    let new = with_rowid(*next, change.keyed());
                    *next += 1;
                    out.push(
                        &header,
                        &Change {
                            new: Record::parse(&new, header.columns()).ok(),
                            ..change
                        },
                    );
                }
                (Some((_, moved)), Some(before))
                    if change.op != Op::Insert && moved.contains_key(&before) =>
                {
                    let old = with_rowid(moved[&before], change.keyed());
                    out.push(
                        &header,
                        &Change {
                            old: Record::parse(&old, header.columns()).ok(),
                            ..change
                        },
                    );
                }
                _ => out.push(&header, &change),
            }
        })
    }
}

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

fn record_of(rowid: i64, content: &[u8]) -> Vec<u8> {
    let mut record = Vec::with_capacity(content.len() + 9);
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

fn by_rowid(changeset: &[u8]) -> Result<Changes<'_>, MergeError> {
    let mut changes = Changes::new();
    each(changeset, |_, change| {
        changes.extend(rowid(&change).map(|rowid| (rowid, change)))
    })?;
    Ok(changes)
}

/// Pairs the rows of `before` and `after` that have identical contents.
fn moves(before: &Rows, after: &Rows) -> Moved {
    let mut rowids: HashMap<&[u8], VecDeque<i64>> = HashMap::new();
    for (rowid, row) in before.iter() {
        rowids.entry(row).or_default().push_back(*rowid);
    }
    let mut from = |row: &[u8]| rowids.get_mut(row).and_then(VecDeque::pop_front);
    after
        .iter()
        .filter_map(|(rowid, row)| Some((from(row)?, *rowid)))
        .collect()
}

impl Edits {
    /// Returns true if a row that `other` changes may be among the changed rows with new rowids.
    fn may_have_moved(&self, other: &Edits) -> bool {
        let Some(first) = self.moved.values().min() else {
            return false;
        };
        let updated = Vec::from_iter(
            self.updates
                .iter()
                .map(|row| row.0)
                .filter(|rowid| rowid > first),
        );
        let deleted = self
            .deletes
            .iter()
            .map(|row| row.0)
            .filter(|_| !self.inserts.is_empty() || !self.updates.is_empty());
        let doubtful: HashSet<i64> = deleted.chain(updated).collect();
        other
            .updates
            .iter()
            .map(|row| row.0)
            .chain(other.deletes.iter().map(|row| row.0))
            .any(|rowid| doubtful.contains(&rowid))
    }

    /// Encodes the changes. Inserted rows get rowids from `next` on.
    fn encode(&self, next: &mut i64) -> Vec<u8> {
        let mut out = Writer::new();
        for (rowid, row) in self.deletes.iter() {
            out.whole_row(Op::Delete, &record_of(*rowid, row));
        }
        let mut key = vec![0; self.columns + 1];
        key[0] = 1;
        let header = TableHeader {
            name: "",
            key: &key,
        };
        for (rowid, old, new) in &self.updates {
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

impl Side<'_> {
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
                .is_some_and(|table| table.name.eq_ignore_ascii_case(target.table))
        };
        let n = lineages.iter().position(named)?;
        let table = self.table(&lineages[n])?;
        let by_rowid = target.null_key || table.key_form() == KeyForm::Rowid;
        let is_known =
            (self.present)(&lineages[n]).is_some_and(|present| present.columns.is_some());
        let is_movable = (by_rowid && table.kind == TableKind::Ordinary)
            || self.documents.content.contains_key(&n);
        (is_movable && is_known).then_some((n, target.null_key))
    }

    /// Returns the changed parts, and whether their changes have old and new row images.
    fn edited(&self, lineages: &[Lineage]) -> HashMap<Part, [bool; 2]> {
        let mut parts = HashMap::<Part, [bool; 2]>::new();
        for section in self.changeset.sections() {
            if let Some(part) = self.part(lineages, &section.header()) {
                let images = parts.entry(part).or_default();
                *images = [images[0] || section.has_old, images[1] || section.has_new];
            }
        }
        parts
    }

    fn header(&self, lineages: &[Lineage], part: Part) -> Option<TableHeader<'_>> {
        let mut headers = self
            .changeset
            .sections()
            .iter()
            .map(|section| section.header());
        headers.find(|header| self.part(lineages, header) == Some(part))
    }

    fn select(&self, lineages: &[Lineage], part: Part) -> Result<Vec<u8>, MergeError> {
        let wanted = self.header(lineages, part);
        self.changeset
            .select(&mut |header, _| wanted == Some(*header))
    }

    fn last_rowid(&self, lineages: &[Lineage], n: usize) -> Result<Option<i64>, HistoryError> {
        let Some(table) = self.storage(lineages, n) else {
            return Ok(None);
        };
        let database = Database::open(self.snapshot).map_err(|source| self.unreadable(source))?;
        let last = database
            .map(|database| database.last_rowid(table.root))
            .transpose();
        last.map(Option::flatten)
            .map_err(|source| self.unreadable(source))
    }

    fn separate_moves(
        &self,
        lineages: &[Lineage],
        n: usize,
        changes: &Changes<'_>,
    ) -> Result<Edits, HistoryError> {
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
                old = old.filter(|_| row.is_some());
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
            before.extend(old.map(|old| (rowid, whole(old))));
            after.extend(new.map(|new| (rowid, whole(new))));
        }
        let may_have_moved =
            self.documents.may_have_moved || !self.documents.content.contains_key(&n);
        let moved = if may_have_moved {
            moves(&before, &after)
        } else {
            Moved::new()
        };

        let taken: HashSet<i64> = moved.values().copied().collect();
        let mut edits = Edits {
            columns,
            ..Edits::default()
        };
        for (rowid, old) in before {
            let at = moved.get(&rowid).copied();
            let at = at.or_else(|| {
                (!taken.contains(&rowid) && after.contains_key(&rowid)).then_some(rowid)
            });
            match at.and_then(|at| after.remove(&at)) {
                Some(new) => edits
                    .updates
                    .extend((old != new).then_some((rowid, old, new))),
                None => edits.deletes.push((rowid, old)),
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
        let (Some(table), Some(database)) = (table, Database::open(self.snapshot)?) else {
            return Ok(rows);
        };
        let layout = RowLayout::new(table, database.header().encoding, Selection::Changeset);
        let mut fields = RecordFields::default();
        for &rowid in changes
            .iter()
            .filter(|(_, change)| change.op == Op::Update)
            .map(|(rowid, _)| rowid)
        {
            let Some((page, index)) = database.seek(table.root, rowid)? else {
                continue;
            };
            let cell = page.cell(index)?;
            let payload = full_payload(&database, &cell)?;
            fields
                .parse(&payload)
                .map_err(|what| FormatError::malformed(cell.page, cell.offset, what))?;
            let mut record = Vec::new();
            // The first column of a content table is the rowid.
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
            if replaced.iter().all(|(known, _)| *known != header) {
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
