//! Decodes a branch's log entries into [commits](maniac_model::source::Commit).
//!
//! `wanted` selects the tables that the mirror has. `follows` decides for each commit whether a
//! table's rows are decoded or left out. The changes of shadow tables are converted to those of
//! their [virtual tables](crate::virtual_tables).

use std::collections::HashSet;
use std::ops::{ControlFlow, Range};
use std::sync::Arc;

use maniac_base::{Kind, Version};
use maniac_changeset::{Change, ChangesetError, Item, Op, Reader, Record, TableHeader, Target};
use maniac_history::{HistoryError, StreamReader, sound_difference, table_difference};
use maniac_model::sql::Name;
use maniac_sqlite_format::{Selection, Table};
use maniac_store::{Entry, Snapshot, Unreadable};

use super::store::LocalSource;
use super::tables::{is_needed, table_changes};
use super::virtual_tables::{VirtualTables, filtered_name};
use maniac_model::error::{Error, Result};
use maniac_model::source::{
    Backlog, BorrowedValue, ChangePieces, Commit, Commits, DecodeFilter, Extent, RowChange,
    SquashFilter, TableChange, TableChanges, TableFilter, Value,
};

/// In a changeset of this size, rows are counted first, so that tables which will be reloaded or
/// read in pieces are not decoded. Counting takes a tenth of the time.
const LARGE_CHANGESET_BYTES: usize = 1 << 20;

pub(crate) struct LocalCommits {
    source: LocalSource,
    reader: StreamReader,
    wanted: TableFilter,
    /// The last readable version, while the entries after it are unreadable.
    gap: Option<Version>,
    /// The virtual tables at the version of the last commit.
    virtual_tables: VirtualTables,
}

impl LocalCommits {
    pub(crate) fn new(
        source: LocalSource,
        reader: StreamReader,
        wanted: TableFilter,
    ) -> LocalCommits {
        LocalCommits {
            source,
            reader,
            wanted,
            gap: None,
            virtual_tables: VirtualTables::default(),
        }
    }

    /// Returns the reason why an entry's changes to the wanted tables cannot be read. The first
    /// readable entry after a gap is rewritten to include all changes since the start of the gap.
    fn unreadable_reason(
        &self,
        entry: &mut Entry,
    ) -> std::result::Result<Option<String>, HistoryError> {
        // `was` is the table's name when it was last readable, if it has been renamed since.
        let names = |table: &Unreadable| {
            [table.table.clone(), table.was.clone()]
                .into_iter()
                .flatten()
        };
        // A shadow table is needed for its virtual table, which may exist before or after the
        // entry.
        let is_needed = |name: String| {
            let schema = |at| self.source.stream().schema(at).unwrap_or_default();
            [self.gap.unwrap_or(entry.base), entry.version]
                .into_iter()
                .any(|at| is_needed(&schema(at), &name, &self.wanted))
        };
        // An item without a name means that no table is readable.
        let is_wanted = |table: &&Unreadable| table.table.is_none() || names(table).any(is_needed);
        if let Some(table) = entry.unreadable.iter().find(is_wanted) {
            return Ok(Some(table.reason.clone()));
        }

        let Some(gap) = self.gap else { return Ok(None) };
        let stream = self.source.stream();
        // Compare the tables that are readable at both ends of the gap, with a changeset's usual
        // columns.
        match sound_difference(
            &stream.snapshot(gap)?,
            &stream.snapshot(entry.version)?,
            Selection::Changeset,
        ) {
            Ok((schema, changeset)) => {
                entry.schema = schema;
                entry.changeset = changeset;
                entry.since = gap;
                entry.left_out = Vec::new();
                Ok(None)
            }
            // Malformed pages prevent the comparison, so the gap continues.
            Err(HistoryError::Diff { source, .. }) if source.is_invalid_content() => {
                Ok(Some(source.reason()))
            }
            Err(error) => Err(error),
        }
    }
}

