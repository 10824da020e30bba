//! A store directory on this machine, read directly.

use std::num::NonZero;
use std::panic::resume_unwind;
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use maniac_base::{BranchId, PageSource, Version};
use maniac_diff::{Readable, Trees, match_tables};
use maniac_history::sound_schema_of;
use maniac_sqlite_format::{Database, RecordFields, RowLayout, Schema, Selection, Table, full_payload};
use maniac_store::{Moment, StoreError};

use super::commits::{LocalAhead, LocalCommits, difference};
use super::key::{Key, resolve};
use super::scan::{PageScan, layout_of};
use super::store::{LocalSource, of_store};
use super::tables::{is_mirrored, source_table};
use super::{Ahead, Commit, Commits, Identity, Row, Source, SourceTable, TableChange, TableScan, Wanted};
use crate::error::{Error, Result};

/// Rows that a sample counts at once.
const SAMPLED_AT_ONCE: usize = 2048;

/// Fewer rows are read before a thread has started.
const ROWS_PER_THREAD: usize = 256;

/// Opens a branch of the store at `location`, an encrypted one with the key in `keyfile`.
pub fn open(location: &str, branch: &str, keyfile: Option<&str>) -> Result<Arc<dyn Source>> {
    Ok(Arc::new(LocalSource::open(location, branch, keyfile)?))
}

impl Source for LocalSource {
    fn identity(&self) -> Identity {
        self.identity.clone()
    }

    fn head(&self) -> Result<Version> {
        self.check_place()?;
        Ok(self.store().branch_by_id(self.branch).map_err(of_store)?.head)
    }

    fn catch_up(&self) -> Result<()> {
        self.store().wait_for_held().map_err(of_store)?;
        self.store().read_within(Duration::ZERO).map_err(of_store)
    }

    fn check_contact(&self) -> Result<()> {
        let (store, location) = (self.store(), &self.identity.location);
        match maniac_remote::is_url(location).then(|| maniac_remote::replica_failure(&store)).flatten() {
            Some(failure) => Err(Error::source(format!("{location} is not followed for now: {failure}"))),
            None => store.check_contact().map_err(of_store),
        }
    }

    fn wait(&self, after: Version, timeout: Duration, done: &dyn Fn() -> bool) -> Result<Version> {
        self.check_place()?;
        self.store().wait_until(Some(timeout), || self.store().head() > after || done()).map_err(of_store)?;
        Ok(self.store().head())
    }

    fn interrupt(&self) {
        self.store().interrupt();
    }

    fn commits(&self, after: Version, wanted: Wanted) -> Result<Box<dyn Commits>> {
        let follower = self.stream().go_on(after).map_err(|error| self.of_history(error))?;
        Ok(Box::new(LocalCommits::new(self.clone(), follower, wanted)))
    }

    fn differing(&self, (of, from): (&Identity, Version), to: Version, most_bytes: u64) -> Result<Option<Commit>> {
        let before = match self.store().snapshot(BranchId(of.branch_id), from).map_err(of_store) {
            Err(Error::Forgotten(_)) => return Ok(None),
            before => before?,
        };
        let after = self.snapshot(to)?;
        let pages = before.differing_pages(&after).map_err(of_store)?;
        if (pages.len() * after.page_size()) as u64 > most_bytes {
            return Ok(None);
        }
        let mut commit = difference(self, &before, &after)?;
        // Of a table that has taken the place of one with another key, nothing tells which rows have gone.
        let old = sound_schema_of(&before).map_err(|error| self.of_history(error))?;
        let made = match_tables(&old, &*self.schema(to)?).into_iter().filter(|pair| pair.old.is_none());
        let remade = made.filter_map(|pair| pair.new).filter(|table| old.table(&table.name).is_some());
        commit.left_out.extend(remade.map(|table| table.name.clone()));
        Ok(Some(commit))
    }

