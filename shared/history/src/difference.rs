//! What differs between any two snapshots of a store, without the history in between.

use std::sync::Arc;

use maniac_base::Version;
use maniac_changeset::{ChangesetError, Item, Reader, Target};
use maniac_diff::{Readable, Tracker, Trees, changed_rows};
use maniac_sqlite_format::{Schema, Selection};
use maniac_store::{EntryKind, Snapshot};

use crate::schema_diff::{schema_diff, schema_rows};
use crate::schemas::part_of;
use crate::settings::{SEQUENCE_TABLE, Settings};
use crate::span::Span;
use crate::{HistoryError, TableRow, TableRows};

/// The changes that lead from one snapshot to another.
#[derive(Debug)]
pub struct Difference {
    /// A changeset of `sqlite_schema`, keyed by rowid.
    pub schema: Vec<u8>,
    /// Row changes, in the shape of the newer schema.
    pub changeset: Vec<u8>,
}

/// The difference of two snapshots, of the same branch or not. Where one transaction leads from one to the other the log
/// has it already. Else the pages that differ are compared, which the index tells, after the schema of the older snapshot
/// and the interior pages of its b-trees have been read: of the tables that can differ, where the log tells which.
pub fn difference(from: &Snapshot, to: &Snapshot) -> Result<Difference, HistoryError> {
    if let Some(difference) = logged(from, to) {
        return Ok(difference);
    }
    let pages = from.differing_pages(to)?;
    let compared = |tracker: Tracker| {
        let captured = tracker.capture(from, to, &pages)?;
        Ok(Difference { schema: captured.schema, changeset: captured.changeset })
    };
    let part = Span::between(from, to).map(|Span { rowids, tables, .. }| {
        Tracker::of_part(from, &Vec::from_iter(rowids), tables.iter().map(String::as_str)).and_then(compared)
    });
    match part {
        Some(Ok(difference)) => Ok(difference),
        // Whatever is wrong is for a comparison of the whole to say.
        Some(Err(_)) | None => Tracker::new(from).and_then(compared),
    }
    .map_err(|source| HistoryError::Diff { version: to.version(), source })
}

/// What the log says, at a cost that follows the one transaction between the snapshots, whatever else the database holds.
/// Nothing where it doesn't say: an entry that is cut off or damaged is no obstacle to a comparison of pages.
fn logged(from: &Snapshot, to: &Snapshot) -> Option<Difference> {
    let (branch, version) = (to.branch(), to.version());
    if from.branch() != branch || from.version() >= version {
        return None;
    }
    let entry = to.store().entries(branch, Version(version.0 - 1)).ok()?.up_to(version).next()?.ok()?;
    let is_all = entry.kind == EntryKind::Transaction && entry.version == version && entry.base <= from.version();
    (is_all && !entry.derived).then_some(Difference { schema: entry.schema, changeset: entry.changeset })
}

/// The same as rows: those of `sqlite_schema` first, where only a root page has moved left out, then the numbers in the
/// header and the counters of AUTOINCREMENT, then the tables'.
pub fn difference_rows(
    from: &Snapshot,
    to: &Snapshot,
    only: Option<String>,
) -> Result<impl Iterator<Item = Result<TableRow, ChangesetError>> + use<>, HistoryError> {
    let Difference { schema: of_schema, changeset: of_tables } = difference(from, to)?;
    let version = to.version();
    let changeset = |source| HistoryError::Changeset { version, source };
    let schema = Arc::new(tables_of(to, &of_tables)?);
    let mut settings = settings(from, to, &schema, &of_schema)?;
    let of_schema = match Reader::new(&of_schema).next().transpose().map_err(changeset)? {
        Some(Item::Table(header)) => {
            let rowids = changed_rows(&of_schema);
            schema_diff(&header, &schema_rows(from, &rowids)?, &schema_rows(to, &rowids)?)
        }
        _ => Vec::new(),
    };
    settings.retain(|row| only.as_ref().is_none_or(|only| only.eq_ignore_ascii_case(&row.table)));
    let of_schema = TableRows::new(of_schema, schema.clone(), only.clone());
    let of_tables = TableRows::new(of_tables, schema, only);
    Ok(of_schema.chain(settings.into_iter().map(Ok)).chain(of_tables))
}

/// The changesets of `sqlite_schema` and of the rows, of the tables that can be read in both snapshots.
pub fn sound_difference(
    from: &Snapshot,
    to: &Snapshot,
    selection: Selection,
) -> Result<(Vec<u8>, Vec<u8>), HistoryError> {
    let pages = from.differing_pages(to)?;
    let told = || {
        let compare = |trees| {
            let read = |snapshot| Readable::read(snapshot, selection, trees, &[]);
            read(from)?.changes_to(from, (to, &read(to)?), &pages)
        };
        compare(Trees::All).or_else(|_| compare(Trees::Tables))
    };
    told().map_err(|source| HistoryError::Diff { version: to.version(), source })
}

/// What differs in the settings, where the newer snapshot's schema and its changes are known.
fn settings(from: &Snapshot, to: &Snapshot, schema: &Schema, changes: &[u8]) -> Result<Vec<TableRow>, HistoryError> {
    let counters = schema.table(SEQUENCE_TABLE);
    let has_stayed = match counters {
        Some(table) => !changed_rows(changes).contains(&table.schema_rowid),
        None => !Reader::new(changes).any(|item| matches!(item, Ok(Item::Change(change)) if change.new.is_none())),
    };
    let before = if has_stayed { Settings::of(from, counters)? } else { Settings::read(from)? };
    Ok(before.differences(&Settings::of(to, counters)?))
}

/// Of the schema of a snapshot, the tables in a changeset, and those that SQLite keeps for itself.
fn tables_of(snapshot: &Snapshot, changeset: &[u8]) -> Result<Schema, HistoryError> {
    let mut names = Vec::new();
    for item in Reader::new(changeset) {
        let changeset = |source| HistoryError::Changeset { version: snapshot.version(), source };
        if let Item::Table(header) = item.map_err(changeset)? {
            names.push(Target::of(&header).table);
        }
    }
    part_of(snapshot, names)
}
