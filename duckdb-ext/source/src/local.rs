//! Implements `Source` for a local store, which may be a replica of a cluster or a bucket.
//!
//! `wanted` selects the tables that a mirror has. `Database::open` returns `None` for an empty
//! database, which has no tables.

use std::num::NonZero;
use std::panic::resume_unwind;
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use maniac_base::{BranchId, Kind, PageSource, Presence, SourceKind, Version};
use maniac_cluster::ReplicaStart;
use maniac_diff::{Readable, Trees, match_tables};
use maniac_follow::FileCapture;
use maniac_history::{Bookmark, commit_time, named_head, renamed_tables, sound_schema_of};
use maniac_sqlite_format::{
    Database, FormatError, RecordFields, RowLayout, Schema, Selection, Table, full_payload,
};
use maniac_store::{Snapshot, StoreError, VersionRef};

use super::commits::{LocalBacklog, LocalCommits, difference, table_pieces};
use super::follow::of_capture;
use super::key::resolve;
use super::scan::{PageScan, layout_of};
use super::store::{LocalSource, of_store, wait_for_node};
use super::tables::{is_mirrored, is_needed, refusal, source_table, virtual_table};
use super::virtual_tables::{RowReader, VirtualTables, scan_of};
use maniac_model::error::{Error, Result};
use maniac_model::source::Key;
use maniac_model::source::{
    Backlog, ChangePieces, Commit, Commits, Heads, Identity, Row, Source, SourceTable, TableChange,
    TableFilter, TableScan,
};
use maniac_remote::Freshness;

/// Reading fewer rows than this takes less time than starting a thread.
const ROWS_PER_THREAD: usize = 256;

/// Opens a branch of the directory, bucket or cluster at `location`. A new kind of source is added
/// here. The source keeps `capture` running, and waits for it when it catches up.
///
/// # Errors
/// Fails as [`LocalSource::open`] does.
pub fn open(
    location: &str,
    branch: &str,
    keyfile: Option<&str>,
    capture: Option<Arc<FileCapture>>,
) -> Result<Arc<dyn Source>> {
    let mut source = LocalSource::open(location, branch, keyfile)?;
    source.capture = capture;
    Ok(Arc::new(source))
}

impl Source for LocalSource {
    fn identity(&self) -> Identity {
        self.identity.clone()
    }

    fn head(&self) -> Result<Version> {
        self.check_location()?;
        named_head(&self.store(), self.branch, &self.identity.branch)
            .map_err(|error| self.of_history(error))
    }

    fn known_heads(&self) -> Option<Heads> {
        let store = self.store();
        Some(Heads {
            store: store.head(),
            branch: store.branch_head(self.branch).ok()?,
        })
    }

    fn catch_up(&self, timeout: Duration) -> Result<()> {
        // Fail if the store was moved, deleted or replaced, since new commits would go unnoticed.
        self.check_location()?;

        // The capture of a plain file writes only to `main`.
        if self.branch == BranchId::MAIN {
            let followed = match &self.capture {
                // The callback is told the progress, and never cancels the wait.
                Some(capture) => capture.catch_up(timeout, &mut |_, _| true),
                None => maniac_follow::prove_current(&self.store(), timeout),
            };
            followed.map_err(of_capture)?;
        }

        // Allowing no staleness makes the replica wait for a new poll of the bucket.
        if self.identity.kind() == SourceKind::Bucket {
            let polled =
                Freshness::new(Some(Duration::ZERO)).wait(&self.store(), &self.identity.location);
            polled.map_err(|error| Error::with_kind(error.kind(), error.to_string()))?;
        }

        // A local store may belong to a node of a cluster, which must be up to date.
        if self.identity.kind() == SourceKind::Path {
            wait_for_node(&self.store(), timeout)?;
        }
        // Wait for the commits that were acknowledged on this machine, and then for those that a
        // cluster has committed anywhere.
        self.store()
            .cluster_node()
            .wait_for_pending()
            .map_err(of_store)?;
        self.store()
            .replication_target()
            .read_within(Duration::ZERO)
            .map_err(of_store)
    }

