//! A source that holds no descriptor, thread or index while it is closed, and reopens on demand.
//!
//! The tenants of `maniac_attach_all` use it, since they may be thousands.

use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use maniac_base::{Presence, Version};
use maniac_disk::os::Os;
use maniac_follow::FileFingerprint;
use maniac_history::Bookmark;
use maniac_model::error::Result;
use maniac_model::source::{
    Backlog, ChangePieces, Commit, Commits, Heads, Identity, Key, Row, Source, SourceTable,
    TableChange, TableFilter, TableScan,
};
use maniac_sqlite_format::Schema;
use maniac_store::{HeadFingerprint, Store};
use parking_lot::Mutex;

use crate::follow::{follow, start_following};
use crate::store::{LocalSource, replaced};

/// The time without progress for which closing waits for the capture of a plain file.
const CLOSE_TIMEOUT: Duration = Duration::from_millis(200);

/// The arguments with which a source is opened.
pub(crate) struct Opener {
    pub location: String,
    pub keyfile: Option<String>,
    /// The plain file that the store follows.
    pub file: Option<String>,
    pub before_open: Box<dyn Fn() + Send + Sync>,
}

/// The state of a source at the time when it was closed.
struct Closed {
    heads: Heads,
    bookmark: Bookmark,
    /// `None` once the store or the file may have changed.
    fingerprint: Option<Arc<Fingerprint>>,
    /// The store follows a file that this source does not capture, so it may lack commits although
    /// it is unchanged.
    needs_proof: bool,
}

impl Closed {
    /// Returns the heads, unless the store or the file may have changed since it was closed.
    fn current_heads(&self) -> Option<Heads> {
        self.fingerprint.is_some().then_some(self.heads)
    }
}

/// Values that change with each commit, and can be read without opening the store.
struct Fingerprint {
    store: HeadFingerprint,
    file: Option<FileFingerprint>,
}

enum SourceState {
    Open {
        source: Arc<LocalSource>,
        last_use: Instant,
    },
    Closed(Closed),
}

/// A branch of a local store. The lock order is `transition`, then `state`.
pub(crate) struct ClosableSource {
    opener: Opener,
    identity: Identity,
    /// Held while the source is being opened or closed.
    transition: Mutex<()>,
    state: Mutex<SourceState>,
}

impl ClosableSource {
    pub(crate) fn open(opener: Opener, branch: &str) -> Result<ClosableSource> {
        // This closes other sources if too many are open.
        (opener.before_open)();
        let location = &opener.location;
        let keyfile = opener.keyfile.as_deref();
        let capture = match &opener.file {
            Some(file) => follow(file, location, keyfile)?,
            None => None,
        };
        let mut source = LocalSource::open(location, branch, keyfile)?;
        source.capture = capture;
        let identity = source.identity();
        let state = Mutex::new(SourceState::Open {
            source: Arc::new(source),
            last_use: Instant::now(),
        });
        Ok(ClosableSource {
            opener,
            identity,
            transition: Mutex::default(),
            state,
        })
    }

    /// Returns the time of the last read, or `None` if the source is closed.
    pub(crate) fn last_use(&self) -> Option<Instant> {
        match &*self.state.lock() {
            SourceState::Open { last_use, .. } => Some(*last_use),
            SourceState::Closed(_) => None,
        }
    }

    /// Closes the source unless it is in use, and returns true if it did. A file that is being
    /// written or cannot be followed is closed only if `is_forced`, and then counts as changed.
    pub(crate) fn close(&self, is_forced: bool) -> bool {
        // Another thread is opening or closing the source.
        let Some(_transition) = self.transition.try_lock() else {
            return false;
        };
        // The state and this function each have a reference, so any further one is a user's.
        let is_unused = |source: &Arc<LocalSource>| Arc::strong_count(source) == 2;
        let Some(source) = self.if_open().filter(is_unused) else {
            return false;
        };
        let fingerprint = self.take_fingerprint(&source);
        let closed = match describe(&source, fingerprint) {
            Ok(closed) if is_forced || closed.fingerprint.is_some() => Some(closed),
            _ => None,
        };

        // A user may have come in the meantime, so check again under the lock. A source that stays
        // open counts as used, which delays the next attempt.
        let mut state = self.state.lock();
        match (closed, &mut *state) {
            (Some(closed), _) if is_unused(&source) => *state = SourceState::Closed(closed),
            (_, SourceState::Open { last_use, .. }) => *last_use = Instant::now(),
            (_, SourceState::Closed(_)) => {}
        }
        matches!(*state, SourceState::Closed(_))
    }

