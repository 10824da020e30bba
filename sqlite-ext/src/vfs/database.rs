//! Presents a connection to a store as an SQLite database file.
//!
//! The file may be a replica: a local, read-only copy of the store at a bucket's or a cluster's
//! URL. `Store::is_replica`, however, is true for the stores of a cluster.

use std::sync::Arc;
use std::time::{Duration, Instant};

use maniac_base::{BranchId, Kind, Presence, SourceKind, Version, duration};
use maniac_connection::{ConnectionId, Level, LockPurpose, Process, ReadLevel, Target};
use maniac_disk::os::ProcessLocal;
use maniac_history::{Bookmark, Stream, named_head};
use maniac_remote::Freshness;
use maniac_sqlite_host::private_connection::encode_uri_part;
use maniac_store::{Durability, OpenOptions, QueueTicket, Snapshot, Store, VersionRef};
use rusqlite::ffi;

use super::busy_handler::BusyCommitter;
use super::uri::Request;
use crate::errors::{VfsError, VfsResult, print, warn};

/// The state that all databases of this process share.
pub(crate) static PROCESS: ProcessLocal<Arc<Process>> = ProcessLocal::new(|| Process::new(warn));

/// The result of the check that a store is still at its path is reused for this long, so that tiny
/// transactions do not pay its system calls.
const LOCATION_CHECK_INTERVAL: Duration = Duration::from_millis(1);

/// Parses the value of `maniac_read`. A bare number is in milliseconds, as in the pragma's result.
pub(super) fn parse_read_level(value: &str) -> VfsResult<ReadLevel> {
    let age = match value.parse() {
        Ok(millis) => Some(Duration::from_millis(millis)),
        Err(_) => duration::parse(value),
    };
    match (value.to_ascii_lowercase().as_str(), age) {
        ("local", _) => Ok(ReadLevel::Local),
        ("bounded", _) => Ok(ReadLevel::Bounded),
        ("linearizable", _) => Ok(ReadLevel::Within(Duration::ZERO)),
        (_, Some(age)) => Ok(ReadLevel::Within(age)),
        _ => Err(VfsError::input(format!(
            "maniac_read is 'local', 'bounded', 'linearizable' or a duration such as '500 ms', not '{value}'"
        ))),
    }
}

pub(super) fn format_read_level(level: ReadLevel) -> String {
    match level {
        ReadLevel::Local => "local".into(),
        ReadLevel::Bounded => "bounded".into(),
        ReadLevel::Within(Duration::ZERO) => "linearizable".into(),
        ReadLevel::Within(age) => age.as_millis().to_string(),
    }
}

/// Returns the bound that a read level means for the replica of a URL.
fn replica_staleness(level: ReadLevel) -> Option<Duration> {
    match level {
        ReadLevel::Local => None,
        ReadLevel::Bounded => Freshness::default().max_staleness,
        ReadLevel::Within(age) => Some(age),
    }
}

/// Returns the branch and the version that a request names.
fn resolve_target(store: &Arc<Store>, request: &Request) -> VfsResult<Target> {
    // A tag without a branch implies the branch that it is on.
    let tagged = match (&request.branch, &request.at) {
        (None, Some(VersionRef::Tag(name))) => store
            .refs()
            .tags()?
            .into_iter()
            .find(|tag| tag.name == *name),
        _ => None,
    };
    let branch = match tagged {
        Some(tag) => tag.branch,
        None => {
            let name = request.branch.as_deref().unwrap_or("main");
            store.refs().branch(name)?.id
        }
    };
    let at = match &request.at {
        Some(at) => Some(store.refs().resolve(branch, at.clone())?),
        // Without locks, SQLite cannot notice later commits, so stay at the current head.
        None if request.has_no_locks => Some(store.branch_head(branch)?),
        None => None,
    };
    Ok(Target {
        branch,
        at,
        read_only: request.read_only,
    })
}

/// Like `resolve_target`, but a node first catches up if later commits could change the result.
fn resolve_current_target(
    store: &Arc<Store>,
    request: &Request,
    level: ReadLevel,
) -> VfsResult<Target> {
    let target = resolve_target(store, request);
    if !store.is_replica() {
        return target;
    }
    // A missing name may yet arrive, and so may commits before a recent time. Without locks, the
    // target is the current head, which later commits move.
    let is_final = match (&target, &request.at) {
        (Err(error), _) => error.kind != Kind::NotFound,
        (Ok(_), Some(VersionRef::Time(time_ms) | VersionRef::AtOrBefore(time_ms))) => {
            *time_ms < store.last_time_ms()
        }
        (Ok(_), Some(_)) => true,
        (Ok(_), None) => !request.has_no_locks,
    };
    if is_final {
        return target;
    }
    level.catch_up(store)?;
    resolve_target(store, request)
}