impl Commits for LocalCommits {
    fn next(&mut self, follows: DecodeFilter<'_>) -> Result<Option<Commit>> {
        let source = self.source.clone();
        let to_error = |error| source.of_history(error);
        // The reader calls this for each table if it must derive the entry's changes from its
        // pages. `filtered_name` gives a shadow table the name of its virtual table, or `None` to
        // skip it.
        let mut wanted = |version, table: &Table, extent| {
            filtered_name(table, extent, &*self.wanted)
                .is_some_and(|name| follows(version, name, extent))
        };
        let Some(entry) = self.reader.next_wanted(&mut wanted) else {
            return Ok(None);
        };
        let mut entry = entry.map_err(to_error)?;
        if let Some(reason) = self.unreadable_reason(&mut entry).map_err(to_error)? {
            // The gap begins at the version before the first unreadable entry.
            self.gap.get_or_insert(entry.base);
            let commit =
                commit_of(&entry, None, follows).map_err(corrupt_changeset(entry.version))?;
            return Ok(Some(Commit {
                unreadable: Some(reason),
                ..commit
            }));
        }

        // An entry that replaces pruned ones is not in the log, and so has no size.
        let spans_gap = self.gap.take().is_some() || entry.bytes == 0;
        let is_resync = entry.is_resync;
        let commit = read(
            &source,
            entry,
            &self.wanted,
            &mut self.virtual_tables,
            follows,
        )?;
        Ok(Some(Commit {
            spans_gap,
            is_resync,
            ..commit
        }))
    }
}

pub(crate) struct LocalBacklog {
    pub source: LocalSource,
    pub backlog: maniac_history::Backlog,
    pub wanted: TableFilter,
}

impl Backlog for LocalBacklog {
    fn bytes(&self) -> u64 {
        self.backlog.bytes
    }

    fn page_bytes(&self) -> u64 {
        self.backlog.page_bytes()
    }

    fn squash(self: Box<Self>, filter: SquashFilter<'_>) -> Result<Option<Commit>> {
        let LocalBacklog {
            source,
            backlog,
            wanted,
        } = *self;
        let first = backlog.first;
        let transactions = backlog.transactions;
        let mut decodes =
            |version, table: &Table, extent| match filtered_name(table, extent, &*wanted) {
                Some(name) => filter(version, name, extent),
                None => ControlFlow::Continue(false),
            };
        // There is no entry if the filter has cancelled the squash.
        let Some(entry) = backlog
            .coalesce(&mut decodes)
            .map_err(|error| source.of_history(error))?
        else {
            return Ok(None);
        };
        // The filter has already chosen the tables to decode.
        let commit = read(
            &source,
            entry,
            &wanted,
            &mut VirtualTables::default(),
            &mut |_, _, _| true,
        )?;
        Ok(Some(Commit {
            first,
            transactions,
            ..commit
        }))
    }
}

/// Returns the changes between two snapshots of any branches, with all stored columns. It omits the
/// tables that are unreadable in either.
pub(crate) fn difference(source: &LocalSource, from: &Snapshot, to: &Snapshot) -> Result<Commit> {
    let (_, changeset) =
        sound_difference(from, to, Selection::Stored).map_err(|error| source.of_history(error))?;
    // A difference is no transaction, so its commit time is 0.
    let mut commit = Commit::empty(to.version(), 0);
    decode(&changeset, &mut commit).map_err(corrupt_changeset(to.version()))?;
    Ok(commit)
}

/// Returns the changes of one table between two snapshots, with all stored columns. Returns `None`
/// if malformed pages, which may be another table's, prevent the comparison.
pub(crate) fn table_pieces(
    source: &LocalSource,
    from: &Snapshot,
    to: &Snapshot,
    table: &str,
) -> Result<Option<ChangePieces>> {
    let changesets = match table_difference(from, to, Selection::Stored, table) {
        Ok(changesets) => changesets,
        Err(HistoryError::Diff { source, .. }) if source.is_invalid_content() => return Ok(None),
        Err(error) => return Err(source.of_history(error)),
    };
    let source = source.clone();
    let version = to.version();
    let pieces = changesets.map(move |changeset| {
        let changeset = changeset.map_err(|error| source.of_history(error))?;
        let mut piece = Commit::empty(version, 0);
        decode(&changeset, &mut piece).map_err(corrupt_changeset(version))?;
        Ok(piece)
    });
    Ok(Some(Box::new(pieces)))
}

