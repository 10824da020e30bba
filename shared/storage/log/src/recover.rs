//! Crash recovery: finds the end of the log if there is no valid `HEAD`.
//!
//! The last [segment](crate::Segment) is verified entry by entry. Anything after the last valid
//! entry is a torn tail, and is truncated. However, if the old `HEAD` or a later entry shows that
//! more was durable, the log is reported as corrupt. A [copy](crate::copied_log) that merely ends
//! early is exempt.

use std::path::Path;
use std::sync::Arc;

use maniac_base::{StoreId, Version};
use maniac_crypto::DataKeys;
use maniac_disk::Disk;

use crate::copied_log::{ends_early, keep_tail};
use crate::entry::{Checked, Header};
use crate::error::LogError;
use crate::head::{Committed, Head, LogEnd, StaleHead, is_of_another_build, read_stale_head};
use crate::inode_claims::{InodeClaims, SharedFile};
use crate::lock::{LockFile, LockName};
use crate::new_segment::remove_temporary;
use crate::open_mode::OpenMode;
use crate::replica_state::ReplicaState;
use crate::segment::{self, Segment};

/// Opens `HEAD`, or makes one. `lock` is `None` where the store cannot be written.
pub(crate) fn open_head(
    disk: &Arc<dyn Disk>,
    path: &Path,
    id: StoreId,
    lock: Option<&LockFile>,
    claims: &InodeClaims,
    keys: Option<&dyn DataKeys>,
) -> Result<Head, LogError> {
    // A read-only process uses a valid file if there is one. Otherwise it scans the log without
    // repairing it, and keeps the result in private memory.
    let Some(lock) = lock else {
        if let Some(head) = existing_head(disk, path, id, OpenMode::ReadOnly, claims, keys)? {
            head.claim(claims)?;
            return Ok(head);
        }
        let end = find_end(&**disk, path, id, OpenMode::ReadOnly, keys)?;
        let committed = committed(&**disk, path, id, end)?;
        return Ok(Head::private(disk, id, end, committed));
    };
    lock.lock(LockName::Recover)?;
    let opened = open_or_rebuild_head(disk, path, id, lock, claims, keys);
    lock.unlock(LockName::Recover);
    opened
}

/// Opens `HEAD` for writing, or rebuilds it from the log. The caller holds `LockName::Recover`.
fn open_or_rebuild_head(
    disk: &Arc<dyn Disk>,
    path: &Path,
    id: StoreId,
    lock: &LockFile,
    claims: &InodeClaims,
    keys: Option<&dyn DataKeys>,
) -> Result<Head, LogError> {
    if let Some(head) = existing_head(disk, path, id, OpenMode::ReadWrite, claims, keys)? {
        head.claim(claims)?;
        return Ok(head);
    }

    // Builds with different protocols would overwrite each other's entries, so refuse to share.
    if is_of_another_build(&**disk, path, id) && lock.is_held_elsewhere(LockName::Open)? {
        return Err(LogError::OtherBuild {
            path: path.to_owned(),
        });
    }
    // Another process still uses a `HEAD` that has been deleted or overwritten. With a second one,
    // the two would append at the same offset.
    if claims.is_in_use(SharedFile::Head)? {
        return Err(claims.replaced(SharedFile::Head));
    }

    let end = find_end(&**disk, path, id, OpenMode::ReadWrite, keys)?;
    tracing::info!(store = %path.display(), version = %end.version, "rebuilding HEAD from the log");
    let committed = committed(&**disk, path, id, end)?;
    let head = Head::create(disk, path, id, end, committed)?;
    head.claim(claims)?;
    Ok(head)
}