/// Uploads pending commits. SQLite ignores errors at close, so a failure is printed and logged.
pub(crate) fn finish_uploads(store: &Arc<Store>) {
    if let Err(error) = maniac_remote::finish(store) {
        let message = format!(
            "the upload of {} is incomplete: {error}",
            store.path().display()
        );
        print(&format!("maniac: {message}"));
        tracing::warn!(%error, "the final upload failed");
        warn(&message);
    }
}

/// The VFS's response to a pragma.
pub(crate) enum Pragma {
    /// SQLite executes it.
    Unhandled,
    /// SQLite executes it with an empty value, which has no effect.
    Ignored,
    /// It returns one row with this text.
    Row(String),
}

/// A connection's state for the replica of a bucket or a cluster.
struct Replica {
    /// Reopens the replica after the bucket is uploaded again.
    request: Request,
    freshness: Freshness,
}

impl Replica {
    /// Fails if the replica is more stale than the connection accepts.
    fn check(&mut self, store: &Arc<Store>) -> VfsResult<()> {
        if self.request.url().map(SourceKind::of) == Some(SourceKind::Cluster) {
            if let Some(age) = self.freshness.max_staleness
                && store.is_in_place()
            {
                store.replication_target().read_within(age)?;
            }
            return Ok(());
        }
        self.freshness
            .wait(store, &self.request.path.to_string_lossy())
            .map_err(|error| {
                let remedy = "SQLite reads the cached version if the URI has maniac_read=local";
                VfsError::new(error.kind(), format!("{error}. {remedy}"))
            })
    }
}

/// A branch of a store, as one SQLite connection has it open.
pub(crate) struct Database {
    pub connection: maniac_connection::Database,
    /// The stream that was used last. Its cached schemas serve a consumer that polls.
    stream: Option<Stream>,
    replica: Option<Replica>,
    /// The name by which the branch was opened, unless the connection is at a fixed version.
    branch_name: Option<String>,
    /// When the store's upload settings were last checked.
    last_upload_poll: Instant,
    /// When the store was last seen at its path.
    last_location_check: Instant,
    /// True if the connection sees no later commits, as with `at=`.
    pub is_at_fixed_version: bool,
}

impl Database {
    /// Opens the requested store, or the replica of a URL, and resumes its replication.
    pub(crate) fn open_store(request: &Request) -> VfsResult<Arc<Store>> {
        let store = match request.url() {
            Some(url) if !request.read_only => {
                let message = match SourceKind::of(url) {
                    SourceKind::Cluster => {
                        "a cluster's URL can only be read: open it with mode=ro, or write to the store of a node"
                    }
                    _ => {
                        "a bucket can only be read: open it with mode=ro, or restore it with maniac_restore"
                    }
                };
                return Err(VfsError::input(message).on_opening());
            }
            Some(url) => {
                let url = match &request.cache_dir {
                    Some(path) => {
                        let separator = if url.contains('?') { '&' } else { '?' };
                        format!("{url}{separator}cache_dir={}", encode_uri_part(path))
                    }
                    None => url.to_owned(),
                };
                match maniac_cluster::ClusterUrl::parse(&url)? {
                    Some(cluster) => {
                        return Ok(maniac_cluster::open_read_replica(
                            &cluster,
                            &request.key,
                            maniac_cluster::ReplicaStart::Oldest,
                        )?);
                    }
                    None => maniac_remote::replica(&url, &request.key)?,
                }
            }
            None => {
                // With `stays_idle`, a closed store keeps its files briefly, so that reopening is
                // cheap.
                let options = OpenOptions {
                    create: request.create,
                    is_joining: request.is_joining,
                    compression: request.compression,
                    stays_idle: true,
                    ..maniac_remote::open_options()
                };
                Store::open_with(&request.path, options, &request.key)?
            }
        };

        // A build without the cluster feature refuses a node's store.
        maniac_cluster::check_supported(&store)?;
        // Send commits through the cluster whenever the store is a node.
        maniac_cluster::attach(&store);
        // Let readers reach the retained versions that only the bucket has.
        maniac_remote::use_archive(&store);
        if let Err(error) = maniac_remote::resume(&store) {
            tracing::error!(%error, "cannot start the uploader");
            warn(&format!(
                "cannot upload {}: {error}",
                store.path().display()
            ));
        }
        Ok(store)
    }

