//! Opens stores by their location, and converts their errors to the extension's.
//!
//! A source remembers a commit by a `Bookmark` and not by its version alone, since a restored store
//! reuses version numbers.

use std::any::Any;
use std::path::Path;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use maniac_base::{BranchId, Kind, Presence, SourceKind, Version};
use maniac_cluster::{ClusterUrl, ReplicaStart, open_read_replica};
use maniac_disk::Disk;
use maniac_disk::os::Os;
use maniac_follow::{FileCapture, default_store};
use maniac_history::relations;
use maniac_history::{Bookmark, HistoryError, Stream};
use maniac_store::{KeyChoice, LogError, Snapshot, Store, StoreError};
use parking_lot::RwLock;

use super::follow::{CAPTURE_TIMEOUT, of_capture};
use super::generated_columns::GeneratedColumns;
use maniac_model::error::{Error, Result};
use maniac_model::source::{Identity, Source};
use maniac_model::sql::literal;

/// How long a wait allows a node on this machine to start and catch up.
const MAX_NODE_WAIT: Duration = Duration::from_secs(10);

/// The rows of a relation that describes a store, such as `maniac_log`.
pub type Rows = Box<dyn Iterator<Item = Result<relations::Row>> + Send>;

/// The store that a source reads. A replica is replaced when it has been removed from the cache.
struct OpenStream {
    stream: Stream,
    /// See [`Source::timeline`].
    timeline: u64,
}

/// A branch of a local store, or of the local replica of a cluster or a bucket.
///
/// A *replica* is a local store in a cache directory. The source's *timeline* increases when a new
/// replica cannot confirm that it continues the old one, which makes mirrors reload their tables.
#[derive(Clone)]
pub struct LocalSource {
    opened: Arc<RwLock<OpenStream>>,
    pub(super) keyfile: Option<Arc<str>>,
    /// The absolute path as it was given, if a link in it may later lead to another store.
    link: Option<Arc<Path>>,
    pub(super) branch: BranchId,
    pub(super) identity: Identity,
    pub(super) generated_columns: Arc<GeneratedColumns>,
    /// Set if the source was attached as a plain file, which is followed while the source exists.
    pub(super) capture: Option<Arc<FileCapture>>,
    /// The time in ms since 1970 at which the history of a cluster's replica began, when that was
    /// first asked.
    pub(super) history_start_ms: Arc<OnceLock<i64>>,
}

impl LocalSource {
    /// Opens a branch. Without `keyfile`, the key of an encrypted store must be in the environment,
    /// or this process must have unlocked the store already.
    ///
    /// # Errors
    /// Fails if the store or the branch does not exist, is unreachable, or cannot be decrypted.
    pub fn open(location: &str, branch: &str, keyfile: Option<&str>) -> Result<LocalSource> {
        let store = open_store(location, keyfile, ReplicaStart::Recent)?;
        let branch = store.refs().branch(branch).map_err(of_store)?;
        let identity = Identity {
            store: format!("{:032x}", store.id().0),
            branch_id: branch.id.0,
            branch: branch.name,
            location: location.to_string(),
            directory: directory_of(location)?,
            cluster: cluster_of(&store)?,
            is_encrypted: store.is_encrypted(),
        };
        let stream = Stream::new(&store, branch.id);
        // The store's own path is resolved, so a different one has a link in it.
        let link = match std::path::absolute(location) {
            Ok(path) if identity.directory.is_some() && path != store.path() => {
                Some(Arc::from(path))
            }
            _ => None,
        };
        let opened = Arc::new(RwLock::new(OpenStream {
            stream,
            timeline: 0,
        }));
        let keyfile = keyfile.map(Arc::from);
        Ok(LocalSource {
            opened,
            keyfile,
            link,
            branch: branch.id,
            identity,
            generated_columns: Arc::default(),
            capture: None,
            history_start_ms: Arc::default(),
        })
    }

    /// Returns another branch of the same store.
    pub(super) fn with_branch(self, branch: BranchId, identity: Identity) -> LocalSource {
        let store = self.store();
        let opened = Arc::new(RwLock::new(OpenStream {
            stream: Stream::new(&store, branch),
            timeline: 0,
        }));
        LocalSource {
            opened,
            branch,
            identity,
            generated_columns: Arc::default(),
            ..self
        }
    }

