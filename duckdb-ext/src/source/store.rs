//! A branch of a store directory on this machine: how it is opened, and what its failures mean to a mirror.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::Arc;

use maniac_base::{BranchId, Kind, Version};
use maniac_history::relations;
use maniac_history::{HistoryError, Stream};
use maniac_raft::{Location, open_copy};
use maniac_store::{KeyChoice, LogError, OpenOptions, Snapshot, Store, StoreError};
use parking_lot::RwLock;

use super::records::Records;
use super::{Identity, Rows};
use crate::error::{Error, Result};
use crate::literals::quote_text;

#[derive(Clone)]
pub struct LocalSource {
    /// That of a bucket is exchanged when the bucket was sent anew.
    opened: Arc<RwLock<(Arc<Store>, Stream)>>,
    keyfile: Option<Arc<str>>,
    pub(super) branch: BranchId,
    pub(super) identity: Identity,
    pub(super) records: Arc<Records>,
}

impl LocalSource {
    /// `keyfile` has the key of an encrypted store; without one, the process or the environment may have it.
    pub fn open(location: &str, branch: &str, keyfile: Option<&str>) -> Result<LocalSource> {
        let store = open_store(location, keyfile)?;
        let branch = store.branch(branch).map_err(of_store)?;
        let identity = Identity {
            store: format!("{:032x}", store.id().0),
            branch_id: branch.id.0,
            branch: branch.name,
            location: location.to_string(),
            directory: directory_of(location)?,
        };
        let stream = Stream::new(&store, branch.id);
        let (opened, keyfile) = (Arc::new(RwLock::new((store, stream))), keyfile.map(Arc::from));
        Ok(LocalSource { opened, keyfile, branch: branch.id, identity, records: Arc::default() })
    }

    pub(super) fn store(&self) -> Arc<Store> {
        self.opened.read().0.clone()
    }

    pub(super) fn stream(&self) -> Stream {
        self.opened.read().1.clone()
    }

    /// Fails if the store is gone from where it was opened: its writers are elsewhere then, and unheard.
    pub(super) fn check_place(&self) -> Result<()> {
        let (store, location) = (self.store(), &self.identity.location);
        if store.is_in_place() {
            return Ok(());
        }
        let again = maniac_remote::is_url(location).then(|| open_store(location, self.keyfile.as_deref()));
        if let Some(again) = again.transpose().map_err(Error::source)?.filter(|again| again.id() == store.id()) {
            *self.opened.write() = (again.clone(), Stream::new(&again, self.branch));
            return Ok(());
        }
        Err(Error::source(format!(
            "{} was deleted, moved or replaced after it was opened: put it back, or call maniac_resync to mirror \
             the store that is there now",
            store.path().display()
        )))
    }

    /// Rows of a relation of this branch.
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
            HistoryError::Schema { version, source } => self.unreadable(version, &source),
            error => Error::source(error),
        }
    }

    pub(super) fn unreadable(&self, at: Version, error: &dyn std::fmt::Display) -> Error {
        Error::source(format!("{} at version {at} of branch {}: {error}", self.identity.location, self.identity.branch))
    }
}

/// `maniac_branches` of a store.
pub fn branches(location: &str, keyfile: Option<&str>) -> Result<Rows> {
    let rows = relations::branches(&open_store(location, keyfile)?).map_err(Error::source)?;
    Ok(Box::new(rows.map(|row| row.map_err(Error::source))))
}

/// `maniac_remote` of a store.
pub fn remote(location: &str, keyfile: Option<&str>) -> Result<Rows> {
    let rows = relations::remote(&open_store(location, keyfile)?).map_err(Error::source)?;
    Ok(Box::new(rows.map(|row| row.map_err(Error::source))))
}

/// `maniac_tags` of a store.
pub fn tags(location: &str, keyfile: Option<&str>) -> Result<Rows> {
    let rows = relations::tags(&open_store(location, keyfile)?).map_err(Error::source)?;
    Ok(Box::new(rows.map(|row| row.map_err(Error::source))))
}