/// Opens `HEAD` if it is valid, and not an older state of the file that was put back.
fn existing_head(
    disk: &Arc<dyn Disk>,
    path: &Path,
    id: StoreId,
    mode: OpenMode,
    claims: &InodeClaims,
    keys: Option<&dyn DataKeys>,
) -> Result<Option<Head>, LogError> {
    let in_use = claims.is_in_use(SharedFile::Head)?;
    let Some(head) = Head::open(disk, path, id, mode, in_use)? else {
        return Ok(None);
    };
    // In both cases, bytes after the recorded end are expected: another process may be appending,
    // or the next writer will discard the interrupted append.
    if in_use || head.append_was_cut_short() {
        return Ok(Some(head));
    }

    // The file is stale if the log continues after the end that it records.
    let end = head.end();
    if segment::list(&**disk, path)?.last() > Some(&end.segment) {
        return Ok(None);
    }
    let continues = Segment::open(&**disk, path, end.segment, OpenMode::ReadOnly, keys)
        .and_then(|segment| has_entry_after(&**disk, path, &segment, end));
    match continues {
        Ok(true) => Ok(None),
        // Ignore an error here. Corruption is reported when the log is read.
        Ok(false) | Err(_) => Ok(Some(head)),
    }
}

/// Returns true if the log continues after `end`, which lies in `segment`.
pub(crate) fn has_entry_after(
    disk: &dyn Disk,
    path: &Path,
    segment: &Segment,
    end: LogEnd,
) -> Result<bool, LogError> {
    let mut start = [0; 8];
    match segment.read(end.position, &mut start) {
        // Zeroes are preallocated space, so the full check is rarely needed.
        Ok(()) => Ok(start != [0; 8] && matches!(segment.check(end.position)?, Checked::Valid(_))),
        Err(LogError::Io { source, .. }) if source.kind() == std::io::ErrorKind::UnexpectedEof => {
            // The file ends here, so the next entry would start a segment of its own.
            let next = end.version.next();
            Ok(next != end.segment && segment::exists(disk, path, next))
        }
        Err(error) => Err(error),
    }
}

/// Returns the prefix of a cluster's log that is known to be committed, or `None` for other logs.
fn committed(
    disk: &dyn Disk,
    path: &Path,
    id: StoreId,
    end: LogEnd,
) -> Result<Option<Committed>, LogError> {
    let Some(state) = ReplicaState::read(disk, path, id)? else {
        return Ok(None);
    };
    // The files of a copy may be from different moments, between which a leader replaced entries.
    // So trust the `HEAD` of a copy only if it ends where the log does.
    let old_head =
        read_stale_head(disk, path, id).filter(|old_head| !old_head.copied || old_head.end == end);
    // Without this node's own `HEAD`, later entries may have been acknowledged to clients.
    let unconfirmed = old_head.is_none_or(|old_head| old_head.copied || old_head.unconfirmed);
    let purged = state.purged.map_or(Version(0), |purged| purged.version);
    // Only committed entries are ever purged.
    let start = segment::list(disk, path)?
        .first()
        .map_or(Version(0), |first| Version(first.0 - 1));
    Ok(Some(Committed {
        version: old_head.unwrap_or_default().visible.max(purged).max(start),
        unconfirmed,
    }))
}