    fn check_contact(&self) -> Result<()> {
        if let Some(capture) = &self.capture {
            capture.check().map_err(of_capture)?;
        }

        let store = self.store();
        let location = &self.identity.location;
        if self.identity.kind() == SourceKind::Bucket
            && let Some(failure) = maniac_remote::replica_failure(&store)
        {
            return Err(Error::with_kind(
                Kind::Unavailable,
                format!("{location} is currently not being replicated: {failure}"),
            ));
        }
        // A node's own store is checked without waiting, and a replica by its connection to the
        // cluster.
        if self.identity.kind() == SourceKind::Path {
            store
                .cluster_node()
                .check_current(Duration::ZERO)
                .map_err(of_store)
        } else {
            store.cluster_node().check_contact().map_err(of_store)
        }
    }

    fn wait(&self, after: Version, timeout: Duration, done: &dyn Fn() -> bool) -> Result<Version> {
        self.check_location()?;
        self.store()
            .wait_until(Some(timeout), || self.store().head() > after || done())
            .map_err(of_store)?;
        let head = self.store().head();
        // Fail if the branch has been dropped or renamed.
        self.head()?;
        Ok(head)
    }

    fn interrupt(&self) {
        self.store().interrupt();
    }

    fn commits(&self, after: Version, wanted: TableFilter) -> Result<Box<dyn Commits>> {
        let reader = self
            .stream()
            .catch_up(after)
            .map_err(|error| self.of_history(error))?;
        // The caller has read its tables at `after`, so skip the search for unreadable ones there.
        Ok(Box::new(LocalCommits::new(
            self.clone(),
            reader.assume_readable(),
            wanted,
        )))
    }

    fn differing(
        &self,
        (of, from): (&Identity, Version),
        to: Version,
        max_bytes: u64,
    ) -> Result<Option<Commit>> {
        let Some(before) = self.retained_snapshot(of, from)? else {
            return Ok(None);
        };
        let after = self.snapshot(to)?;
        let pages = before.differing_pages(&after).map_err(of_store)?;
        if (pages.len() * after.page_size()) as u64 > max_bytes {
            return Ok(None);
        }
        let mut commit = difference(self, &before, &after)?;

        // If a table was replaced by one with another key, the changeset lacks its deleted rows.
        // Report such a table as left out. This schema omits the objects that cannot be parsed.
        let old = sound_schema_of(&before).map_err(|error| self.of_history(error))?;
        for pair in match_tables(&old, &*self.schema(to)?) {
            if pair.old.is_none()
                && let Some(created) = pair.new
                && old.table(&created.name).is_some()
            {
                commit.left_out.push(created.name.clone());
            }
        }

        let new = self.schema(to)?;
        // The caller has no selection of tables, so all virtual tables are wanted.
        let old = VirtualTables::of(&old, &|_, _| true);
        let new = VirtualTables::of(&new, &|_, _| true);
        new.rewrite(&old, &mut commit, || Ok([before.clone(), after.clone()]))?;
        Ok(Some(commit))
    }

    fn table_changes(
        &self,
        from: Version,
        to: Version,
        table: &str,
    ) -> Result<Option<ChangePieces>> {
        let before = match self.snapshot(from) {
            Err(Error::HistoryPruned(_)) => return Ok(None),
            before => before?,
        };
        // The table must be an ordinary one with this name on both sides of one pair.
        let pairs = match_tables(&*self.schema(from)?, &*self.schema(to)?);
        let is_table = |side: &Option<Arc<Table>>| {
            side.as_ref()
                .is_some_and(|side| is_mirrored(side) && side.name == table)
        };
        if !pairs
            .iter()
            .any(|pair| is_table(&pair.old) && is_table(&pair.new))
        {
            return Ok(None);
        }
        table_pieces(self, &before, &self.snapshot(to)?, table)
    }

    fn renamed(&self, (of, from): (&Identity, Version), to: Version) -> Result<Vec<TableChange>> {
        let Some(before) = self.retained_snapshot(of, from)? else {
            return Ok(Vec::new());
        };
        let renames =
            renamed_tables(&before, &self.snapshot(to)?).map_err(|error| self.of_history(error))?;
        let schema = self.schema(to)?;
        let mut changes = Vec::new();
        for rename in renames {
            changes.push(TableChange {
                before: Some(rename.from),
                after: schema.table(&rename.to).map(|table| source_table(table)),
            });
        }
        Ok(changes)
    }

