//! Finds the log entries that have changed a table or a row, and summarises them.
//!
//! An estimate can admit a large transaction, but only a comparison rejects it. See
//! docs/design/changes.md#searching-the-history.
//!
//! The rows of a large transaction are not counted but estimated from samples, which can miss a
//! change. An entry is "admitted" if it meets the search's conditions.

use std::sync::Arc;

use maniac_base::{BranchId, Kind, Version};
use maniac_changeset::Op;
use maniac_diff::{DiffError, TableFilter, Tracker, match_tables};
use maniac_sql::Name;
use maniac_store::{Entry, Snapshot, Store};

use crate::compare::list_rows;
use crate::counts::Counts;
use crate::row_probe::RowProbe;
use crate::schema_summary::{ObjectChange, summarise};
use crate::schemas::{schema_failed, sound_schema_of};
use crate::{HistoryError, Stream};

/// The operations on rows, with their names in `maniac_log`.
pub(crate) const ROW_OPERATIONS: [(&str, Op); 3] = [
    ("insert", Op::Insert),
    ("update", Op::Update),
    ("delete", Op::Delete),
];

/// An entry with what it has changed.
pub(crate) struct Summary {
    pub entry: Entry,
    pub counts: Counts,
    /// The schema objects that it has created, altered or dropped.
    pub objects: Vec<ObjectChange>,
}

pub(crate) type Summaries = Box<dyn Iterator<Item = Result<Summary, HistoryError>> + Send>;

/// The conditions that one change of an entry must meet.
#[derive(Clone)]
pub(crate) struct LogSearch {
    store: Arc<Store>,
    branch: BranchId,
    table: Option<Name>,
    /// Lower-case names of operations. An empty list admits all.
    operations: Vec<String>,
}

impl LogSearch {
    /// `operations` is a list of names, separated by commas.
    pub(crate) fn new(
        store: &Arc<Store>,
        branch: BranchId,
        table: Option<Name>,
        operations: Option<&str>,
    ) -> Result<LogSearch, HistoryError> {
        let names = operations.into_iter().flat_map(|list| list.split(','));
        let operations: Vec<_> = names.map(|name| name.trim().to_ascii_lowercase()).collect();
        let is_operation = |name: &String| {
            name == "schema"
                || ROW_OPERATIONS
                    .iter()
                    .any(|(operation, _)| name == operation)
        };
        if !operations.iter().all(is_operation) {
            return Err(HistoryError::BadFilter(
                "an operation must be insert, update, delete or schema",
            ));
        }
        Ok(LogSearch {
            store: store.clone(),
            branch,
            table,
            operations,
        })
    }

    /// Returns the matching entries after `after`, up to and including `up_to`.
    pub(crate) fn by_table(
        self,
        after: Version,
        up_to: Version,
    ) -> Result<Summaries, HistoryError> {
        let mut entries = Stream::new(&self.store, self.branch)
            .entries(after)?
            .up_to(up_to);
        let examine = move |counted| {
            let mut summary = self.summary(counted)?;
            // The samples may have missed the wanted change, so count before rejecting the entry.
            if summary.counts.is_estimate && !self.admits(&summary) {
                self.count_exactly(&mut summary)?;
            }
            Ok(self.admits(&summary).then_some(summary))
        };
        let counted = std::iter::from_fn(move || entries.next_counted());
        Ok(Box::new(counted.filter_map(move |counted| {
            counted.and_then(&examine).transpose()
        })))
    }

    /// Like `by_table`, for the changes of one row. Other entries are not counted.
    pub(crate) fn by_key(
        self,
        key: String,
        after: Version,
        up_to: Version,
    ) -> Result<Summaries, HistoryError> {
        let table = self
            .table
            .clone()
            .ok_or(HistoryError::BadFilter("a key needs a table"))?;
        let mut probe = RowProbe::new(&self.store.newest_snapshot(self.branch)?.1, table, key)?;
        let stored = self
            .store
            .entries(self.branch, after)?
            .up_to(up_to)
            .transactions();
        let mut examine = move |entry: Entry| {
            // The logged changeset often rules the entry out without reading a snapshot.
            if !probe.may_change(&entry) {
                return Ok(None);
            }
            let [before, after] = self.snapshots(&entry)?;
            match probe.compare(&before, &after).map(|step| step?.change()) {
                Ok(Some(row)) if self.has_operation(row.op.name()) => {}
                Ok(_) => return Ok(None),
                // An unreadable table may have had any change, so the entry is listed.
                Err(error) if error.kind() == Kind::Corrupt => {}
                Err(error) => return Err(error),
            }

            // The entry matches. Read it again through a stream, which counts its rows.
            let mut entries =
                Stream::new(&self.store, self.branch).entries(Version(entry.version.0 - 1))?;
            match entries.next_counted() {
                Some(counted) => self.summary(counted?).map(Some),
                None => Ok(None),
            }
        };
        Ok(Box::new(stored.filter_map(move |entry| {
            entry
                .map_err(HistoryError::from)
                .and_then(&mut examine)
                .transpose()
        })))
    }

