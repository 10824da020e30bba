//! Decides whether a source still continues what a consumer has read.
//!
//! A restored store keeps its id and reuses version numbers, so a commit is identified by its
//! version together with its time. Mirrors, replicas and publishers all use these checks.
//!
//! The answer is a [`Presence`], whose `common` version is 0 if the two histories share none.

use std::sync::Arc;

use maniac_base::{BranchId, Presence, StoreId, Version};
use maniac_store::{Store, StoreError, VersionRef};

use crate::HistoryError;

/// The last commit that a consumer has read of a branch.
#[derive(Clone, Copy, Debug)]
pub struct Bookmark {
    /// The id of the store.
    pub store: StoreId,
    /// The id of the branch.
    pub branch: BranchId,
    /// The version of the commit.
    pub version: Version,
    /// Its time in milliseconds since the Unix epoch, unless its entry had been pruned.
    pub time_ms: Option<i64>,
}

impl Bookmark {
    /// Marks the head of a branch, even if the store's directory has been removed or replaced.
    ///
    /// # Errors
    /// `Store` if the branch no longer exists, or its log cannot be read.
    pub fn at_head(store: &Arc<Store>, branch: BranchId) -> Result<Bookmark, HistoryError> {
        let version = store.branch_head(branch)?;
        // The files at the path of a replaced store may have another history, so only the times
        // that this process remembers can be used.
        let time_ms = if store.is_in_place() {
            commit_time(store, branch, version)?
        } else {
            store.recent_commit_time(version)
        };
        Ok(Bookmark {
            store: store.id(),
            branch,
            version,
            time_ms,
        })
    }

    /// Finds out whether the history of `store` contains the commit.
    ///
    /// # Errors
    /// `Store` if the branch was dropped, or its log cannot be read.
    pub fn find_in(&self, store: &Arc<Store>) -> Result<Presence, HistoryError> {
        let Bookmark {
            branch,
            version,
            time_ms,
            ..
        } = *self;
        if store.id() != self.store {
            return Ok(Presence::Absent { common: Version(0) });
        }
        let head = match store.branch_head(branch) {
            Err(StoreError::NoSuchBranch { .. }) => {
                return Ok(Presence::Absent { common: Version(0) });
            }
            head => head?,
        };

        // The same version with the same time is the same commit.
        let stored_ms = if version > head {
            None
        } else {
            commit_time(store, branch, version)?
        };
        // Version 0 is the empty database, with which every history begins.
        if version == Version(0) || (stored_ms.is_some() && stored_ms == time_ms) {
            return Ok(Presence::Present);
        }
        // Without the commit's time, only a history that is too short proves anything.
        let Some(time_ms) = time_ms else {
            return Ok(if version > head {
                Presence::Absent { common: head }
            } else {
                Presence::Unknown
            });
        };

        // A restored history has nothing between its fork and the time of the abandoned commit, so
        // the version at that time is the last one that both histories have.
        // A failure means that the history does not show which version was the head at that time.
        let version_then = store
            .refs()
            .resolve(branch, VersionRef::AtOrBefore(time_ms))
            .ok();
        let common = version_then.filter(|then| *then < version);
        // That version counts as evidence only if its entry still exists.
        let is_confirmed = match common {
            Some(common) => commit_time(store, branch, common)?.is_some(),
            None => false,
        };
        if version > head {
            return Ok(Presence::Absent {
                common: common.unwrap_or(head),
            });
        }
        // Another commit has this version, or the branch had provably not reached it at that time.
        if stored_ms.is_some() || is_confirmed {
            return Ok(Presence::Absent {
                common: common.unwrap_or(Version(0)),
            });
        }
        // The entry is pruned, but the branch had reached its version by the time of the commit.
        if version_then.is_some_and(|then| then >= version) {
            return Ok(Presence::Present);
        }
        // The store was restored after the time of the commit, to a version before it.
        match store.refs().recovered_after(time_ms)? {
            Some(common) if common < version => Ok(Presence::Absent { common }),
            _ => Ok(Presence::Unknown),
        }
    }
}

/// Returns the time of a branch's transaction in milliseconds since the Unix epoch, or `None` if
/// the branch has none at this version, or its entry has been pruned.
///
/// # Errors
/// `Store` if the branch does not exist, or its log cannot be read.
pub fn commit_time(
    store: &Arc<Store>,
    branch: BranchId,
    version: Version,
) -> Result<Option<i64>, HistoryError> {
    let Some(previous) = version.0.checked_sub(1) else {
        return Ok(None);
    };
    // This also serves a replica that starts at the version, and has no entry for it.
    if let Some(time_ms) = store.recent_commit_time(version)
        && store.branch_head(branch)? == version
    {
        return Ok(Some(time_ms));
    }
    // `entries` starts after the version that it is given.
    let mut headers = store
        .entries(branch, Version(previous))?
        .transactions()
        .headers();
    match headers.next() {
        Some(Ok(header)) if header.version == version => Ok(Some(header.time_ms)),
        Some(Ok(_)) | None => Ok(None),
        Some(Err(StoreError::HistoryPruned { .. } | StoreError::BeforeHistory { .. })) => Ok(None),
        Some(Err(error)) => Err(error.into()),
    }
}

/// Returns the head of a branch, provided that it still has the name under which it was opened.
///
/// # Errors
/// `Renamed` if it has another name, and `Store` if it was dropped.
pub fn named_head(
    store: &Arc<Store>,
    branch: BranchId,
    name: &str,
) -> Result<Version, HistoryError> {
    let branch = store.refs().branch_by_id(branch)?;
    if branch.name == name {
        Ok(branch.head)
    } else {
        Err(HistoryError::Renamed {
            was: name.into(),
            now: branch.name,
        })
    }
}