    fn backlog(&self, after: Version, wanted: TableFilter) -> Result<Option<Box<dyn Backlog>>> {
        let backlog = self
            .stream()
            .backlog(after)
            .map_err(|error| self.of_history(error))?;
        Ok(backlog.map(|backlog| -> Box<dyn Backlog> {
            Box::new(LocalBacklog {
                source: self.clone(),
                backlog,
                wanted,
            })
        }))
    }

    fn tables(&self, at: Version) -> Result<Vec<SourceTable>> {
        let schema = self.schema(at)?;
        let tables = schema.tables.iter().filter_map(|table| {
            if is_mirrored(table) {
                Some(source_table(table))
            } else {
                // Internal tables, shadow tables, and virtual tables that cannot be read are
                // omitted.
                Some(virtual_table(&schema, table)?.source.clone())
            }
        });
        Ok(tables.collect())
    }

    fn refusal(&self, at: Version, name: &str) -> Result<Option<String>> {
        Ok(refusal(&*self.schema(at)?, name))
    }

    fn schema(&self, at: Version) -> Result<Arc<Schema>> {
        self.stream()
            .schema(at)
            .map_err(|error| self.of_history(error))
    }

    fn check_readable(&self, at: Version, wanted: TableFilter) -> Result<()> {
        // Read the schema and the interior pages of all tables and indexes. The empty list excludes
        // no table beforehand.
        let reason =
            match Readable::read(&self.snapshot(at)?, Selection::Changeset, Trees::All, &[]) {
                Ok(readable) => {
                    let mut unsound = readable.unreadable().iter();
                    unsound
                        .find(|table| {
                            is_needed(&self.schema(at).unwrap_or_default(), &table.name, &wanted)
                        })
                        .map(|table| table.reason.clone())
                }
                Err(error) => Some(error.reason()),
            };
        let Some(reason) = reason else { return Ok(()) };
        Err(Error::with_kind(
            Kind::Corrupt,
            format!(
                "{}. Repair it in SQLite, and attach again",
                self.unreadable(at, Kind::Corrupt, &reason)
            ),
        ))
    }

    fn scan(&self, at: Version, table: &str) -> Result<Arc<dyn TableScan>> {
        let snapshot = self.snapshot(at)?;
        let description = format!(
            "{} at version {at} of branch {}",
            self.identity.location, self.identity.branch
        );
        let unreadable = |error: FormatError| self.unreadable(at, error.kind(), &error);
        let missing =
            || Error::with_kind(Kind::NotFound, format!("{description}: no table {table}"));
        let database = Database::open(&snapshot)
            .map_err(unreadable)?
            .ok_or_else(missing)?;
        let schema = self.schema(at)?;
        let definition = schema.table(table).ok_or_else(missing)?;
        let open = |stored: &Table| {
            PageScan::open(snapshot.clone(), &database, stored, description.clone()).map(Arc::new)
        };
        Ok(match virtual_table(&schema, definition) {
            Some(table) => scan_of(open(&table.directory)?, table, schema, snapshot.clone()),
            None => open(definition)?,
        })
    }

    fn seek(&self, at: Version, table: &str, key: &Key) -> Result<Arc<dyn TableScan>> {
        let snapshot = self.snapshot(at)?;
        let unreadable = |error: FormatError| self.unreadable(at, error.kind(), &error);
        let missing = || self.unreadable(at, Kind::NotFound, &format!("no table {table}"));
        let schema = self.schema(at)?;
        let definition = schema.table(table).ok_or_else(missing)?;
        let assembled = virtual_table(&schema, definition);
        // `keyed` declares the key that is searched, and `stored` the columns of the row that is
        // found.
        let (keyed, stored) = match &assembled {
            Some(table) => (&table.keyed, &table.directory),
            None => (&**definition, definition),
        };
        let key = resolve(&definition.name, keyed, key)?;

        let database = Database::open(&snapshot)
            .map_err(unreadable)?
            .ok_or_else(missing)?;
        let row = database
            .seek_row(&schema, keyed, &key)
            .map_err(unreadable)?;
        let layout = layout_of(&database, stored);
        let row = row.map(|(page, index)| (page.no(), index));
        let description = format!(
            "{} at version {at} of branch {}",
            self.identity.location, self.identity.branch
        );
        let scan = Arc::new(PageScan::of_row(snapshot.clone(), layout, row, description));
        Ok(match assembled {
            Some(table) => scan_of(scan, table, schema, snapshot.clone()),
            None => scan,
        })
    }

