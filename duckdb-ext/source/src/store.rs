//! Opens stores by their location, and converts their errors to the extension's.

use std::any::Any;
use std::path::Path;
use std::sync::Arc;

use maniac_base::{BranchId, Kind, Version};
use maniac_cluster::{Location, open_read_replica};
use maniac_disk::Disk;
use maniac_disk::os::Os;
use maniac_follow::FileFollower;
use maniac_history::relations;
use maniac_history::{HistoryError, Stream};
use maniac_store::{KeyChoice, LogError, Snapshot, Store, StoreError};
use parking_lot::RwLock;

use super::follow::of_follower;
use super::records::Records;
use maniac_model::error::{Error, Result};
use maniac_model::source::{Identity, Source};
use maniac_model::sql::literal;

/// The rows of a relation that describes a store, such as `maniac_log`.
pub type Rows = Box<dyn Iterator<Item = Result<relations::Row>> + Send>;

/// A branch of a local store, or of the local replica of a cluster or a bucket.
#[derive(Clone)]
pub struct LocalSource {
    /// A bucket's replica is replaced when the bucket has been uploaded again from scratch.
    opened: Arc<RwLock<(Arc<Store>, Stream)>>,
    keyfile: Option<Arc<str>>,
    pub(super) branch: BranchId,
    pub(super) identity: Identity,
    pub(super) records: Arc<Records>,
    /// Set if the source was attached as a plain file, which is followed while the source exists.
    pub(super) follower: Option<Arc<FileFollower>>,
}

impl LocalSource {
    /// Opens a branch. Without `keyfile`, the key of an encrypted store must be in the environment,
    /// or this process must have unlocked the store already.
    ///
    /// # Errors
    /// Fails if the store or the branch does not exist, is unreachable, or cannot be decrypted.
    pub fn open(location: &str, branch: &str, keyfile: Option<&str>) -> Result<LocalSource> {
        let store = open_store(location, keyfile)?;
        let branch = store.refs().branch(branch).map_err(of_store)?;
        let identity = Identity {
            store: format!("{:032x}", store.id().0),
            branch_id: branch.id.0,
            branch: branch.name,
            location: location.to_string(),
            directory: directory_of(location)?,
        };
        let stream = Stream::new(&store, branch.id);
        let (opened, keyfile) = (Arc::new(RwLock::new((store, stream))), keyfile.map(Arc::from));
        Ok(LocalSource { opened, keyfile, branch: branch.id, identity, records: Arc::default(), follower: None })
    }

    /// Returns another branch of the same store.
    pub(super) fn with_branch(self, branch: BranchId, identity: Identity) -> LocalSource {
        let store = self.store();
        let opened = Arc::new(RwLock::new((store.clone(), Stream::new(&store, branch))));
        LocalSource { opened, branch, identity, records: Arc::default(), ..self }
    }

    pub(super) fn store(&self) -> Arc<Store> {
        self.opened.read().0.clone()
    }

    pub(super) fn stream(&self) -> Stream {
        self.opened.read().1.clone()
    }

    /// Fails if the store was moved, deleted or replaced, because new commits would go unnoticed.
    pub(super) fn check_location(&self) -> Result<()> {
        let (store, location) = (self.store(), &self.identity.location);
        if store.is_in_place() {
            return Ok(());
        }
        let again = maniac_remote::is_url(location).then(|| open_store(location, self.keyfile.as_deref()));
        if let Some(again) = again.transpose()?.filter(|again| again.id() == store.id()) {
            tracing::info!(store = self.identity.store, "reopened a bucket that was uploaded again");
            *self.opened.write() = (again.clone(), Stream::new(&again, self.branch));
            return Ok(());
        }
        Err(Error::with_kind(
            Kind::NotFound,
            format!(
                "{} was deleted, moved or replaced after it was opened: put it back, or call maniac_resync to mirror \
             the store that is there now",
                store.path().display()
            ),
        ))
    }

    /// Returns the rows that `read` produces for this branch.
    ///
    /// # Errors
    /// Returns the error of `read`.
    pub fn read(
        self,
        read: impl FnOnce(&Arc<Store>, BranchId) -> std::result::Result<relations::Rows, HistoryError>,
    ) -> Result<Rows> {
        let rows = read(&self.store(), self.branch).map_err(|error| self.of_history(error))?;
        Ok(Box::new(rows.map(move |row| row.map_err(|error| self.of_history(error)))))
    }

    pub(super) fn snapshot(&self, at: Version) -> Result<Snapshot> {
        self.stream().snapshot(at).map_err(|error| self.of_history(error))
    }

    pub(super) fn of_history(&self, error: HistoryError) -> Error {
        match error {
            HistoryError::Store(error) => of_store(error),
            HistoryError::Schema { version, source } => self.unreadable(version, source.kind(), &source),
            error => Error::with_kind(error.kind(), error),
        }
    }

    pub(super) fn unreadable(&self, at: Version, kind: Kind, error: &dyn std::fmt::Display) -> Error {
        Error::with_kind(
            kind,
            format!("{} at version {at} of branch {}: {error}", self.identity.location, self.identity.branch),
        )
    }
}