    /// Opens the requested branch and version of a store.
    pub(crate) fn open(store: Arc<Store>, request: &Request) -> VfsResult<Database> {
        let mut level = match &request.maniac_read {
            Some(value) => parse_read_level(value).map_err(VfsError::on_opening)?,
            // By default, a node must be current, which it confirms in the background.
            None => ReadLevel::Bounded,
        };
        let mut replica = request.url().map(|_| Replica {
            request: request.clone(),
            freshness: Freshness::new(replica_staleness(level)),
        });
        if replica.is_some() {
            // The replica enforces the bound, so the connection reads whatever its store has.
            level = ReadLevel::Local;
        }

        // Only a version number means the same in a stale replica. Anything else needs a fresh one.
        if let Some(replica) = &mut replica
            && !matches!(request.at, Some(VersionRef::Version(_)))
        {
            replica.check(&store)?;
        }
        if request.at.is_some() || request.has_no_locks {
            // The version is fixed now, so it must include the commits that were already
            // acknowledged.
            store.cluster_node().wait_for_pending()?;
        }

        let target = resolve_current_target(&store, request, level)?;
        let at = target.at;
        let mut connection =
            maniac_connection::Database::open(&PROCESS, Arc::new(BusyCommitter), store, target);
        connection.set_read_level(level);
        Ok(Database {
            connection,
            stream: None,
            replica,
            branch_name: at
                .is_none()
                .then(|| request.branch.as_deref().unwrap_or("main").to_owned()),
            last_upload_poll: Instant::now(),
            last_location_check: Instant::now(),
            is_at_fixed_version: at.is_some(),
        })
    }

    /// Between transactions, switches to the store that replaced an empty one when it joined a
    /// cluster.
    pub(crate) fn switch_to_replacement(&mut self) -> VfsResult<()> {
        if self.connection.level() == Level::Unlocked
            && !self.is_at_fixed_version
            && let Some(store) = self.store().replacement()?
        {
            maniac_cluster::attach(&store);
            let target = Target {
                branch: BranchId::MAIN,
                at: None,
                read_only: self.connection.is_read_only(),
            };
            let level = self.connection.read_level();
            self.connection =
                maniac_connection::Database::open(&PROCESS, Arc::new(BusyCommitter), store, target);
            self.connection.set_read_level(level);
        }
        Ok(())
    }

    /// Starts the uploader if another process has enabled uploads. Checks at most once a second.
    pub(crate) fn poll_upload_settings(&mut self) {
        if self.last_upload_poll.elapsed() >= Duration::from_secs(1) {
            self.last_upload_poll = Instant::now();
            // `maniac_wait_remote` reports the failure to the user.
            if let Err(error) = maniac_remote::resume(self.store()) {
                tracing::debug!(%error, "cannot start the uploader");
            }
        }
    }

    /// Closes the database. The last connection of this process also finishes pending uploads.
    pub(crate) fn close(self) {
        let store = self.connection.store().clone();
        drop(self.connection);
        // This process may exit next, and may have the only copy of commits that were acknowledged
        // early. So wait for their quorum.
        if let Err(error) = store.cluster_node().wait_for_pending() {
            tracing::warn!(%error, "closing with commits that have not reached a quorum");
        }
        // A short-lived process would otherwise never complete a checkpoint.
        store.checkpointer().run_before_close();
        if !PROCESS.has_open(&store) {
            finish_uploads(&store);
        }
    }

    pub(crate) fn store(&self) -> &Arc<Store> {
        self.connection.store()
    }

    pub(crate) fn branch(&self) -> BranchId {
        self.connection.branch()
    }

    /// Returns the change stream of a branch.
    pub(crate) fn stream(&mut self, branch: BranchId) -> &Stream {
        let store = self.connection.store();
        self.stream.take_if(|stream| {
            let (stream_store, stream_branch) = stream.source();
            !Arc::ptr_eq(stream_store, store) || stream_branch != branch
        });
        self.stream
            .get_or_insert_with(|| Stream::new(store, branch))
    }

    /// Returns the branch with this name, or this connection's branch for `None`.
    pub(crate) fn branch_named(&self, name: Option<&str>) -> VfsResult<BranchId> {
        match name {
            Some(name) => Ok(self.store().refs().branch(name)?.id),
            None => Ok(self.branch()),
        }
    }

    /// Returns the snapshot that this connection sees.
    pub(crate) fn snapshot(&mut self) -> VfsResult<Snapshot> {
        let version = self.version()?;
        Ok(self.store().snapshot(self.branch(), version)?)
    }