fn corrupt_changeset(version: Version) -> impl Fn(ChangesetError) -> Error {
    move |error| {
        Error::with_kind(
            Kind::Corrupt,
            format!("the changes of version {version}: {error}"),
        )
    }
}

/// Decodes an entry, and brings `virtual_tables` to its version.
fn read(
    source: &LocalSource,
    mut entry: Entry,
    wanted: &TableFilter,
    virtual_tables: &mut VirtualTables,
    follows: DecodeFilter<'_>,
) -> Result<Commit> {
    let schema = source
        .stream()
        .schema_change(&entry)
        .map_err(|error| source.of_history(error))?;
    let newer = schema.as_ref().map(|schema| &*schema.after);
    // If a table has stored generated columns, the changeset is replaced by one that has them.
    if let Some(changeset) = source
        .generated_columns
        .changeset(&entry, newer, |at| source.snapshot(at))?
    {
        entry.changeset = changeset;
    }

    let current = source
        .stream()
        .schema(entry.version)
        .map_err(|error| source.of_history(error))?;
    // A schema that is unchanged is the same object, so the definitions are rarely parsed again.
    if !Arc::ptr_eq(&virtual_tables.schema, &current) {
        *virtual_tables = VirtualTables::of(&current, &**wanted);
    }

    // The filter decides on a shadow table under the name of its virtual table.
    let mut follows = |version, name: &str, extent| {
        let name = match virtual_tables.shadow(&name.into()) {
            Some(table) => filtered_name(table, extent, &**wanted),
            None => Some(name),
        };
        name.is_some_and(|name| follows(version, name, extent))
    };
    let mut commit = commit_of(&entry, schema.as_ref().map(table_changes), &mut follows)
        .map_err(corrupt_changeset(entry.version))?;

    // Without a schema change, the virtual tables before the commit are the present ones.
    let former = schema.map(|schema| VirtualTables::of(&schema.before, &**wanted));
    let snapshots = || {
        Ok([
            source.snapshot(entry.since)?,
            source.snapshot(entry.version)?,
        ])
    };
    virtual_tables.rewrite(
        former.as_ref().unwrap_or(virtual_tables),
        &mut commit,
        snapshots,
    )?;
    Ok(commit)
}

/// Decodes the rows of the tables that `follows` accepts, and lists the others as left out.
fn commit_of(
    entry: &Entry,
    schema: Option<Vec<TableChange>>,
    follows: DecodeFilter<'_>,
) -> std::result::Result<Commit, ChangesetError> {
    let mut commit = Commit {
        schema,
        left_out: entry.left_out.iter().map(Name::from).collect(),
        ..Commit::empty(entry.version, entry.time_ms)
    };

    // Decode a small changeset first, and filter its tables afterwards.
    if entry.changeset.len() < LARGE_CHANGESET_BYTES {
        decode(&entry.changeset, &mut commit)?;
        // Go backwards, so that a removal does not shift the tables that are yet to come.
        for index in (0..commit.tables.len()).rev() {
            let table = &commit.tables[index];
            let extent = Extent {
                rows: table.rows.len() as u64,
                bytes: entry.changeset.len() as u64,
            };
            if !follows(entry.version, &table.table, extent) {
                let table = commit.tables.remove(index);
                commit.left_out.push(table.table);
            }
        }
        return Ok(commit);
    }

    // Ask the filter before decoding. A table's bytes are estimated by its share of the rows.
    let sections = sections(&entry.changeset)?;
    let counted = count(&sections);
    let all_rows: u64 = counted.iter().map(|(_, rows)| rows).sum();
    let mut left_out: HashSet<&str> = HashSet::new();
    for (table, rows) in counted {
        let bytes = (entry.changeset.len() as u64).saturating_mul(rows) / all_rows.max(1);
        if !follows(entry.version, table, Extent { rows, bytes }) {
            left_out.insert(table);
        }
    }
    for section in &sections {
        // A section of rows with NULL in their key is always passed on, because `decode` only names
        // its table.
        if section.target.null_key || !left_out.contains(section.target.table) {
            decode(&entry.changeset[section.range.clone()], &mut commit)?;
        }
    }
    commit.left_out.extend(left_out.into_iter().map(Name::from));
    Ok(commit)
}

