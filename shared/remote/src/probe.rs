//! Tests that a server implements conditional writes and range reads, on a temporary object.
//!
//! A server that ignores the conditions would let two writers overwrite each other's commits.

use maniac_disk::Disk;
use maniac_disk::os::Os;

use crate::bucket::{Bucket, GoOn, Seen};
use crate::error::RemoteError;

/// Fails with `BadUrl` if the server ignores a condition or a range.
pub fn probe(bucket: &Bucket, go_on: GoOn<'_>) -> Result<(), RemoteError> {
    // In a folder, Maniac implements the conditions itself.
    if bucket.folder().is_some() {
        return Ok(());
    }
    let name = format!("probe/{:016x}", Os.random().unwrap_or_default() as u64);
    bucket.put(&name, b"first".to_vec(), go_on)?;
    let defect = find_defect(bucket, &name, go_on);
    // The credentials need not allow deletes.
    let _ = bucket.delete(&name, go_on);
    defect?.map_or(Ok(()), |defect| {
        let reason = format!("the server {defect}. Upgrade the server, or use another one");
        Err(RemoteError::BadUrl { url: bucket.url().to_owned(), reason })
    })
}

fn find_defect(bucket: &Bucket, name: &str, go_on: GoOn<'_>) -> Result<Option<&'static str>, RemoteError> {
    let Some((_, stale)) = bucket.get(name, go_on)? else {
        return Ok(Some("does not return an object that was just written"));
    };
    bucket.put(name, b"second".to_vec(), go_on)?;
    for (condition, defect) in [
        (stale, "ignores If-Match, so two writers could overwrite each other's commits"),
        (Seen::NOTHING, "ignores If-None-Match, so two writers could overwrite each other's commits"),
    ] {
        if bucket.swap(name, &condition, b"second".to_vec(), go_on)?.is_some() {
            return Ok(Some(defect));
        }
    }
    let range = bucket.get_range(name, 1..4, go_on)?;
    Ok((range != b"eco"[..]).then_some("returns wrong bytes for a range"))
}