    /// Returns the version that this connection sees.
    pub(crate) fn version(&mut self) -> VfsResult<Version> {
        Ok(self.connection.version()?)
    }

    /// Returns the current lock level as an `SQLITE_LOCK_*` value.
    pub(crate) fn level(&self) -> i32 {
        self.connection.level() as i32
    }

    /// Returns true if the connection has a write transaction open.
    pub(crate) fn has_write_transaction(&self) -> bool {
        self.connection.level() >= Level::Reserved
    }

    /// Raises the lock level. `connection` identifies the databases that commit together.
    pub(crate) fn lock(
        &mut self,
        level: i32,
        connection: Option<usize>,
        purpose: &dyn Fn() -> LockPurpose,
    ) -> VfsResult<()> {
        let level = lock_level(level);
        self.refresh_store()?;
        if level == Level::Shared {
            self.check_location()?;
        }
        let connection = connection.map(ConnectionId);
        let locked = self.connection.lock_for(level, connection, purpose);
        if level == Level::Shared && self.store().is_empty_and_replaced() {
            // The store has joined its cluster while the transaction was waiting for that, so begin
            // the transaction again on the store that has replaced it.
            self.connection.unlock();
            self.switch_to_replacement()?;
            return Ok(self.connection.lock_for(level, connection, purpose)?);
        }
        Ok(locked?)
    }

    /// Fails if the store was deleted, moved or replaced. Its rows would be old, and its commits
    /// lost. A replica is reopened instead, and a fixed version stays right.
    fn check_location(&mut self) -> VfsResult<()> {
        let now = Instant::now();
        let is_due = now - self.last_location_check >= LOCATION_CHECK_INTERVAL;
        if !is_due || self.replica.is_some() || self.is_at_fixed_version {
            return Ok(());
        }
        if !self.store().is_in_place() {
            let path = self.store().path().display();
            let message = format!("{path} was deleted, moved or replaced: open the store again");
            return Err(VfsError::new(Kind::NotFound, message));
        }
        self.last_location_check = now;
        Ok(())
    }

    /// Runs the first commit phase. `super_journal` names a transaction over several files.
    pub(crate) fn commit(&mut self, super_journal: Option<&[u8]>) -> VfsResult<()> {
        self.check_location()?;
        Ok(self.connection.commit(super_journal)?)
    }

    /// Between transactions, reopens a replica or a store that has been replaced by its successor.
    pub(crate) fn refresh_store(&mut self) -> VfsResult<()> {
        if self.connection.level() == Level::Unlocked {
            self.refresh_replica()?;
        }
        self.switch_to_replacement()
    }

    /// Enforces the staleness bound of a replica, and reopens one that was discarded.
    fn refresh_replica(&mut self) -> VfsResult<()> {
        let Some(replica) = &mut self.replica else {
            return Ok(());
        };
        let store = self.connection.store();
        if !self.is_at_fixed_version {
            replica.check(store)?;
        }
        if !store.is_in_place() {
            let request = &replica.request;
            // The replica was discarded. Note its last commit, and open its successor.
            let bookmark = Bookmark::at_head(store, self.connection.branch())?;
            let reopened = Database::open(Database::open_store(request)?, request)?;
            // SQLite identifies its cached pages and schema by counters that another history
            // reuses. So continue only if the new replica has the history that SQLite has seen.
            if reopened.branch() != bookmark.branch
                || matches!(bookmark.find_in(reopened.store())?, Presence::Absent { .. })
            {
                let url = request.path.display();
                let message =
                    format!("{url} now contains a different store or history: open it again");
                return Err(VfsError::new(Kind::Unavailable, message));
            }
            // Keep the staleness bound, which a pragma may have changed.
            *self = Database {
                replica: self.replica.take(),
                ..reopened
            };
        }
        self.check_name()
    }

    /// Fails if the name with which the connection was opened now means another store or branch.
    pub(crate) fn check_name(&self) -> VfsResult<()> {
        let changed =
            |event: String| VfsError::new(Kind::NotFound, format!("{event}: open the store again"));
        // A replica is reopened by the next transaction, so it may be out of place.
        if self.replica.is_none() && !self.store().is_in_place() {
            return Err(changed(format!(
                "{} was deleted, moved or replaced",
                self.store().path().display()
            )));
        }
        let Some(name) = &self.branch_name else {
            return Ok(());
        };
        match named_head(self.store(), self.branch(), name) {
            Ok(_) => Ok(()),
            Err(error) if error.kind() == Kind::NotFound => Err(changed(error.to_string())),
            Err(error) => Err(error.into()),
        }
    }