/// Scans the last segment; earlier ones are complete. With `ReadWrite`, truncates a torn tail and
/// syncs the rest.
fn find_end(
    disk: &dyn Disk,
    path: &Path,
    id: StoreId,
    mode: OpenMode,
    keys: Option<&dyn DataKeys>,
) -> Result<LogEnd, LogError> {
    let last = *segment::list(disk, path)?
        .last()
        .expect("the log has a segment");
    let segment = Segment::open(disk, path, last, mode, keys)?;
    // Only a closed segment is compressed, so it must have had a successor.
    if segment.compressed_entries().is_some() {
        return Err(LogError::corrupt(
            segment.path(),
            segment::HEADER,
            "the segments after this one are missing",
        ));
    }
    if segment.store != id {
        return Err(LogError::corrupt(
            segment.path(),
            0,
            "the segment belongs to another store",
        ));
    }

    // Advance over whole atomic groups.
    let mut end = LogEnd {
        version: Version(last.0 - 1),
        segment: last,
        position: segment::HEADER,
    };
    while let Some(group) = valid_group(&segment, end.position)? {
        for header in group {
            if header.version != end.version.next() {
                let reason = format!("version {} follows version {}", header.version, end.version);
                return Err(LogError::corrupt(segment.path(), end.position, reason));
            }
            end = LogEnd {
                version: header.version,
                position: end.position + header.length,
                ..end
            };
        }
    }

    // Decide whether the rest is a torn tail, or lost data.
    let old_head = read_stale_head(disk, path, id);
    // A copy that was interrupted may have no `HEAD`.
    let may_be_copy = old_head.is_none_or(|old_head| old_head.copied);
    let old_head = old_head.unwrap_or_default();
    if !ends_early(&segment, end.position, &old_head)? {
        check_no_data_loss(&segment, end, &old_head)?;
    }

    if mode.is_writable() {
        let has_tail = !segment.is_zero_from(end.position)?;
        if may_be_copy && (has_tail || old_head.durable > end.version) {
            keep_tail(disk, path, &segment, end)?;
        }
        if has_tail {
            tracing::warn!(segment = %segment.path().display(), offset = end.position, "truncating a torn tail");
            segment.truncate(end.position)?;
        }
        segment.sync()?;
        remove_temporary(disk, path)?;
        // The process that created the store may have died before syncing the directories.
        sync_directories(disk, path)?;
    }
    Ok(end)
}

/// Fails if the log ends before a version that is known to have been durable.
fn check_no_data_loss(
    segment: &Segment,
    end: LogEnd,
    old_head: &StaleHead,
) -> Result<(), LogError> {
    // A copy can lack bytes that a writer filled in just behind its reader, which looks like damage.
    let remedy = if old_head.copied {
        format!(
            ". If the store was copied while it was in use, copy it again, or cut this file to {} bytes, \
             which gives up the versions after {}",
            end.position, end.version
        )
    } else {
        String::new()
    };
    let durable = old_head.durable;

    // Each entry records which versions were durable when it was written. Search the rest of the
    // file for one that vouches for the broken entry.
    if !segment.is_zero_from(end.position)?
        && let Some((later, Header { version, .. })) = segment
            .next_entry(end.position, &|header| {
                header.durable_before() > end.version
            })?
    {
        let reason = format!(
            "the entry here is broken, but was durable before version {version} at byte {later}{remedy}"
        );
        return Err(LogError::corrupt(segment.path(), end.position, reason));
    }
    if durable > end.version {
        let reason = format!(
            "the log ends with version {}, but version {durable} was durable, so commits are missing: \
             restore a backup{remedy}",
            end.version
        );
        return Err(LogError::corrupt(segment.path(), end.position, reason));
    }
    Ok(())
}

/// Returns the headers of the atomic group at `offset`, or `None` if any of its entries is invalid.
/// A group never spans segments.
fn valid_group(segment: &Segment, mut offset: u64) -> Result<Option<Vec<Header>>, LogError> {
    let mut group = Vec::new();
    loop {
        match segment.check(offset)? {
            Checked::Valid(header) => {
                offset += header.length;
                group.push(header);
                // `more` marks all but the last entry of a group.
                if !header.more {
                    return Ok(Some(group));
                }
            }
            // An entry of a newer build must not be mistaken for a torn tail.
            Checked::Newer(defect) => return Err(defect.at(segment.path(), offset)),
            Checked::Truncated | Checked::Unwritten | Checked::Corrupt => return Ok(None),
        }
    }
}

/// Syncs the log's directory, the store's directory, and its parent.
pub(crate) fn sync_directories(disk: &dyn Disk, store: &Path) -> Result<(), LogError> {
    segment::sync_dir(disk, &segment::log_dir(store))?;
    segment::sync_dir(disk, store)?;
    let Some(parent) = store.parent() else {
        return Ok(());
    };
    match segment::sync_dir(disk, parent) {
        // A parent directory without read permission cannot be synced, which is no error.
        Err(LogError::Io { source, .. })
            if source.kind() == std::io::ErrorKind::PermissionDenied =>
        {
            Ok(())
        }
        outcome => outcome,
    }
}
