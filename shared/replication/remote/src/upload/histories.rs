//! Keeps, lists and expires the diverged histories. See docs/design/buckets.md#diverged-histories.
//!
//! Each is a complete prefix, `aside/KIND-ID`, and refers to no object outside it.

use std::collections::BTreeSet;
use std::path::Path;

use maniac_base::Version;
use maniac_store::{DivergedCount, LogPosition, Retention, Store};

use crate::client::bucket::{Bucket, ListedObject, ShouldContinue};
use crate::client::state::{BucketState, intact_root};
use crate::error::RemoteError;
use crate::format::key_file::master_key_id;
use crate::format::{
    DIVERGED_FOLDER, LEASE_NAME, LeaseRecord, ROOT_NAME, is_collectable, own_checksum,
};

/// The object that marks a diverged history as acknowledged. It has no content.
const ACKNOWLEDGED: &str = "acknowledged";
/// How long a replaced history is kept if the retention is a number of versions.
const DEFAULT_RETENTION_MS: u64 = 7 * 24 * 60 * 60 * 1000;

/// The relation of a history to its prefix.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HistoryKind {
    /// The prefix's own history.
    Current,
    /// A copy of what the prefix had before a store took its place. It expires.
    Replaced,
    /// It has commits that the prefix's own history lacks, such as those of an instance that lost
    /// the prefix. It therefore does not expire.
    Diverged,
}

impl HistoryKind {
    /// Returns the word with which the name of such a history's folder begins.
    pub fn name(self) -> &'static str {
        match self {
            HistoryKind::Current => "current",
            HistoryKind::Replaced => "replaced",
            HistoryKind::Diverged => "diverged",
        }
    }
}

/// One restorable history in a prefix: a complete backup, with its own root. The prefix has its
/// current one, and keeps each of the others in a subfolder.
pub struct History {
    /// The URL from which it can be read and restored.
    pub url: String,
    /// Its relation to the prefix.
    pub kind: HistoryKind,
    /// Its newest version and that one's time, in milliseconds since the Unix epoch. They are
    /// `None` if its root is unreadable, or its upload is unfinished.
    pub newest: Option<(Version, i64)>,
    /// Its oldest restorable version, if its index is readable.
    pub oldest: Option<Version>,
    /// The checksum by which [`replace_history`](crate::replace_history) names its root.
    pub root_checksum: Option<u64>,
    /// The id of the key that opens it, if it is encrypted.
    pub key_id: Option<u64>,
    /// True if an operator has acknowledged this diverged history since its last upload.
    pub is_acknowledged: bool,
}

/// The objects of one history.
pub(crate) struct HistoryFolder {
    pub kind: HistoryKind,
    pub bucket: Bucket,
    is_acknowledged: bool,
}

impl HistoryFolder {
    fn is_unresolved(&self) -> bool {
        self.kind == HistoryKind::Diverged && !self.is_acknowledged
    }

    /// Makes the history a problem again, because it is about to get commits that nobody has seen.
    pub(crate) fn withdraw_acknowledgement(
        &self,
        should_continue: ShouldContinue<'_>,
    ) -> Result<(), RemoteError> {
        if self.is_acknowledged {
            self.bucket.delete(ACKNOWLEDGED, should_continue)?;
        }
        Ok(())
    }

    /// Returns `None` if the history has no root, or is the current one and has no version.
    fn describe(
        &self,
        should_continue: ShouldContinue<'_>,
    ) -> Result<Option<History>, RemoteError> {
        let mut history = History {
            url: self.bucket.url().to_owned(),
            kind: self.kind,
            newest: None,
            oldest: None,
            root_checksum: None,
            key_id: None,
            is_acknowledged: self.is_acknowledged,
        };
        let root = match BucketState::read(&self.bucket, should_continue) {
            Ok(None) => return Ok(None),
            Ok(Some(state)) => {
                history.oldest = state.oldest_version();
                Some(state.root)
            }
            Err(RemoteError::Corrupt { .. } | RemoteError::OtherFormat { .. }) => {
                // The index may be unreadable, but the root alone supplies most of the fields.
                intact_root(&self.bucket, should_continue)?
            }
            Err(error) => return Err(error),
        };
        match root {
            Some(root) if root.end.version > Version(0) => {
                history.newest = Some((root.end.version, root.time_ms));
                history.root_checksum = Some(root.checksum());
                history.key_id = master_key_id(&root.key);
            }
            // A diverged history without a version is an unfinished upload, and is listed.
            Some(_) if self.kind != HistoryKind::Diverged => return Ok(None),
            _ => {}
        }
        Ok(Some(history))
    }
}