    /// Returns `None` if the source may be changing. The steps are ordered so that a commit is
    /// either in the store or changes the fingerprint.
    fn take_fingerprint(&self, source: &LocalSource) -> Option<Fingerprint> {
        let file = match &self.opener.file {
            Some(file) => Some(FileFingerprint::take(Path::new(file))?),
            None => None,
        };
        if source.capture.is_some() {
            source.catch_up(CLOSE_TIMEOUT).ok()?;
        }
        let store = HeadFingerprint::read(&Os, Path::new(&self.opener.location))?;
        // A store that has been moved, or has lost its branch, gets no fingerprint.
        source.head().ok()?;
        Some(Fingerprint { store, file })
    }

    /// Finds out whether a closed source has changed. It costs a few system calls.
    pub(crate) fn check_fingerprint(&self) {
        // There is nothing to check if the source is open, or is already known to have changed.
        let Some(Some(recorded)) = self.if_closed(|closed| closed.fingerprint.clone()) else {
            return;
        };
        let store = HeadFingerprint::read(&Os, Path::new(&self.opener.location));
        let has_changed = store != Some(recorded.store)
            || recorded
                .file
                .as_ref()
                .is_some_and(|file| !file.is_current());
        if has_changed && let SourceState::Closed(closed) = &mut *self.state.lock() {
            // The source may have been opened and closed again, with a newer fingerprint.
            closed
                .fingerprint
                .take_if(|fingerprint| Arc::ptr_eq(fingerprint, &recorded));
        }
    }

    fn if_open(&self) -> Option<Arc<LocalSource>> {
        match &*self.state.lock() {
            SourceState::Open { source, .. } => Some(source.clone()),
            SourceState::Closed(_) => None,
        }
    }

    fn if_closed<T>(&self, read: impl FnOnce(&Closed) -> T) -> Option<T> {
        match &*self.state.lock() {
            SourceState::Open { .. } => None,
            SourceState::Closed(closed) => Some(read(closed)),
        }
    }

    /// Returns the heads of a closed source in which the last check has found no change.
    fn closed_heads(&self) -> Option<Heads> {
        self.if_closed(Closed::current_heads)?
    }

    /// Returns the open source, and records its use.
    fn source(&self) -> Result<Arc<LocalSource>> {
        let source = self.peek()?;
        if let SourceState::Open { last_use, .. } = &mut *self.state.lock() {
            *last_use = Instant::now();
        }
        Ok(source)
    }

    /// Returns the open source without keeping it open for longer, for callers that only monitor
    /// it.
    fn peek(&self) -> Result<Arc<LocalSource>> {
        if let Some(source) = self.if_open() {
            return Ok(source);
        }
        let _transition = self.transition.lock();
        // Another thread may have opened the source while this one waited for the lock.
        let bookmark = match &*self.state.lock() {
            SourceState::Open { source, .. } => return Ok(source.clone()),
            SourceState::Closed(closed) => closed.bookmark,
        };
        let source = Arc::new(self.reopen(bookmark)?);
        *self.state.lock() = SourceState::Open {
            source: source.clone(),
            last_use: Instant::now(),
        };
        Ok(source)
    }

    /// Fails unless the store still has the commit that was the head when it was closed.
    fn reopen(&self, bookmark: Bookmark) -> Result<LocalSource> {
        let Opener {
            location,
            keyfile,
            file,
            before_open,
        } = &self.opener;
        before_open();
        // The branch may have been renamed, so open `main`, and switch to the branch by its id
        // below.
        let main = LocalSource::open(location, "main", keyfile.as_deref())?;
        let store = main.store();
        let is_moved = main.identity.directory != self.identity.directory;
        match bookmark
            .find_in(&store)
            .map_err(|error| main.of_history(error))?
        {
            Presence::Present => {}
            // The commit has been pruned. Trust the store only if it is still the same directory.
            Presence::Unknown if !is_moved => {}
            _ => return Err(replaced(location)),
        }
        let mut source = main.with_branch(bookmark.branch, self.identity.clone());
        // The capture is not awaited, so that a locked file does not occupy the caller's thread.
        source.capture = match file {
            Some(file) => start_following(&store, file)?,
            None => None,
        };
        Ok(source)
    }

    /// Closes a source whose directory has been moved or replaced, so that it is opened again.
    fn close_if_moved<T>(&self, outcome: Result<T>) -> Result<T> {
        if outcome.is_err() && self.if_open().is_some_and(|source| !source.is_in_place()) {
            self.close(true);
        }
        outcome
    }
}

/// Records what a source must remember while it is closed.
fn describe(source: &LocalSource, fingerprint: Option<Fingerprint>) -> Result<Closed> {
    let store = source.store();
    let newest = store.head();
    let bookmark =
        Bookmark::at_head(&store, source.branch).map_err(|error| source.of_history(error))?;
    Ok(Closed {
        heads: Heads {
            branch: bookmark.version,
            store: newest.max(bookmark.version),
        },
        bookmark,
        fingerprint: fingerprint.map(Arc::new),
        needs_proof: source.capture.is_none() && Store::follows_file(store.path()),
    })
}