    pub(super) fn store(&self) -> Arc<Store> {
        self.opened.read().stream.source().0.clone()
    }

    pub(super) fn stream(&self) -> Stream {
        self.opened.read().stream.clone()
    }

    /// Returns true if the location still leads to the store that is open.
    pub(super) fn is_in_place(&self) -> bool {
        let store = self.store();
        // A directory's identity is its device and its inode.
        let identity = |path: &Path| Os.stat(path).ok().map(|directory| directory.identity);
        store.is_in_place()
            && self
                .link
                .as_ref()
                .is_none_or(|link| identity(link) == identity(store.path()))
    }

    /// Fails if the store was moved, deleted or replaced, because new commits would go unnoticed.
    pub(super) fn check_location(&self) -> Result<()> {
        let store = self.store();
        if self.is_in_place() {
            return Ok(());
        }
        // A replica may simply have been removed from the cache, so open a new one.
        if self.identity.kind().is_remote() {
            return self.reopen(ReplicaStart::Recent);
        }
        Err(Error::with_kind(
            Kind::NotFound,
            format!(
                "{} was deleted, moved or replaced after it was opened: put it back, or call maniac_resync to mirror \
             the store that is there now",
                self.link.as_deref().unwrap_or(store.path()).display()
            ),
        ))
    }

    /// Switches to a new replica, unless that lacks the head of the old one.
    pub(super) fn reopen(&self, start: ReplicaStart) -> Result<()> {
        let store = self.store();
        let location = &self.identity.location;
        let bookmark =
            Bookmark::at_head(&store, self.branch).map_err(|error| self.of_history(error))?;
        let new_store = open_store(location, self.keyfile.as_deref(), start)?;
        let presence = bookmark
            .find_in(&new_store)
            .map_err(|error| self.of_history(error))?;
        let is_refused = match presence {
            Presence::Present => false,
            Presence::Absent { .. } => true,
            // A recovery may have lost the commits whose entries the new cluster lacks.
            Presence::Unknown => self.identity.cluster != cluster_of(&new_store)?,
        };
        if is_refused {
            return Err(replaced(location));
        }

        // Another thread may have switched in the meantime, and then its replica is kept.
        let mut opened = self.opened.write();
        if Arc::ptr_eq(opened.stream.source().0, &store) && !Arc::ptr_eq(&new_store, &store) {
            tracing::info!(
                store = self.identity.store,
                ?presence,
                "switched to a new replica"
            );
            opened.stream = Stream::new(&new_store, self.branch);
            // The entries that would show the old head may have been pruned. Replicas of one
            // cluster have one history even so.
            if presence == Presence::Unknown && self.identity.cluster.is_none() {
                opened.timeline += 1;
            }
        }
        Ok(())
    }

    pub(super) fn current_timeline(&self) -> u64 {
        self.opened.read().timeline
    }

    /// Returns the rows that `read` produces for this branch.
    ///
    /// # Errors
    /// Returns the error of `read`.
    pub fn read(
        self,
        read: impl FnOnce(&Arc<Store>, BranchId) -> std::result::Result<relations::Rows, HistoryError>,
    ) -> Result<Rows> {
        // The relation may cover versions from before a cluster's replica began.
        self.fetch_history()?;
        let rows = read(&self.store(), self.branch).map_err(|error| self.of_history(error))?;
        Ok(Box::new(rows.map(move |row| {
            row.map_err(|error| self.of_history(error))
        })))
    }

    /// Returns the version up to which the replica of a cluster has no entries, if it lacks any. A
    /// node that its URL does not list may still have them.
    ///
    /// # Errors
    /// Fails if the cluster is unreachable.
    pub fn unreplicated_history(&self) -> Result<Option<Version>> {
        if self.identity.kind() != SourceKind::Cluster {
            return Ok(None);
        }
        self.fetch_history()?;
        let oldest = self
            .store()
            .status()
            .map_err(of_store)?
            .history
            .oldest_version;
        Ok((oldest > Version(0)).then_some(oldest))
    }

    pub(super) fn snapshot(&self, at: Version) -> Result<Snapshot> {
        self.stream()
            .snapshot(at)
            .map_err(|error| self.of_history(error))
    }