/// Returns the store from which a source reads, if it has one open.
pub fn open_store_of(source: &dyn Source) -> Option<Arc<Store>> {
    (source as &dyn Any).downcast_ref().map(LocalSource::store)
}

/// Reads a relation that describes a whole store.
pub type StoreRelation = fn(&Arc<Store>) -> std::result::Result<relations::Rows, HistoryError>;

/// Returns the rows of a relation such as `maniac_branches`.
///
/// # Errors
/// Fails if the store cannot be opened or read.
pub fn relation(location: &str, keyfile: Option<&str>, read: StoreRelation) -> Result<Rows> {
    let rows = read(&open_store(location, keyfile)?).map_err(with_its_kind)?;
    Ok(Box::new(rows.map(|row| row.map_err(with_its_kind))))
}

/// Returns the rows of `maniac_follower`.
///
/// # Errors
/// Fails if the store cannot be opened or read.
pub fn follower(location: &str, keyfile: Option<&str>) -> Result<Rows> {
    let rows = maniac_follow::follower(&open_store(location, keyfile)?).map_err(of_follower)?;
    Ok(Box::new(rows.map(|row| row.map_err(with_its_kind))))
}

/// Returns the rows of `maniac_fsck`, even for a store that is too corrupt to open.
///
/// # Errors
/// Fails if `location` is not a local store, or if its key is missing.
pub fn fsck(location: &str, keyfile: Option<&str>) -> Result<Rows> {
    if is_remote(location)? {
        return Err(Error::input(
            "maniac_fsck checks the directory of a store on this machine, and neither a cluster nor a bucket: run it on a \
             node's machine, or on what maniac_restore has made",
        ));
    }
    let issues =
        maniac_store::fsck(Path::new(location), maniac_remote::open_options(), &KeyChoice::of_parameter(keyfile));
    let issues = issues.map_err(not_opened)?;
    Ok(Box::new(relations::fsck(issues).map(|row| row.map_err(with_its_kind))))
}

/// Returns the requested branch, or else the one in a cluster's URL, or else `main`.
///
/// # Errors
/// Fails if `location` is a malformed cluster URL.
pub fn branch_of(location: &str, asked: Option<String>) -> Result<String> {
    let named = Location::parse(location).map_err(not_opened)?.and_then(|cluster| cluster.branch);
    Ok(asked.or(named).unwrap_or_else(|| "main".to_owned()))
}

/// Returns the store's name: `shop` for `data/shop.maniac`. A cluster has no name.
pub fn store_name(location: &str) -> Option<&str> {
    if location.contains("://") && !maniac_remote::is_url(location) {
        return None;
    }
    let path = location.split_once("?cache_dir=").map_or(location, |(url, _)| url);
    let last = path.trim_end_matches('/').rsplit('/').next()?;
    Some(last.rsplit_once('.').map(|(stem, _)| stem).filter(|stem| !stem.is_empty()).unwrap_or(last))
}

fn open_store(location: &str, keyfile: Option<&str>) -> Result<Arc<Store>> {
    let key = KeyChoice::of_parameter(keyfile);
    if let Some(cluster) = Location::parse(location).map_err(not_opened)? {
        return open_read_replica(&cluster, &key).map_err(not_opened);
    }
    if maniac_remote::is_url(location) {
        return maniac_remote::replica(location, &key).map_err(|error| Error::with_kind(error.kind(), error));
    }
    let store = Store::open_with(Path::new(location), maniac_remote::open_options(), &key).map_err(not_opened)?;
    store.cluster_node().check_confirmed().map_err(not_opened)?;
    store.cluster_node().wait_for_pending().map_err(not_opened)?;
    Ok(store)
}

/// Returns true for the location of a bucket or a cluster.
fn is_remote(location: &str) -> Result<bool> {
    Ok(maniac_remote::is_url(location) || Location::parse(location).map_err(not_opened)?.is_some())
}

fn directory_of(location: &str) -> Result<Option<(u64, u64)>> {
    if is_remote(location)? {
        return Ok(None);
    }
    let directory = Os.stat(Path::new(location)).map_err(|error| Error::with_kind(Kind::Unavailable, error))?;
    Ok(Some(directory.identity))
}

fn with_its_kind(error: HistoryError) -> Error {
    Error::with_kind(error.kind(), error)
}

fn not_opened(error: StoreError) -> Error {
    match error {
        StoreError::NotFound { path } => {
            let here = std::env::current_dir().map_or_else(|_| String::new(), |dir| format!(" in {}", dir.display()));
            Error::with_kind(
                Kind::NotFound,
                format!(
                    "there is no store at {}{}: check the path. A store is made by opening it in SQLite: \
                 .open 'file:{}?vfs=maniac'",
                    path.display(),
                    if path.is_absolute() { String::new() } else { here },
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

pub(super) fn of_store(error: StoreError) -> Error {
    match error {
        StoreError::BranchDropped { .. } => {
            Error::Gone(format!("{error}: detach its mirrors; their tables stay as they are"))
        }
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
        let newer = LogError::NewerFormat { path: "shop.maniac/log/0.wals".into(), found: 99, supported: 2 };
        assert!(of_store(newer.into()).is_final());
        assert!(!of_store(StoreError::Busy { branch: "main".into() }).is_final());
    }
}