/// Lists the prefix's own history, and then the diverged ones, oldest first.
///
/// # Errors
/// `BadUrl`, `BadOptions` or `Storage` if the bucket is unusable.
pub fn histories(
    url: &str,
    options: &str,
    should_continue: ShouldContinue<'_>,
) -> Result<Vec<History>, RemoteError> {
    let bucket = Bucket::open(url, options)?;
    let mut folders = list(&bucket, should_continue)?;
    folders.push(HistoryFolder {
        kind: HistoryKind::Current,
        bucket,
        is_acknowledged: false,
    });
    let mut histories = Vec::new();
    for folder in folders {
        histories.extend(folder.describe(should_continue)?);
    }
    histories.sort_by_key(|history| {
        let newest_ms = history.newest.map(|(_, time_ms)| time_ms);
        (history.kind != HistoryKind::Current, newest_ms)
    });
    Ok(histories)
}

/// Acknowledges the prefix's diverged histories and its owners that did not finish, so that they
/// are no longer reported as a problem. The histories stay restorable. Returns the number of both
/// that had not been acknowledged.
///
/// # Errors
/// `BadUrl`, `BadOptions` or `Storage` if the bucket is unusable. Some may have been marked then.
pub fn acknowledge(
    url: &str,
    options: &str,
    should_continue: ShouldContinue<'_>,
) -> Result<usize, RemoteError> {
    let bucket = Bucket::open(url, options)?;
    let mut folders = list(&bucket, should_continue)?;
    folders.retain(HistoryFolder::is_unresolved);
    for folder in &folders {
        folder
            .bucket
            .put(ACKNOWLEDGED, Vec::new(), should_continue)?;
    }
    Ok(folders.len() + acknowledge_unfinished(&bucket, should_continue)?)
}

/// Removes the unfinished owners from the lease, and returns their number. The holder's next
/// renewal continues from that lease.
fn acknowledge_unfinished(
    bucket: &Bucket,
    should_continue: ShouldContinue<'_>,
) -> Result<usize, RemoteError> {
    loop {
        let Some((bytes, version)) = bucket.get(LEASE_NAME, should_continue)? else {
            return Ok(0);
        };
        let mut record: LeaseRecord = serde_json::from_slice(&bytes).unwrap_or_default();
        let owners = std::mem::take(&mut record.unfinished);
        if owners.is_empty() {
            return Ok(0);
        }
        // The write fails if the holder has renewed the lease since it was read.
        let written = bucket.swap(LEASE_NAME, &version, record.encode(), should_continue)?;
        if written.is_some() {
            return Ok(owners.len());
        }
    }
}

/// Counts the diverged histories that are not acknowledged, for the status of the directory
/// `store`. After a failure, the previous count remains, because uploads do not depend on it.
pub(crate) fn record_diverged(bucket: &Bucket, store: &Path, should_continue: ShouldContinue<'_>) {
    let record = || -> Result<(), RemoteError> {
        let mut folders = list(bucket, should_continue)?;
        folders.retain(HistoryFolder::is_unresolved);
        Ok(DivergedCount(folders.len() as u64).write(bucket.disk(), store)?)
    };
    if let Err(error) = record() {
        tracing::warn!(%error, "cannot count the diverged histories");
    }
}

/// Returns the histories beside the prefix's own.
pub(crate) fn list(
    bucket: &Bucket,
    should_continue: ShouldContinue<'_>,
) -> Result<Vec<HistoryFolder>, RemoteError> {
    let objects = bucket.below(DIVERGED_FOLDER).list(should_continue)?;
    let folders_with = |object_name: &str| -> BTreeSet<&str> {
        let paths = objects
            .iter()
            .filter_map(|object| object.name.split_once('/'));
        paths
            .filter(|(_, name)| *name == object_name)
            .map(|(folder, _)| folder)
            .collect()
    };
    let acknowledged = folders_with(ACKNOWLEDGED);
    let mut folders = Vec::new();
    for name in folders_with(ROOT_NAME) {
        let kinds = [HistoryKind::Replaced, HistoryKind::Diverged];
        if let Some(kind) = kinds.into_iter().find(|kind| name.starts_with(kind.name())) {
            folders.push(HistoryFolder {
                kind,
                bucket: bucket.below(&format!("{DIVERGED_FOLDER}/{name}")),
                is_acknowledged: acknowledged.contains(name),
            });
        }
    }
    Ok(folders)
}

/// Returns the URL of each diverged history, even if it is incomplete.
pub(crate) fn folders(
    bucket: &Bucket,
    should_continue: ShouldContinue<'_>,
) -> Result<Vec<String>, RemoteError> {
    let diverged = bucket.below(DIVERGED_FOLDER);
    let objects = diverged.list(should_continue)?;
    let data = objects
        .iter()
        .filter_map(|object| object.name.split_once('/'))
        .filter(|(_, name)| *name == ROOT_NAME || is_collectable(name));
    Ok(BTreeSet::from_iter(data.map(|(folder, _)| folder))
        .iter()
        .map(|name| diverged.below(name).url().to_owned())
        .collect())
}