impl Source for ClosableSource {
    fn identity(&self) -> Identity {
        self.identity.clone()
    }

    fn head(&self) -> Result<Version> {
        self.check_fingerprint();
        match self.closed_heads() {
            Some(heads) => Ok(heads.branch),
            None => self.close_if_moved(self.peek().and_then(|source| source.head())),
        }
    }

    fn known_heads(&self) -> Option<Heads> {
        match &*self.state.lock() {
            SourceState::Open { source, .. } => source.known_heads(),
            SourceState::Closed(closed) => closed.current_heads(),
        }
    }

    fn catch_up(&self, timeout: Duration) -> Result<()> {
        // This notices a store that has been moved or has changed.
        self.head()?;
        // A closed source whose fingerprint is unchanged has all commits.
        let has_all_commits = |closed: &Closed| closed.fingerprint.is_some() && !closed.needs_proof;
        if self.if_closed(has_all_commits) == Some(true) {
            Ok(())
        } else {
            self.source()?.catch_up(timeout)
        }
    }

    fn check_contact(&self) -> Result<()> {
        match self.if_open() {
            Some(source) => source.check_contact(),
            None => Ok(()),
        }
    }

    fn wait(&self, after: Version, timeout: Duration, done: &dyn Fn() -> bool) -> Result<Version> {
        self.close_if_moved(
            self.source()
                .and_then(|source| source.wait(after, timeout, done)),
        )
    }

    fn interrupt(&self) {
        if let SourceState::Open { source, .. } = &*self.state.lock() {
            source.interrupt();
        }
    }

    fn commits(&self, after: Version, wanted: TableFilter) -> Result<Box<dyn Commits>> {
        self.source()?.commits(after, wanted)
    }

    fn differing(
        &self,
        from: (&Identity, Version),
        to: Version,
        max_bytes: u64,
    ) -> Result<Option<Commit>> {
        self.source()?.differing(from, to, max_bytes)
    }

    fn table_changes(
        &self,
        from: Version,
        to: Version,
        table: &str,
    ) -> Result<Option<ChangePieces>> {
        self.source()?.table_changes(from, to, table)
    }

    fn renamed(&self, from: (&Identity, Version), to: Version) -> Result<Vec<TableChange>> {
        self.source()?.renamed(from, to)
    }

    fn backlog(&self, after: Version, wanted: TableFilter) -> Result<Option<Box<dyn Backlog>>> {
        self.source()?.backlog(after, wanted)
    }

    fn tables(&self, at: Version) -> Result<Vec<SourceTable>> {
        self.source()?.tables(at)
    }

    fn refusal(&self, at: Version, name: &str) -> Result<Option<String>> {
        self.source()?.refusal(at, name)
    }

    fn schema(&self, at: Version) -> Result<Arc<Schema>> {
        self.source()?.schema(at)
    }

    fn check_readable(&self, at: Version, wanted: TableFilter) -> Result<()> {
        self.source()?.check_readable(at, wanted)
    }

    fn scan(&self, at: Version, table: &str) -> Result<Arc<dyn TableScan>> {
        self.source()?.scan(at, table)
    }

    fn seek(&self, at: Version, table: &str, key: &Key) -> Result<Arc<dyn TableScan>> {
        self.source()?.seek(at, table, key)
    }

    fn rows(&self, at: Version, table: &str, rowids: &[i64]) -> Result<Vec<Option<Row>>> {
        self.source()?.rows(at, table, rowids)
    }

    fn estimate_rows(&self, at: Version, table: &str) -> Result<u64> {
        self.source()?.estimate_rows(at, table)
    }

    fn last_rowid(&self, time_ms: i64, table: &str) -> Result<Option<i64>> {
        self.source()?.last_rowid(time_ms, table)
    }

    fn resolve(&self, reference: &str) -> Result<Version> {
        self.source()?.resolve(reference)
    }

    fn time_of(&self, version: Version) -> Option<i64> {
        // A closed source remembers the time of its head, and need not be opened for it.
        if let SourceState::Closed(closed) = &*self.state.lock()
            && closed.heads.branch == version
        {
            return closed.bookmark.time_ms;
        }
        self.source().ok()?.time_of(version)
    }

    fn find_commit(&self, version: Version, time_ms: Option<i64>) -> Result<Presence> {
        self.source()?.find_commit(version, time_ms)
    }

    fn pending(&self, after: Version, limit: usize) -> Result<(usize, Option<i64>)> {
        match self.closed_heads() {
            // A closed source without a newer commit answers without being opened.
            Some(heads) if heads.branch <= after => Ok((0, None)),
            _ => self.peek()?.pending(after, limit),
        }
    }
}