    fn renamed(&self, (of, from): (&Identity, Version), to: Version) -> Result<Vec<TableChange>> {
        let before = match self.store().snapshot(BranchId(of.branch_id), from).map_err(of_store) {
            Err(Error::Forgotten(_)) => return Ok(Vec::new()),
            before => before?,
        };
        let old = sound_schema_of(&before).map_err(|error| self.of_history(error))?;
        let pairs = match_tables(&old, &*self.schema(to)?).into_iter().filter_map(|pair| pair.old.zip(pair.new));
        let renamed = pairs.filter(|(old, new)| old.name != new.name);
        Ok(renamed
            .map(|(old, new)| TableChange { before: Some(old.name.clone()), after: Some(source_table(&new)) })
            .collect())
    }

    fn ahead(&self, after: Version) -> Result<Option<Box<dyn Ahead>>> {
        let ahead = self.stream().ahead(after).map_err(|error| self.of_history(error))?;
        Ok(ahead.map(|ahead| -> Box<dyn Ahead> { Box::new(LocalAhead::new(self.clone(), ahead)) }))
    }

    fn tables(&self, at: Version) -> Result<Vec<SourceTable>> {
        let schema = self.schema(at)?;
        Ok(schema.tables.iter().filter(|table| is_mirrored(table)).map(|table| source_table(table)).collect())
    }

    fn schema(&self, at: Version) -> Result<Arc<Schema>> {
        self.stream().schema(at).map_err(|error| self.of_history(error))
    }

    fn check_readable(&self, at: Version, wanted: Wanted) -> Result<()> {
        let reason = match Readable::read(&self.snapshot(at)?, Selection::Changeset, Trees::All, &[]) {
            Ok(readable) => {
                let mut unsound = readable.unsound().iter();
                unsound.find(|table| wanted(&table.name)).map(|table| table.reason.clone())
            }
            Err(error) => Some(error.reason()),
        };
        let Some(reason) = reason else { return Ok(()) };
        Err(Error::source(format!("{}. Mend it in SQLite, and attach again", self.unreadable(at, &reason))))
    }

    fn scan(&self, at: Version, table: &str) -> Result<Arc<dyn TableScan>> {
        let snapshot = self.snapshot(at)?;
        let shown = format!("{} at version {at} of branch {}", self.identity.location, self.identity.branch);
        let unreadable = |error| self.unreadable(at, &error);
        let missing = || Error::source(format!("{shown}: no table {table}"));
        let database = Database::open(&snapshot).map_err(unreadable)?.ok_or_else(missing)?;
        let schema = self.schema(at)?;
        let found = schema.table(table).ok_or_else(missing)?;
        Ok(Arc::new(PageScan::open(snapshot.clone(), &database, found, shown.clone())?))
    }

    fn seek(&self, at: Version, table: &str, key: &Key) -> Result<Arc<dyn TableScan>> {
        let snapshot = self.snapshot(at)?;
        let unreadable = |error| self.unreadable(at, &error);
        let missing = || self.unreadable(at, &format!("no table {table}"));
        let schema = self.schema(at)?;
        let found = schema.table(table).ok_or_else(missing)?;
        let key = resolve(found, key)?;
        let database = Database::open(&snapshot).map_err(unreadable)?.ok_or_else(missing)?;
        let row = database.seek_row(&schema, found, &key).map_err(unreadable)?;
        let (layout, row) = (layout_of(&database, found), row.map(|(page, place)| (page.no(), place)));
        let shown = format!("{} at version {at} of branch {}", self.identity.location, self.identity.branch);
        Ok(Arc::new(PageScan::of_row(snapshot.clone(), layout, row, shown)))
    }

    fn rows(&self, at: Version, table: &str, rowids: &[i64]) -> Result<Vec<Option<Row>>> {
        let snapshot = self.snapshot(at)?;
        let unreadable = |error| self.unreadable(at, &error);
        let missing = || self.unreadable(at, &format!("no table {table}"));
        let database = Database::open(&snapshot).map_err(unreadable)?.ok_or_else(missing)?;
        let schema = self.schema(at)?;
        let found = schema.table(table).ok_or_else(missing)?;
        let layout = layout_of(&database, found);
        let read = |rowids| self.rows_of(&database, found, &layout, at, rowids);
        // To ask for the number of processors reads several files, which takes longer than a few rows do.
        if rowids.len() <= ROWS_PER_THREAD {
            return read(rowids);
        }
        let threads = thread::available_parallelism().map_or(1, NonZero::get);
        let share = rowids.len().div_ceil(threads).max(ROWS_PER_THREAD);
        let mut shares = rowids.chunks(share);
        let own = shares.next().unwrap_or_default();
        thread::scope(|scope| {
            let others: Vec<_> = shares.map(|rowids| scope.spawn(move || read(rowids))).collect();
            let mut rows = read(own)?;
            for other in others {
                rows.append(&mut other.join().unwrap_or_else(|panic| resume_unwind(panic))?);
            }
            Ok(rows)
        })
    }