    fn rows(&self, at: Version, table: &str, rowids: &[i64]) -> Result<Vec<Option<Row>>> {
        let snapshot = self.snapshot(at)?;
        let unreadable = |error: FormatError| self.unreadable(at, error.kind(), &error);
        let missing = || self.unreadable(at, Kind::NotFound, &format!("no table {table}"));
        let database = Database::open(&snapshot)
            .map_err(unreadable)?
            .ok_or_else(missing)?;
        let schema = self.schema(at)?;
        let definition = schema.table(table).ok_or_else(missing)?;
        if let Some(table) = virtual_table(&schema, definition) {
            let mut reader = RowReader::new(&schema, &table);
            return rowids
                .iter()
                .map(|rowid| reader.row(&database, *rowid).map_err(unreadable))
                .collect();
        }

        let layout = layout_of(&database, definition);
        let read = |rowids| self.rows_of(&database, definition, &layout, at, rowids);
        // Counting the processors reads several files, which takes longer than reading a few rows,
        // so read those right away.
        if rowids.len() <= ROWS_PER_THREAD {
            return read(rowids);
        }
        // The calling thread reads the first share itself.
        let threads = thread::available_parallelism().map_or(1, NonZero::get);
        let share = rowids.len().div_ceil(threads).max(ROWS_PER_THREAD);
        let mut shares = rowids.chunks(share);
        let first_share = shares.next().unwrap_or_default();
        thread::scope(|scope| {
            let others: Vec<_> = shares
                .map(|rowids| scope.spawn(move || read(rowids)))
                .collect();
            let mut rows = read(first_share)?;
            for other in others {
                rows.append(&mut other.join().unwrap_or_else(|panic| resume_unwind(panic))?);
            }
            Ok(rows)
        })
    }

    fn estimate_rows(&self, at: Version, table: &str) -> Result<u64> {
        if self.schema(at)?.table(table).is_none() {
            return Ok(0);
        }
        // Count the rows in a sample of the pages, and scale that to the whole table.
        let scan = self.scan(at, table)?;
        let sample = scan.sample();
        let all_parts = scan.parts() as u64;
        let sampled_parts = sample.parts().max(1) as u64;
        let mut count = 0;
        // Counting needs no columns.
        sample.reader(&[]).read_while(&mut |rows| {
            count += rows.len() as u64;
            true
        })?;
        Ok(count * all_parts / sampled_parts)
    }

    fn last_rowid(&self, time_ms: i64, table: &str) -> Result<Option<i64>> {
        let Some(at) = self.version_for_age(time_ms)? else {
            return Ok(None);
        };
        let snapshot = self.snapshot(at)?;
        let schema = self.schema(at)?;
        let unreadable = |error: FormatError| self.unreadable(at, error.kind(), &error);
        // A renamed table keeps its root page, so find it by that if it had another name then.
        let renamed = || {
            let now = self.schema(self.head().ok()?).ok()?;
            let root = now.table(table)?.root;
            schema
                .tables
                .iter()
                .find(|then| root.0 != 0 && then.root == root && now.table(&then.name).is_none())
        };
        let database = Database::open(&snapshot).map_err(unreadable)?;
        let definition = schema.table(table).or_else(renamed);
        let (Some(database), Some(definition)) = (database, definition) else {
            return Ok(None);
        };
        if definition.without_rowid {
            return Ok(None);
        }

        let root = match virtual_table(&schema, definition) {
            Some(table) => table.directory.root,
            None => definition.root,
        };
        // A virtual table whose rows cannot be read has no b-tree.
        if root.0 == 0 {
            return Ok(None);
        }
        database.last_rowid(root).map_err(unreadable)
    }

    fn resolve(&self, reference: &str) -> Result<Version> {
        let reference =
            VersionRef::parse(reference).map_err(|error| Error::input(error.to_string()))?;
        let resolve = || self.store().refs().resolve(self.branch, reference.clone());
        let mut resolved = resolve();
        if let Err(StoreError::HistoryPruned { .. } | StoreError::BeforeHistory { .. }) = resolved {
            // A replica may start after that version, so fetch the older history and try again.
            self.fetch_history()?;
            resolved = resolve();
        }
        resolved.map_err(|error| Error::with_kind(error.kind(), error))
    }

    fn time_of(&self, version: Version) -> Option<i64> {
        commit_time(&self.store(), self.branch, version).ok()?
    }