/// `maniac_fsck` of a store, which may be too damaged to be opened.
pub fn fsck(location: &str, keyfile: Option<&str>) -> Result<Rows> {
    if is_elsewhere(location)? {
        return Err(Error::input(
            "maniac_fsck checks the directory of a store on this machine, and neither a cluster nor a bucket: run it on a \
             node's machine, or on what maniac_restore has made",
        ));
    }
    maniac_remote::bring_here(|| false);
    let flaws = maniac_store::fsck(Path::new(location), &KeyChoice::of_parameter(keyfile));
    let flaws = flaws.map_err(not_opened)?;
    Ok(Box::new(relations::fsck(flaws).map(|row| row.map_err(Error::source))))
}

/// The branch to read: the one that is asked for, or that the location of a cluster names, or `main`.
pub fn branch_of(location: &str, asked: Option<String>) -> Result<String> {
    let named = Location::parse(location).map_err(not_opened)?.and_then(|cluster| cluster.branch);
    Ok(asked.or(named).unwrap_or_else(|| "main".to_owned()))
}

fn open_store(location: &str, keyfile: Option<&str>) -> Result<Arc<Store>> {
    let key = KeyChoice::of_parameter(keyfile);
    if let Some(cluster) = Location::parse(location).map_err(not_opened)? {
        return open_copy(&cluster, &key).map_err(not_opened);
    }
    // DuckDB tells nobody who reads a page that a query was cancelled.
    maniac_remote::bring_here(|| false);
    if maniac_remote::is_url(location) {
        return maniac_remote::replica(location, &key).map_err(|error| Error::input(error.to_string()));
    }
    let opened = Store::open_with(Path::new(location), OpenOptions::default(), &key);
    opened
        .and_then(|store| store.check_confirmed().and_then(|()| store.wait_for_held()).map(|()| store))
        .map_err(not_opened)
}

/// Whether a location is that of a bucket or a cluster.
fn is_elsewhere(location: &str) -> Result<bool> {
    Ok(maniac_remote::is_url(location) || Location::parse(location).map_err(not_opened)?.is_some())
}

fn directory_of(location: &str) -> Result<Option<(u64, u64)>> {
    if is_elsewhere(location)? {
        return Ok(None);
    }
    let directory = fs::metadata(location).map_err(Error::source)?;
    Ok(Some((directory.dev(), directory.ino())))
}

fn not_opened(error: StoreError) -> Error {
    match error {
        StoreError::NotFound { path } => {
            let here = std::env::current_dir().map_or_else(|_| String::new(), |dir| format!(" in {}", dir.display()));
            Error::input(format!(
                "there is no store at {}{}: check the path. A store is made by opening it in SQLite: \
                 .open 'file:{}?vfs=maniac'",
                path.display(),
                if path.is_absolute() { String::new() } else { here },
                path.display()
            ))
        }
        StoreError::PlainFile { ref path } => Error::input(format!(
            "{error}. To read the file itself in DuckDB, use sqlite_scanner: ATTACH {} AS plain (TYPE sqlite)",
            quote_text(&path.display().to_string())
        )),
        other => Error::input(other.to_string()),
    }
}

pub(super) fn of_store(error: StoreError) -> Error {
    match error {
        StoreError::BranchDropped { .. } => {
            Error::Gone(format!("{error}: detach its mirrors; their tables stay as they are"))
        }
        StoreError::Forgotten { .. } | StoreError::Log(LogError::Purged { .. }) => Error::Forgotten(error.to_string()),
        error if error.kind() == Kind::NewerFormat => Error::Newer(error.to_string()),
        error => Error::source(error),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_what_may_pass_is_tried_again() {
        let newer = LogError::NewerFormat { path: "shop.maniac/log/0.wals".into(), found: 99, supported: 2 };
        assert!(of_store(newer.into()).is_final());
        assert!(!of_store(StoreError::Busy { branch: "main".into() }).is_final());
    }
}