/// Returns the folder of a history, relative to the prefix.
pub(crate) fn folder_name(kind: HistoryKind, id: u64) -> String {
    format!("{DIVERGED_FOLDER}/{}-{id:016x}", kind.name())
}

/// Copies the published history into a folder of this `kind`. The expiry of a replaced history is
/// scheduled in `state`, which will replace it. A retry copies only the objects that are missing.
pub(crate) fn keep(
    bucket: &Bucket,
    kind: HistoryKind,
    state: &mut BucketState,
    should_continue: ShouldContinue<'_>,
) -> Result<(), RemoteError> {
    let published = match BucketState::read(bucket, should_continue)? {
        Some(published) if published.root.number == state.root.number => published,
        // Another writer has changed the root since `state` was read.
        _ => {
            return Err(RemoteError::ConcurrentUpload {
                url: bucket.url().to_owned(),
            });
        }
    };

    // Write the root last, because a folder counts as a history once it has one.
    let root = published.root.encode();
    let mut missing = published.referenced();
    let name = folder_name(kind, own_checksum(&root));
    let diverged = bucket.below(&name);
    for object in diverged.list(should_continue)? {
        missing.remove(&object.name);
    }
    diverged.copy_from_parent(&Vec::from_iter(missing), should_continue)?;
    diverged.put(ROOT_NAME, root, should_continue)?;
    tracing::warn!(
        url = diverged.url(),
        "the bucket's history is replaced; a copy is kept"
    );
    if kind == HistoryKind::Replaced {
        state.index.garbage.push((bucket.disk().now_ms(), name));
    }
    Ok(())
}

/// Returns the time before which a replaced history has expired, in milliseconds since the epoch.
pub(crate) fn retained_since(store: &Store) -> Result<i64, RemoteError> {
    let now_ms = store.now_ms();
    let retention_ms = match store.retention()? {
        Retention::Time(ms) => ms,
        Retention::Versions(0) => 0,
        Retention::Versions(_) => DEFAULT_RETENTION_MS,
    };
    Ok(now_ms.saturating_sub_unsigned(retention_ms))
}

/// Selects the objects of the replaced histories that were last written before `since_ms`. Roots
/// come first, so that a history which is partly deleted is not listed.
pub(crate) fn expired(objects: &[ListedObject], since_ms: i64) -> Vec<&ListedObject> {
    let prefix = format!("{DIVERGED_FOLDER}/{}-", HistoryKind::Replaced.name());
    let replaced = objects.iter().filter_map(|object| {
        let (id, name) = object.name.strip_prefix(&prefix)?.split_once('/')?;
        (is_collectable(name) || [ROOT_NAME, LEASE_NAME].contains(&name)).then_some((id, object))
    });
    let retained: BTreeSet<_> = replaced
        .clone()
        .filter(|(_, object)| object.written_ms > since_ms)
        .map(|(id, _)| id)
        .collect();
    let mut expired: Vec<_> = replaced
        .filter(|(id, _)| !retained.contains(id))
        .map(|(_, object)| object)
        .collect();
    expired.sort_by_key(|object| !object.name.ends_with(ROOT_NAME));
    expired
}

/// Deletes the replaced histories that were last written before `since_ms`.
pub(crate) fn delete_expired(
    bucket: &Bucket,
    since_ms: i64,
    should_continue: ShouldContinue<'_>,
) -> Result<(), RemoteError> {
    let objects = bucket.list(should_continue)?;
    for object in expired(&objects, since_ms) {
        bucket.delete(&object.name, should_continue)?;
    }
    Ok(())
}

/// Returns true if the store has every version of the bucket that the retention covers.
pub(crate) fn has_history_of(store: &Store, state: &BucketState) -> Result<bool, RemoteError> {
    let start = store.replication_source().log_start()?.next();
    // The bucket has no log, or the store's log begins no later than the bucket's.
    if state
        .log()
        .next()
        .is_none_or(|first| start <= first.segment)
    {
        return Ok(true);
    }

    // The bucket's log begins earlier. That matters only if the retention reaches back so far.
    // This position follows the whole log, so that it excludes no checkpoint.
    let anywhere = LogPosition {
        version: store.head(),
        segment: Version(u64::MAX),
        offset: 0,
    };
    let Some(oldest) = store.replication_source().oldest_checkpoint(anywhere)? else {
        return Ok(false);
    };
    // The store has all retained history if that can be read from its oldest checkpoint.
    Ok(store
        .replication_source()
        .retention_base(&[(oldest.version, oldest.time_ms)])?
        .is_some())
}