    fn find_commit(&self, version: Version, time_ms: Option<i64>) -> Result<Presence> {
        let store = self.store();
        let bookmark = Bookmark {
            store: store.id(),
            branch: self.branch,
            version,
            time_ms,
        };
        bookmark
            .find_in(&store)
            .map_err(|error| self.of_history(error))
    }

    fn timeline(&self) -> u64 {
        self.current_timeline()
    }

    /// Returns true for a local store, and in case of an error.
    fn is_cached(&self, version: Version) -> bool {
        if !self.identity.kind().is_remote() {
            return true;
        }
        let has_version = self.store().refs().has_version(self.branch, version);
        has_version.unwrap_or(true)
    }

    fn fetch_history(&self) -> Result<()> {
        // The replica of a bucket downloads what it lacks on demand, so it needs nothing here.
        if self.identity.kind() == SourceKind::Cluster {
            self.reopen(ReplicaStart::Oldest)
        } else {
            Ok(())
        }
    }

    fn pending(&self, after: Version, limit: usize) -> Result<(usize, Option<i64>)> {
        self.stream()
            .pending(after, limit)
            .map_err(|error| self.of_history(error))
    }
}

impl LocalSource {
    /// Returns the snapshot of any branch of this store, or `None` if it has been pruned.
    fn retained_snapshot(&self, of: &Identity, at: Version) -> Result<Option<Snapshot>> {
        let snapshot = self.store().snapshot(BranchId(of.branch_id), at);
        match snapshot.map_err(of_store) {
            Err(Error::HistoryPruned(_)) => Ok(None),
            snapshot => snapshot.map(Some),
        }
    }

    /// Returns the version whose rows count as older than a time, or `None` if no row does.
    fn version_for_age(&self, time_ms: i64) -> Result<Option<Version>> {
        let resolve = || {
            self.store()
                .refs()
                .resolve(self.branch, VersionRef::AtOrBefore(time_ms))
        };
        let is_cluster = self.identity.kind() == SourceKind::Cluster;
        let mut resolved = resolve();
        if is_cluster && matches!(resolved, Err(StoreError::HistoryPruned { .. })) {
            // A replica starts at the newest checkpoint, and the nodes may know earlier times.
            self.fetch_history()?;
            resolved = resolve();
        }
        match resolved {
            Ok(version) => Ok(Some(version)),
            // The branch's history begins after that time.
            Err(StoreError::BeforeHistory { .. }) => Ok(None),
            // The nodes that have joined a cluster lack the versions from before it, so the rows
            // that the replica began with may be new. They count as written when its history
            // begins.
            Err(StoreError::HistoryPruned { oldest, .. }) if is_cluster => {
                let oldest_ms = self.store().status().map_err(of_store)?.history.oldest_ms;
                let start_ms = *self.history_start_ms.get_or_init(|| oldest_ms);
                Ok((start_ms <= time_ms).then_some(oldest))
            }
            // The exact version is unknown, so use the oldest one that remains, or the one near a
            // wrong clock.
            Err(
                StoreError::HistoryPruned { oldest, .. }
                | StoreError::WrongClock { near: oldest, .. },
            ) => Ok(Some(oldest)),
            Err(error) => Err(of_store(error)),
        }
    }

    /// Looks up rows of an ordinary table by rowid. A missing row is `None`.
    fn rows_of(
        &self,
        database: &Database<'_>,
        table: &Table,
        layout: &RowLayout,
        at: Version,
        rowids: &[i64],
    ) -> Result<Vec<Option<Row>>> {
        let unreadable = |error: FormatError| self.unreadable(at, error.kind(), &error);
        let mut fields = RecordFields::default();
        let mut rows = Vec::with_capacity(rowids.len());
        for rowid in rowids {
            let Some((page, index)) = database.seek(table.root, *rowid).map_err(unreadable)? else {
                rows.push(None);
                continue;
            };
            let cell = page.cell(index).map_err(unreadable)?;
            let payload = full_payload(database, &cell).map_err(unreadable)?;
            fields
                .parse(&payload)
                .map_err(|what| self.unreadable(at, Kind::Corrupt, &what))?;
            // The layout supplies the rowid, and the defaults of columns that the record lacks.
            let value = |index| layout.value(index, *rowid, &payload, &fields).into_owned();
            rows.push(Some((0..layout.sources.len()).map(value).collect()));
        }
        Ok(rows)
    }
}