    /// Converts an error of reading the history, and adds the source's location or advice where it
    /// helps.
    pub(super) fn of_history(&self, error: HistoryError) -> Error {
        match error {
            HistoryError::Store(error) => of_store(error),
            HistoryError::Renamed { ref was, ref now } => Error::not_found(format!(
                "{error}: call maniac_resync to mirror the branch that is named {was} now, or detach the mirror and \
                 attach it with branch := {}",
                literal(now)
            )),
            HistoryError::Schema { version, source } => {
                self.unreadable(version, source.kind(), &source)
            }
            error => Error::with_kind(error.kind(), error),
        }
    }

    pub(super) fn unreadable(
        &self,
        at: Version,
        kind: Kind,
        error: &dyn std::fmt::Display,
    ) -> Error {
        Error::with_kind(
            kind,
            format!(
                "{} at version {at} of branch {}: {error}",
                self.identity.location, self.identity.branch
            ),
        )
    }
}

/// Returns the store from which a source reads, if it has one open. Only a `LocalSource` does, so a
/// tenant's closable source gives `None`.
pub fn open_store_of(source: &dyn Source) -> Option<Arc<Store>> {
    (source as &dyn Any).downcast_ref().map(LocalSource::store)
}

/// Fails unless a source has all commits of the file that it follows, or is a current node, if it
/// is either. Unlike [`Source::catch_up`], this asks no bucket and no cluster.
///
/// # Errors
/// Fails as [`maniac_follow::prove_current`] does, or if the node stays behind.
pub fn prove_current(source: &dyn Source) -> Result<()> {
    let Some(store) = open_store_of(source) else {
        return Ok(());
    };
    let identity = source.identity();
    // A capture writes only to `main`.
    if identity.branch_id == BranchId::MAIN.0 {
        maniac_follow::prove_current(&store, CAPTURE_TIMEOUT).map_err(of_capture)?;
    }
    if identity.kind() == SourceKind::Path {
        wait_for_node(&store, MAX_NODE_WAIT)?;
    }
    Ok(())
}

/// Waits until a node's store is current, unless its outage is already too long for a restart or a
/// failover. A standalone store passes.
pub(super) fn wait_for_node(store: &Store, timeout: Duration) -> Result<()> {
    let is_long_outage = store.is_replica() && store.log().head().outage() >= MAX_NODE_WAIT;
    let timeout = if is_long_outage {
        Duration::ZERO
    } else {
        timeout.min(MAX_NODE_WAIT)
    };
    store
        .cluster_node()
        .check_current(timeout)
        .map_err(of_store)
}

/// Reads a relation that describes a whole store.
pub type StoreRelation = fn(&Arc<Store>) -> std::result::Result<relations::Rows, HistoryError>;

/// Returns the rows of a relation such as `maniac_branches`.
///
/// # Errors
/// Fails if the store cannot be opened or read.
pub fn relation(location: &str, keyfile: Option<&str>, read: StoreRelation) -> Result<Rows> {
    let rows =
        read(&open_store(location, keyfile, ReplicaStart::Recent)?).map_err(with_its_kind)?;
    Ok(Box::new(rows.map(|row| row.map_err(with_its_kind))))
}

/// Returns the rows of `maniac_capture`.
///
/// # Errors
/// Fails if the store cannot be opened or read.
pub fn capture(location: &str, keyfile: Option<&str>) -> Result<Rows> {
    let rows = maniac_follow::capture(&open_store(location, keyfile, ReplicaStart::Recent)?)
        .map_err(of_capture)?;
    Ok(Box::new(rows.map(|row| row.map_err(with_its_kind))))
}

/// Returns the rows of `maniac_fsck`, even for a store that is too corrupt to open.
///
/// # Errors
/// Fails if `location` is not a local store, or if its key is missing.
pub fn fsck(location: &str, keyfile: Option<&str>) -> Result<Rows> {
    if SourceKind::of(location).is_remote() {
        return Err(Error::input(
            "maniac_fsck checks the directory of a store on this machine, and neither a cluster nor a bucket: run it on a \
             node's machine, or on what maniac_restore has made",
        ));
    }
    let issues = maniac_store::fsck(
        Path::new(location),
        maniac_remote::open_options(),
        &KeyChoice::of_parameter(keyfile),
    );
    let issues = issues.map_err(not_opened)?;
    Ok(Box::new(
        relations::fsck(issues).map(|row| row.map_err(with_its_kind)),
    ))
}

