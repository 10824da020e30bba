//! Computes the net difference between any two snapshots of a store.

use std::sync::Arc;

use maniac_base::{PageNo, Version};
use maniac_changeset::{Item, Reader};
use maniac_diff::{
    DiffError, Readable, TableFilter, Tracker, Trees, changed_rows, resolve_references,
};
use maniac_sql::Name;
use maniac_sqlite_format::{Schema, Selection};
use maniac_store::{EntryKind, Snapshot};

use crate::compare::list_rows;
use crate::pieces::Pieces;
use crate::schema_diff::{schema_diff, schema_rows};
use crate::schemas::part_of;
use crate::settings::{SEQUENCE_TABLE, Settings};
use crate::span::Span;
use crate::{HistoryError, TableRow};

/// Returns the difference between two snapshots, which may be on different branches: the changeset
/// of `sqlite_schema`, and that of the rows in pieces, with the columns of the newer schema.
///
/// If one transaction separates them, its changesets are read from the log. Otherwise the differing
/// pages are compared. That reads the schema and the interior b-tree pages of `from`: only for the
/// changed tables if the log names them, or else for all tables.
///
/// # Errors
/// `Store` or `Diff` if a page cannot be read or is malformed.
pub fn difference_in_pieces(
    from: &Snapshot,
    to: &Snapshot,
) -> Result<(Vec<u8>, Pieces), HistoryError> {
    if let Some((schema, changeset)) = logged(from, to) {
        return Ok((schema, Pieces::Whole(changeset)));
    }
    let (schema, rows) = compare_pages(from, to, |tracker, pages| {
        // `None` means that no table is filtered out.
        list_rows(tracker, [from, to], pages, None)
    })?;
    Ok((
        schema,
        Pieces::Listed(rows, Box::new([from.clone(), to.clone()])),
    ))
}

/// Returns the changed rows of one table between any two snapshots, in pieces, with the columns
/// that `selection` chooses from the schema of `to`.
///
/// # Errors
/// `Store` or `Diff` if a page cannot be read or is malformed.
pub fn table_difference(
    from: &Snapshot,
    to: &Snapshot,
    selection: Selection,
    table: &str,
) -> Result<Pieces, HistoryError> {
    let pages = from.differing_pages(to)?;
    let list = || {
        let tracker = Tracker::with_selection(from, selection)?;
        let is_wanted: TableFilter<'_> = &mut |other, _| other.name == table;
        list_rows(tracker, [from, to], &pages, Some(is_wanted))
    };
    let (_, rows) = list().map_err(|source| HistoryError::Diff {
        version: to.version(),
        source,
    })?;
    Ok(Pieces::Listed(rows, Box::new([from.clone(), to.clone()])))
}

/// Returns the row changes of [`difference_in_pieces`] as one changeset.
pub(crate) fn whole_difference(from: &Snapshot, to: &Snapshot) -> Result<Vec<u8>, HistoryError> {
    if let Some((_, changeset)) = logged(from, to) {
        return Ok(changeset);
    }
    let captured = compare_pages(from, to, |tracker, pages| tracker.capture(from, to, pages))?;
    Ok(captured.changeset)
}

/// Passes `compare` a tracker at `from` and the pages that differ.
fn compare_pages<T>(
    from: &Snapshot,
    to: &Snapshot,
    compare: impl Fn(Tracker, &[PageNo]) -> Result<T, DiffError>,
) -> Result<T, HistoryError> {
    let pages = from.differing_pages(to)?;
    let compare_with = |tracker| compare(tracker, &pages);

    // If the log names the changed tables, read only those.
    if let Some(Span { rowids, tables, .. }) = Span::between(from, to) {
        let rowids = Vec::from_iter(rowids);
        let tracker = Tracker::of_part(from, &rowids, tables.iter().map(String::as_str));
        match tracker.and_then(compare_with) {
            Ok(difference) => return Ok(difference),
            // If the partial comparison has failed, the full one reports the cause.
            Err(error) => {
                tracing::debug!(kind = ?error.kind(), "partial comparison failed; comparing all tables");
            }
        }
    }
    Tracker::new(from)
        .and_then(compare_with)
        .map_err(|source| HistoryError::Diff {
            version: to.version(),
            source,
        })
}

