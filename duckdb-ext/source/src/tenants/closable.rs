//! A source that holds no descriptor, thread or index while it is closed, and reopens on demand.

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
use maniac_store::HeadFingerprint;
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
}

struct Fingerprint {
    store: HeadFingerprint,
    file: Option<FileFingerprint>,
}

enum State {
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
    state: Mutex<State>,
}

impl ClosableSource {
    pub(crate) fn open(opener: Opener, branch: &str) -> Result<ClosableSource> {
        (opener.before_open)();
        let location = &opener.location;
        let keyfile = opener.keyfile.as_deref();
        let capture = opener
            .file
            .as_ref()
            .map(|file| follow(file, location, keyfile))
            .transpose()?;
        let mut source = LocalSource::open(location, branch, keyfile)?;
        source.capture = capture;
        let identity = source.identity();
        let state = Mutex::new(State::Open {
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
            State::Open { last_use, .. } => Some(*last_use),
            State::Closed(_) => None,
        }
    }

    /// Closes the source unless it is in use, and returns true if it did. A file that is being
    /// written or cannot be followed is closed only if `is_forced`, and then counts as changed.
    pub(crate) fn close(&self, is_forced: bool) -> bool {
        let Some(_transition) = self.transition.try_lock() else {
            return false;
        };
        // The state and this function each have a reference.
        let is_unused = |source: &Arc<LocalSource>| Arc::strong_count(source) == 2;
        let Some(source) = self.if_open().filter(is_unused) else {
            return false;
        };
        let fingerprint = self.take_fingerprint(&source);
        let closed = describe(&source, fingerprint)
            .ok()
            .filter(|closed| is_forced || closed.fingerprint.is_some());
        let mut state = self.state.lock();
        match (closed, &mut *state) {
            (Some(closed), _) if is_unused(&source) => *state = State::Closed(closed),
            (_, State::Open { last_use, .. }) => *last_use = Instant::now(),
            (_, State::Closed(_)) => {}
        }
        matches!(*state, State::Closed(_))
    }

    /// The steps are ordered so that a commit is either in the store or changes the fingerprint.
    fn take_fingerprint(&self, source: &LocalSource) -> Option<Fingerprint> {
        let file = match &self.opener.file {
            Some(file) => Some(FileFingerprint::take(Path::new(file))?),
            None => None,
        };
        source
            .capture
            .as_ref()
            .map_or(Ok(()), |_| source.catch_up(CLOSE_TIMEOUT))
            .ok()?;
        let store = HeadFingerprint::read(&Os, Path::new(&self.opener.location))?;
        source.head().ok().map(|_| Fingerprint { store, file })
    }

    /// Finds out whether a closed source has changed. It costs a few system calls.
    pub(crate) fn check_fingerprint(&self) {
        let Some(Some(known)) = self.if_closed(|closed| closed.fingerprint.clone()) else {
            return;
        };
        let store = HeadFingerprint::read(&Os, Path::new(&self.opener.location));
        if (store != Some(known.store)
            || known.file.as_ref().is_some_and(|file| !file.is_current()))
            && let State::Closed(closed) = &mut *self.state.lock()
        {
            closed
                .fingerprint
                .take_if(|fingerprint| Arc::ptr_eq(fingerprint, &known));
        }
    }

    fn if_open(&self) -> Option<Arc<LocalSource>> {
        match &*self.state.lock() {
            State::Open { source, .. } => Some(source.clone()),
            State::Closed(_) => None,
        }
    }

    fn if_closed<T>(&self, read: impl FnOnce(&Closed) -> T) -> Option<T> {
        match &*self.state.lock() {
            State::Open { .. } => None,
            State::Closed(closed) => Some(read(closed)),
        }
    }

    /// Returns the heads of a closed source in which the last check has found no change.
    fn closed_heads(&self) -> Option<Heads> {
        self.if_closed(|closed| closed.fingerprint.as_ref().map(|_| closed.heads))?
    }

    /// Returns the open source, and records its use.
    fn source(&self) -> Result<Arc<LocalSource>> {
        let source = self.peek()?;
        if let State::Open { last_use, .. } = &mut *self.state.lock() {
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
        let bookmark = match &*self.state.lock() {
            State::Open { source, .. } => return Ok(source.clone()),
            State::Closed(closed) => closed.bookmark,
        };
        let source = Arc::new(self.reopen(bookmark)?);
        *self.state.lock() = State::Open {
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
        let main = LocalSource::open(location, "main", keyfile.as_deref())?;
        let store = main.store();
        let is_moved = main.identity.directory != self.identity.directory;
        match bookmark
            .find_in(&store)
            .map_err(|error| main.of_history(error))?
        {
            Presence::Present => {}
            Presence::Unknown if !is_moved => {}
            _ => return Err(replaced(location)),
        }
        let mut source = main.with_branch(bookmark.branch, self.identity.clone());
        // The capture is not awaited, so that a locked file does not occupy the caller's thread.
        source.capture = file
            .as_ref()
            .map(|file| start_following(&store, file))
            .transpose()?;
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
            State::Open { source, .. } => source.known_heads(),
            State::Closed(closed) => closed.fingerprint.as_ref().map(|_| closed.heads),
        }
    }

    fn catch_up(&self, timeout: Duration) -> Result<()> {
        // This notices a store that has been moved or has changed.
        self.head()?;
        if self.closed_heads().is_some() {
            Ok(())
        } else {
            self.source()?.catch_up(timeout)
        }
    }

    fn check_contact(&self) -> Result<()> {
        self.if_open()
            .map_or(Ok(()), |source| source.check_contact())
    }

    fn wait(&self, after: Version, timeout: Duration, done: &dyn Fn() -> bool) -> Result<Version> {
        self.close_if_moved(
            self.source()
                .and_then(|source| source.wait(after, timeout, done)),
        )
    }

    fn interrupt(&self) {
        if let State::Open { source, .. } = &*self.state.lock() {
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
        let known = self.if_closed(|closed| {
            (closed.heads.branch == version).then_some(closed.bookmark.time_ms)
        });
        known
            .flatten()
            .unwrap_or_else(|| self.source().ok()?.time_of(version))
    }

    fn find_commit(&self, version: Version, time_ms: Option<i64>) -> Result<Presence> {
        self.source()?.find_commit(version, time_ms)
    }

    fn pending(&self, after: Version, limit: usize) -> Result<(usize, Option<i64>)> {
        match self.closed_heads() {
            Some(heads) if heads.branch <= after => Ok((0, None)),
            _ => self.peek()?.pending(after, limit),
        }
    }
}