    /// Returns the snapshots before and after an entry.
    fn snapshots(&self, entry: &Entry) -> Result<[Snapshot; 2], HistoryError> {
        Ok([
            self.store.snapshot(self.branch, entry.base)?,
            self.store.snapshot(self.branch, entry.version)?,
        ])
    }

    fn summary(&self, (entry, counts): (Entry, Counts)) -> Result<Summary, HistoryError> {
        let objects = if entry.schema.is_empty() {
            Vec::new()
        } else {
            match summarise(&entry.schema, self.snapshots(&entry)?.each_ref()) {
                // A corrupt schema must not hide the entry, so list it without its objects.
                Err(error) if error.kind() == Kind::Corrupt => Vec::new(),
                objects => objects.map_err(schema_failed(entry.version))?,
            }
        };
        Ok(Summary {
            entry,
            counts,
            objects,
        })
    }

    fn has_table(&self, name: &str) -> bool {
        self.table.as_ref().is_none_or(|table| table == name)
    }

    fn has_operation(&self, name: &str) -> bool {
        self.operations.is_empty()
            || self
                .operations
                .iter()
                .any(|operation| operation.eq_ignore_ascii_case(name))
    }

    /// Returns true if an entry meets the conditions. An unreadable table may have had any change,
    /// so it does.
    fn admits(&self, summary: &Summary) -> bool {
        if self.table.is_none() && self.operations.is_empty() {
            return true;
        }
        let changes_rows = summary.counts.tables.iter().any(|(table, rows)| {
            self.has_table(table)
                && ROW_OPERATIONS
                    .iter()
                    .any(|(name, op)| self.has_operation(name) && rows.of(*op) > 0)
        });
        let changes_schema = self.has_operation("schema")
            && summary
                .objects
                .iter()
                .any(|object| self.has_table(&object.table));
        let is_unreadable = summary
            .entry
            .unreadable
            .iter()
            .any(|gap| gap.table.as_ref().is_none_or(|table| self.has_table(table)));
        changes_rows || changes_schema || is_unreadable
    }

    /// Replaces the estimates of the tables in which the samples may have missed a wanted change.
    fn count_exactly(
        &self,
        Summary { entry, counts, .. }: &mut Summary,
    ) -> Result<(), HistoryError> {
        let [before, after] = &self.snapshots(entry)?;
        // A new table has only inserts, which any sample finds, so count only the tables that both
        // snapshots have.
        let pairs = match_tables(&*sound_schema_of(before)?, &*sound_schema_of(after)?);
        let mut tables: Vec<_> = pairs
            .into_iter()
            .filter_map(|pair| Some(pair.old.and(pair.new)?.name.to_string()))
            .collect();
        tables.retain(|table| self.has_table(table));
        if tables.is_empty() || self.operations == ["schema"] {
            return Ok(());
        }

        let is_wanted: TableFilter<'_> =
            &mut |table, _| tables.iter().any(|name| table.name.is_spelled(name));
        let diff_error = |source: DiffError| HistoryError::Diff {
            version: entry.version,
            source,
        };
        let tracker = Tracker::new(before).map_err(diff_error)?;
        let (_, rows) = list_rows(tracker, [before, after], &entry.pages, Some(is_wanted))
            .map_err(diff_error)?;
        counts.tables.retain(|(table, _)| !tables.contains(table));
        counts
            .tables
            .extend(rows.counts().map(|(table, rows)| (table.to_owned(), rows)));
        Ok(())
    }
}