/// Reads the difference from the log if exactly one transaction separates the snapshots. Also
/// returns `None` if that entry is pruned or corrupt, because the pages can still be compared.
fn logged(from: &Snapshot, to: &Snapshot) -> Option<(Vec<u8>, Vec<u8>)> {
    let branch = to.branch();
    let version = to.version();
    // A draft is a snapshot with uncommitted changes, which the log does not have.
    if from.branch() != branch || from.version() >= version || from.is_draft() || to.is_draft() {
        return None;
    }
    // `entries` starts after the version that it is given.
    let entry = to
        .store()
        .entries(branch, Version(version.0 - 1))
        .ok()?
        .up_to(version)
        .next()?
        .ok()?;
    // The entry's base is the branch's previous version, so no transaction lies in between.
    let is_only_transaction = entry.kind == EntryKind::Transaction
        && entry.version == version
        && entry.base <= from.version();
    if !is_only_transaction {
        return None;
    }
    let changeset = match entry.references {
        // The entry has the positions of its changed rows, which are read from the snapshots.
        Some(references) => resolve_references(from, to, &references).ok()?,
        // The entry has only pages.
        None if entry.derived => return None,
        None => entry.changeset,
    };
    Some((entry.schema, changeset))
}

/// Returns the difference as rows, for all tables or `only` for one.
///
/// Rows of `sqlite_schema` come first, except those that differ only in their root page. Header
/// fields and AUTOINCREMENT counters follow, and then the rows of the other tables.
///
/// # Errors
/// Fails like [`difference_in_pieces`], or with `Schema` if a schema cannot be read.
pub fn difference_rows(
    from: &Snapshot,
    to: &Snapshot,
    only: Option<Name>,
) -> Result<impl Iterator<Item = Result<TableRow, HistoryError>> + use<>, HistoryError> {
    let (of_schema, of_tables) = difference_in_pieces(from, to)?;
    let version = to.version();
    let malformed = |source| HistoryError::Changeset { version, source };
    // Read only the definitions of the changed tables.
    let schema = Arc::new(part_of(to, of_tables.tables().map_err(malformed)?)?);
    let mut settings = settings(from, to, &schema, &of_schema)?;

    // Compare the changed rows of `sqlite_schema` again, to drop changes of only the root page.
    let of_schema = match Reader::new(&of_schema)
        .next()
        .transpose()
        .map_err(malformed)?
    {
        Some(Item::Table(header)) => {
            let rowids = changed_rows(&of_schema);
            schema_diff(
                &header,
                &schema_rows(from, &rowids)?,
                &schema_rows(to, &rowids)?,
            )
        }
        // The schema is unchanged.
        _ => Vec::new(),
    };

    settings.retain(|row| only.as_ref().is_none_or(|only| *only == row.table));
    let of_schema = Pieces::Whole(of_schema).rows(version, schema.clone(), only.clone());
    let of_tables = of_tables.rows(version, schema, only);
    Ok(of_schema
        .chain(settings.into_iter().map(Ok))
        .chain(of_tables))
}

/// Returns the changesets of `sqlite_schema` and of the rows, restricted to the tables that are
/// readable in both snapshots.
///
/// # Errors
/// `Store` or `Diff` if the snapshots cannot be compared at all.
pub fn sound_difference(
    from: &Snapshot,
    to: &Snapshot,
    selection: Selection,
) -> Result<(Vec<u8>, Vec<u8>), HistoryError> {
    let pages = from.differing_pages(to)?;
    let changesets = || {
        let compare = |trees| {
            let read = |snapshot| Readable::read(snapshot, selection, trees, &[]);
            read(from)?.changes_to(from, (to, &read(to)?), &pages)
        };
        match compare(Trees::All) {
            Ok(changesets) => Ok(changesets),
            // The b-tree of an index may be the unreadable one, so try with those of tables alone.
            Err(_) => compare(Trees::Tables),
        }
    };
    changesets().map_err(|source| HistoryError::Diff {
        version: to.version(),
        source,
    })
}

/// Returns the changes of header fields and counters. `schema` belongs to `to`, and `changes` is
/// the changeset of `sqlite_schema`.
fn settings(
    from: &Snapshot,
    to: &Snapshot,
    schema: &Schema,
    changes: &[u8],
) -> Result<Vec<TableRow>, HistoryError> {
    let counters = schema.table(SEQUENCE_TABLE);
    // If the table of counters is defined alike in `from`, its schema need not be read.
    let is_unchanged = match counters {
        Some(table) => !changed_rows(changes).contains(&table.schema_rowid),
        // `to` has no such table. `from` cannot have had one if no row of the schema was deleted.
        None => !Reader::new(changes)
            .any(|item| matches!(item, Ok(Item::Change(change)) if change.new.is_none())),
    };
    let before = if is_unchanged {
        Settings::of(from, counters)?
    } else {
        Settings::read(from)?
    };
    Ok(before.differences(&Settings::of(to, counters)?))
}