    fn rows_about(&self, at: Version, table: &str) -> Result<u64> {
        if self.schema(at)?.table(table).is_none() {
            return Ok(0);
        }
        let scan = self.scan(at, table)?;
        let sample = scan.sample();
        let parts = (scan.parts() as u64, sample.parts().max(1) as u64);
        let mut reader = sample.reader(&[]);
        let mut rows = 0;
        loop {
            let read = reader.read(SAMPLED_AT_ONCE, &mut |_, _| Ok(()))?;
            if read == 0 {
                return Ok(rows * parts.0 / parts.1);
            }
            rows += read as u64;
        }
    }

    fn last_rowid(&self, time_ms: i64, table: &str) -> Result<Option<i64>> {
        let at = match self.store().resolve(self.branch, Moment::Time(time_ms)) {
            Err(StoreError::BeforeHistory { .. }) => return Ok(None),
            Err(StoreError::Forgotten { oldest, .. } | StoreError::WrongClock { near: oldest, .. }) => oldest,
            at => at.map_err(of_store)?,
        };
        let (snapshot, schema) = (self.snapshot(at)?, self.schema(at)?);
        let unreadable = |error| self.unreadable(at, &error);
        // One that is renamed keeps its root page.
        let renamed = || {
            let now = self.schema(self.head().ok()?).ok()?;
            let root = now.table(table)?.root;
            schema.tables.iter().find(|then| then.root == root && now.table(&then.name).is_none())
        };
        match (Database::open(&snapshot).map_err(unreadable)?, schema.table(table).or_else(renamed)) {
            (Some(database), Some(table)) if !table.without_rowid => {
                database.last_rowid(table.root).map_err(unreadable)
            }
            _ => Ok(None),
        }
    }

    fn resolve(&self, moment: &str) -> Result<Version> {
        let moment = Moment::parse(moment).map_err(|error| Error::input(error.to_string()))?;
        self.store().resolve(self.branch, moment).map_err(|error| Error::input(error.to_string()))
    }

    fn diverged_at(&self, version: Version, time_ms: i64) -> Option<Version> {
        let then = self
            .store()
            .resolve(self.branch, Moment::Time(time_ms))
            .ok()
            .filter(|_| self.time_of(version) != Some(time_ms));
        then.filter(|then| self.time_of(*then).is_some_and(|time| time < time_ms))
    }

    fn pending(&self, after: Version, limit: usize) -> Result<(usize, Option<i64>)> {
        self.stream().pending(after, limit).map_err(|error| self.of_history(error))
    }
}

impl LocalSource {
    fn rows_of(
        &self,
        database: &Database<'_>,
        table: &Table,
        layout: &RowLayout,
        at: Version,
        rowids: &[i64],
    ) -> Result<Vec<Option<Row>>> {
        let unreadable = |error| self.unreadable(at, &error);
        let mut fields = RecordFields::default();
        let mut rows = Vec::with_capacity(rowids.len());
        for rowid in rowids {
            let Some((page, place)) = database.seek(table.root, *rowid).map_err(unreadable)? else {
                rows.push(None);
                continue;
            };
            let cell = page.cell(place).map_err(unreadable)?;
            let payload = full_payload(database, &cell).map_err(unreadable)?;
            fields.parse(&payload).map_err(|what| self.unreadable(at, &what))?;
            let value = |place| layout.value(place, *rowid, &payload, &fields).into_owned();
            rows.push(Some((0..layout.sources.len()).map(value).collect()));
        }
        Ok(rows)
    }
}
