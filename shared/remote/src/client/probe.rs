//! Tests that a server implements conditional writes and range reads, on a temporary object.
//!
//! A server that ignores the conditions would let two writers overwrite each other's commits.

use crate::client::bucket::{Bucket, ObjectVersion, ShouldContinue};
use crate::error::RemoteError;

/// Fails with `BadUrl` if the server ignores a condition or a range.
pub fn probe(bucket: &Bucket, should_continue: ShouldContinue<'_>) -> Result<(), RemoteError> {
    // In a folder, Maniac implements the conditions itself.
    if bucket.folder().is_some() {
        return Ok(());
    }
    let name = format!("probe/{:016x}", bucket.disk().random().unwrap_or_default() as u64);
    bucket.put(&name, b"first".to_vec(), should_continue)?;
    let defect = find_defect(bucket, &name, should_continue);
    // The credentials need not allow deletes.
    if let Err(error) = bucket.delete(&name, should_continue) {
        tracing::debug!(%error, "cannot delete the probe object");
    }
    defect?.map_or(Ok(()), |defect| {
        let reason = format!("the server {defect}. Upgrade the server, or use another one");
        Err(RemoteError::BadUrl { url: bucket.url().to_owned(), reason })
    })
}

fn find_defect(
    bucket: &Bucket,
    name: &str,
    should_continue: ShouldContinue<'_>,
) -> Result<Option<&'static str>, RemoteError> {
    let Some((_, stale)) = bucket.get(name, should_continue)? else {
        return Ok(Some("does not return an object that was just written"));
    };
    bucket.put(name, b"second".to_vec(), should_continue)?;
    for (condition, defect) in [
        (stale, "ignores If-Match, so two writers could overwrite each other's commits"),
        (ObjectVersion::ABSENT, "ignores If-None-Match, so two writers could overwrite each other's commits"),
    ] {
        if bucket.swap(name, &condition, b"second".to_vec(), should_continue)?.is_some() {
            return Ok(Some(defect));
        }
    }
    let range = bucket.get_range(name, 1..4, should_continue)?;
    Ok((range != b"eco"[..]).then_some("returns wrong bytes for a range"))
}

/// Returns true if the prefix has the continuous backup of a store.
pub fn has_backup(bucket: &Bucket, should_continue: ShouldContinue<'_>) -> Result<bool, RemoteError> {
    Ok(bucket.get(crate::format::ROOT_NAME, should_continue)?.is_some())
}