/// Adds the rows of a changeset to a commit.
fn decode(changeset: &[u8], commit: &mut Commit) -> std::result::Result<(), ChangesetError> {
    let mut current_table = None;
    for item in Reader::new(changeset) {
        match item? {
            Item::Table(header) => {
                let target = Target::of(&header);
                current_table = if target.null_key {
                    // A mirror cannot look up a row whose key has NULL, so only name the table.
                    commit.unkeyed.push(target.table.into());
                    None
                } else {
                    Some(table_index(&mut commit.tables, target.table, &header))
                };
            }
            Item::Change(change) => {
                if let Some(index) = current_table {
                    let table = &mut commit.tables[index];
                    table.rows.push(row_change(&change, &table.key));
                }
            }
        }
    }
    Ok(())
}

/// One table's header and changes within a changeset.
struct Section<'c> {
    target: Target<'c>,
    rows: u64,
    range: Range<usize>,
}

/// Splits a changeset at its table headers, and counts the changes without decoding their values.
fn sections(changeset: &[u8]) -> std::result::Result<Vec<Section<'_>>, ChangesetError> {
    let mut sections: Vec<Section<'_>> = Vec::new();
    let mut reader = Reader::new(changeset);
    loop {
        let start = reader.offset();
        let Some(item) = reader.next().transpose()? else {
            return Ok(sections);
        };
        let end = reader.offset();
        match (item, sections.last_mut()) {
            (Item::Table(header), _) => {
                sections.push(Section {
                    target: Target::of(&header),
                    rows: 0,
                    range: start..end,
                });
            }
            (Item::Change(_), Some(section)) => {
                section.rows += 1;
                section.range.end = end;
            }
            (Item::Change(_), None) => {}
        }
    }
}

/// Returns the number of changed rows per table.
fn count<'c>(sections: &[Section<'c>]) -> Vec<(&'c str, u64)> {
    let mut counted: Vec<(&str, u64)> = Vec::new();
    for Section { target, rows, .. } in sections.iter().filter(|section| !section.target.null_key) {
        match counted.iter_mut().find(|(table, _)| *table == target.table) {
            Some((_, total)) => *total += rows,
            None => counted.push((target.table, *rows)),
        }
    }
    counted
}

/// Returns the index of a table's changes in `tables`, and adds an entry if it has none.
fn table_index(tables: &mut Vec<TableChanges>, name: &str, header: &TableHeader<'_>) -> usize {
    if let Some(index) = tables.iter().position(|table| table.table == name) {
        return index;
    }
    let key = (0..header.columns())
        .filter(|column| header.is_key(*column))
        .collect();
    tables.push(TableChanges {
        table: name.into(),
        key,
        rows: Vec::new(),
    });
    tables.len() - 1
}

/// Converts a change of a changeset to a row change. `key` has the indexes of the key columns.
fn row_change(change: &Change<'_>, key: &[usize]) -> RowChange {
    let values_of = |record: Option<Record<'_>>| -> Vec<Option<Value>> {
        let Some(record) = record else {
            return Vec::new();
        };
        record
            .values()
            .map(|value| value.map(BorrowedValue::into_owned))
            .collect()
    };
    match change.op {
        Op::Insert => RowChange::Insert(
            values_of(change.new)
                .into_iter()
                .map(Option::unwrap_or_default)
                .collect(),
        ),
        Op::Delete => RowChange::Delete(values_of(change.old)),
        Op::Update => {
            // A changeset has the key of an update in its old record alone, so copy it to the new.
            let old = values_of(change.old);
            let mut new = values_of(change.new);
            for index in key {
                if let (Some(new), Some(old)) = (new.get_mut(*index), old.get(*index)) {
                    new.clone_from(old);
                }
            }
            RowChange::Update { old, new }
        }
    }
}