    /// Returns the URL of the bucket or cluster whose replica the connection reads.
    pub(crate) fn url(&self) -> Option<&str> {
        self.replica.as_ref()?.request.url()
    }

    /// Lowers the lock level. If SQLite was refused the write lock and now releases all locks,
    /// returns the connection's ticket in the write queue.
    pub(crate) fn unlock(&mut self, level: i32) -> Option<Arc<QueueTicket>> {
        if level == ffi::SQLITE_LOCK_NONE {
            return self.connection.unlock();
        }
        self.connection.stop_writing();
        None
    }

    /// Runs the second commit phase, after all databases are synced and any super-journal is
    /// deleted.
    pub(crate) fn finish_commit(&mut self) -> VfsResult<()> {
        self.poll_upload_settings();
        self.connection
            .finish_commit()
            .map_err(|error| VfsError::from(error).in_second_phase())
    }

    /// Returns the read level, after setting it to `new_level` if that is given.
    fn read_level(&mut self, new_level: Option<ReadLevel>) -> ReadLevel {
        let Some(Replica { freshness, .. }) = &mut self.replica else {
            if let Some(level) = new_level {
                self.connection.set_read_level(level);
            }
            return self.connection.read_level();
        };
        if let Some(level) = new_level {
            freshness.max_staleness = replica_staleness(level);
        }
        freshness
            .max_staleness
            .map_or(ReadLevel::Local, ReadLevel::Within)
    }

    /// Intercepts the pragmas that concern the store. `autocommit` is true outside a transaction.
    pub(crate) fn pragma(
        &mut self,
        name: &str,
        value: Option<&str>,
        autocommit: bool,
    ) -> VfsResult<Pragma> {
        match (name.to_ascii_lowercase().as_str(), value) {
            // Inside a transaction SQLite refuses to change it, so the durability stays as well.
            ("synchronous", Some(value)) if autocommit => {
                self.connection.set_durability(durability(value));
                Ok(Pragma::Unhandled)
            }
            ("maniac_read", value) => {
                let new_level = value.map(parse_read_level).transpose()?;
                Ok(Pragma::Row(format_read_level(self.read_level(new_level))))
            }
            // As in WAL mode, the page size is fixed after the first write.
            ("page_size", Some(_)) if self.store().page_size() != 0 => Ok(Pragma::Ignored),
            (name, _) => Ok(mode_pragma(name)),
        }
    }
}

/// Answers the pragmas for the modes that no branch can change. `name` is in lower case.
pub(super) fn mode_pragma(name: &str) -> Pragma {
    match name {
        // A store always behaves like a database in WAL mode.
        "journal_mode" => Pragma::Row("wal".into()),
        // In exclusive mode, a connection would never refresh its snapshot, and could not write
        // after another connection had. So the mode always stays normal.
        "locking_mode" => Pragma::Row("normal".into()),
        _ => Pragma::Unhandled,
    }
}

/// Converts an `SQLITE_LOCK_*` value.
pub(super) fn lock_level(level: i32) -> Level {
    match level {
        ffi::SQLITE_LOCK_NONE => Level::Unlocked,
        ffi::SQLITE_LOCK_SHARED => Level::Shared,
        ffi::SQLITE_LOCK_RESERVED => Level::Reserved,
        ffi::SQLITE_LOCK_PENDING => Level::Pending,
        _ => Level::Exclusive,
    }
}

/// Parses `PRAGMA synchronous` as SQLite does, using the low three bits of any leading number.
fn durability(value: &str) -> Durability {
    let digits = value
        .split(|character: char| !character.is_ascii_digit())
        .next()
        .unwrap_or_default();
    match (
        digits.parse::<i32>().map(|level| level & 7),
        value.to_ascii_lowercase().as_str(),
    ) {
        // SQLite adds 1 before it masks the level, so 7 wraps around to off.
        (Ok(0 | 7), _) | (_, "off" | "no" | "false") => Durability::Off,
        (Ok(2..), _) | (_, "full" | "extra") => Durability::Full,
        _ => Durability::Normal,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn synchronous_is_read_as_sqlite_reads_it() {
        assert_eq!(
            ["0", "00", "OFF", "7", "8"].map(durability),
            [Durability::Off; 5]
        );
        assert_eq!(
            ["1", "normal", "on", "-2", "nonsense"].map(durability),
            [Durability::Normal; 5]
        );
        assert_eq!(
            ["2", "02", "3.0", "4", "Extra"].map(durability),
            [Durability::Full; 5]
        );
    }
}
