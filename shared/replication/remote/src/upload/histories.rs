//! Keeps, lists and expires the diverged histories. See docs/design/buckets.md#diverged-histories.
//!
//! Each is a complete prefix, `aside/KIND-ID`, and refers to no object outside it.

use std::collections::BTreeSet;

use maniac_base::Version;
use maniac_store::{LogPosition, Retention, Store};

use crate::client::bucket::{Bucket, ListedObject, ShouldContinue};
use crate::client::state::BucketState;
use crate::error::RemoteError;
use crate::format::key_file::master_key_id;
use crate::format::{DIVERGED_FOLDER, LEASE_NAME, ROOT_NAME, Root, is_collectable, own_checksum};

/// The kind of a history that the prefix had before it was replaced. It expires.
const REPLACED: &str = "replaced";
/// The kind of a history with commits that never reached the prefix's own. It does not expire.
pub const DIVERGED: &str = "diverged";
/// How long a replaced history is kept if the retention is a number of versions.
const DEFAULT_RETENTION_MS: u64 = 7 * 24 * 60 * 60 * 1000;

/// One restorable history in a prefix.
pub struct History {
    /// The URL from which it can be read and restored.
    pub url: String,
    /// `current`, `replaced` or `diverged`.
    pub kind: String,
    /// Its newest version and that one's time, in milliseconds since the Unix epoch. They are `None`
    /// if its root is unreadable.
    pub newest: Option<(Version, i64)>,
    /// The id of the key that opens it, if it is encrypted.
    pub key_id: Option<u64>,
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
    let diverged = list(&bucket, should_continue)?;
    let mut found = Vec::new();
    for (kind, bucket) in [("current".to_owned(), bucket)].into_iter().chain(diverged) {
        let (newest, key_id) = match bucket
            .get(ROOT_NAME, should_continue)?
            .map(|(bytes, _)| Root::decode(&bytes))
        {
            Some(Ok(Root {
                end, time_ms, key, ..
            })) if end.version > Version(0) => (Some((end.version, time_ms)), master_key_id(&key)),
            Some(Err(_)) => (None, None),
            _ => continue,
        };
        found.push(History {
            url: bucket.url().to_owned(),
            kind,
            newest,
            key_id,
        });
    }
    found.sort_by_key(|history| {
        (
            history.kind != "current",
            history.newest.map(|(_, time_ms)| time_ms),
        )
    });
    Ok(found)
}

/// Returns the kind and the prefix of each diverged history.
pub fn list(
    bucket: &Bucket,
    should_continue: ShouldContinue<'_>,
) -> Result<Vec<(String, Bucket)>, RemoteError> {
    let objects = bucket.below(DIVERGED_FOLDER).list(should_continue)?;
    let history = |object: &ListedObject| {
        let (name, _) = object
            .name
            .split_once('/')
            .filter(|(_, rest)| *rest == ROOT_NAME)?;
        Some((
            name.split_once('-')?.0.to_owned(),
            bucket.below(&format!("{DIVERGED_FOLDER}/{name}")),
        ))
    };
    Ok(objects.iter().filter_map(history).collect())
}

/// Returns the URL of each diverged history, even if it is incomplete.
pub fn folders(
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
pub fn folder_name(kind: &str, id: u64) -> String {
    format!("{DIVERGED_FOLDER}/{kind}-{id:016x}")
}

/// Keeps the published history as a diverged one, and schedules its expiry in `state`, which will
/// replace it. A retry copies only the objects that are still missing.
pub fn keep(
    bucket: &Bucket,
    state: &mut BucketState,
    should_continue: ShouldContinue<'_>,
) -> Result<(), RemoteError> {
    let published = BucketState::read(bucket, should_continue)?
        .filter(|published| published.root.number == state.root.number);
    let published = published.ok_or_else(|| RemoteError::ConcurrentUpload {
        url: bucket.url().to_owned(),
    })?;
    let (root, mut missing) = (published.root.encode(), published.referenced());
    let name = folder_name(REPLACED, own_checksum(&root));
    let diverged = bucket.below(&name);
    for object in diverged.list(should_continue)? {
        missing.remove(&object.name);
    }
    diverged.copy_from_parent(&Vec::from_iter(missing), should_continue)?;
    diverged.put(ROOT_NAME, root, should_continue)?;
    tracing::warn!(
        url = diverged.url(),
        "the bucket's history is replaced; a copy is kept for the retention"
    );
    state.index.garbage.push((bucket.disk().now_ms(), name));
    Ok(())
}

/// Returns the time before which a replaced history has expired, in milliseconds since the epoch.
pub fn retained_since(store: &Store) -> Result<i64, RemoteError> {
    Ok(store
        .now_ms()
        .saturating_sub_unsigned(match store.retention()? {
            Retention::Time(ms) => ms,
            Retention::Versions(0) => 0,
            Retention::Versions(_) => DEFAULT_RETENTION_MS,
        }))
}

/// Selects the objects of the replaced histories that were last written before `since_ms`. Roots
/// come first, so that a history which is partly deleted is not listed.
pub fn expired(objects: &[ListedObject], since_ms: i64) -> Vec<&ListedObject> {
    let prefix = format!("{DIVERGED_FOLDER}/{REPLACED}-");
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
pub fn delete_expired(
    bucket: &Bucket,
    since_ms: i64,
    should_continue: ShouldContinue<'_>,
) -> Result<(), RemoteError> {
    let objects = bucket.list(should_continue)?;
    expired(&objects, since_ms)
        .iter()
        .try_for_each(|object| bucket.delete(&object.name, should_continue))
}

/// Returns true if the store has every version of the bucket that the retention covers.
pub fn has_history_of(store: &Store, state: &BucketState) -> Result<bool, RemoteError> {
    let start = store.replication_source().log_start()?.next();
    if state
        .log()
        .next()
        .is_none_or(|first| start <= first.segment)
    {
        return Ok(true);
    }
    let anywhere = LogPosition {
        version: store.head(),
        segment: Version(u64::MAX),
        offset: 0,
    };
    let Some(oldest) = store.replication_source().oldest_checkpoint(anywhere)? else {
        return Ok(false);
    };
    Ok(store
        .replication_source()
        .retention_base(&[(oldest.version, oldest.time_ms)])?
        .is_some())
}