pub(super) fn replaced(location: &str) -> Error {
    let advice = "put it back, or call maniac_resync to mirror the store that is there now";
    Error::not_found(format!(
        "{location} was replaced or restored from a backup: {advice}"
    ))
}

/// Returns the id of the cluster whose node or read replica the store is.
fn cluster_of(store: &Store) -> Result<Option<u32>> {
    let state = store
        .log()
        .replica()
        .state()
        .map_err(|error| of_store(error.into()))?;
    Ok(state.map(|state| state.cluster))
}

/// Opens the store at a path, or the local replica of a cluster or a bucket.
fn open_store(location: &str, keyfile: Option<&str>, start: ReplicaStart) -> Result<Arc<Store>> {
    let key = KeyChoice::of_parameter(keyfile);
    if let Some(cluster) = ClusterUrl::parse(location).map_err(not_opened)? {
        return open_read_replica(&cluster, &key, start).map_err(not_opened);
    }
    if SourceKind::of(location) == SourceKind::Bucket {
        let replica = maniac_remote::replica(location, &key)
            .map_err(|error| Error::with_kind(error.kind(), error))?;
        // This lets readers reach the retained versions that only the bucket has.
        maniac_remote::use_archive(&replica);
        return Ok(replica);
    }

    let store = Store::open_with(Path::new(location), maniac_remote::open_options(), &key)
        .map_err(not_opened)?;
    if store.is_replica() && store.log().replica().is_joining() {
        return Err(Error::with_kind(
            Kind::Unavailable,
            format!("{location} is still joining its cluster: see `maniac status`"),
        ));
    }
    // The store may belong to a node of a cluster. Refuse a copy of one that may hide acknowledged
    // commits, and wait for those that are not visible yet.
    store.cluster_node().check_confirmed().map_err(not_opened)?;
    store
        .cluster_node()
        .wait_for_pending()
        .map_err(not_opened)?;
    Ok(store)
}

/// Returns the device and the inode of a local store's directory.
fn directory_of(location: &str) -> Result<Option<(u64, u64)>> {
    if SourceKind::of(location).is_remote() {
        return Ok(None);
    }
    let directory = Os
        .stat(Path::new(location))
        .map_err(|error| Error::with_kind(Kind::Unavailable, error))?;
    Ok(Some(directory.identity))
}

fn with_its_kind(error: HistoryError) -> Error {
    Error::with_kind(error.kind(), error)
}

/// Converts an error of opening a store, and adds advice for the common mistakes.
fn not_opened(error: StoreError) -> Error {
    match error {
        StoreError::NotFound { path } => {
            let here = match std::env::current_dir() {
                Ok(dir) if !path.is_absolute() => format!(" in {}", dir.display()),
                _ => String::new(),
            };
            // Do not advise creating a store there: the path may be that of an application's file.
            let beside = default_store(&path);
            let advice = if Store::is_at(&beside) {
                format!(
                    "put the file back, or name its store {} if the application has moved there",
                    beside.display()
                )
            } else {
                "check the path".to_owned()
            };
            Error::with_kind(
                Kind::NotFound,
                format!(
                    "there is no store or SQLite file at {}{here}: {advice}",
                    path.display()
                ),
            )
        }
        StoreError::PlainFile { ref path } => Error::input(format!(
            "{} is a plain SQLite file without a store: CALL maniac_attach({}) creates one, and follows the file",
            path.display(),
            literal(&path.display().to_string())
        )),
        other => Error::with_kind(other.kind(), other),
    }
}

/// Converts a store's error. Those that a mirror handles specially get variants of their own.
pub(super) fn of_store(error: StoreError) -> Error {
    match error {
        StoreError::BranchDropped { .. } => Error::Gone(format!(
            "{error}: detach its mirrors; their tables stay as they are"
        )),
        StoreError::HistoryPruned { .. } | StoreError::Log(LogError::Purged { .. }) => {
            Error::HistoryPruned(error.to_string())
        }
        error if error.kind() == Kind::NewerFormat => Error::NewerFormat(error.to_string()),
        error => Error::with_kind(error.kind(), error),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_transient_errors_are_retried() {
        let newer = LogError::NewerFeatures {
            path: "shop.maniac".into(),
            features: 0x100,
        };
        assert!(of_store(newer.into()).is_final());
        assert!(
            !of_store(StoreError::Busy {
                holder: None,
                branch: "main".into()
            })
            .is_final()
        );
    }
}
