//! Tells a copied log that ends early from a damaged one, and keeps what recovery cuts from a copy.
//!
//! `cp` and `tar` read a store's files one after another, so the `HEAD` of a copy may count entries
//! that were written after its log was read. See docs/format.md#copies.

use std::path::{Path, PathBuf};

use maniac_base::Version;
use maniac_disk::Disk;

use crate::entry::Checked;
use crate::error::LogError;
use crate::head::{LogEnd, StaleHead};
use crate::segment::{self, Segment};

/// Ends the names of the files in `log/` that hold what was cut from a copy.
pub const TAIL_SUFFIX: &str = ".tail";

const CHECKSUM_BYTES: u64 = 8;
const BUFFER_BYTES: u64 = 1 << 20;

/// What the files of a copied store show about the end of its log.
#[derive(Clone, Copy, Debug)]
pub struct CopiedEnd {
    /// The newest version that the original is known to have made durable.
    pub durable: Version,
    /// True if the last valid entry is followed by one that is altered, and not merely incomplete.
    pub is_damaged: bool,
}

impl CopiedEnd {
    /// Examines the last segment, whose valid entries end at `offset`. Returns `None` if the store
    /// has the `HEAD` that was created in it.
    pub(crate) fn of(
        segment: &Segment,
        offset: u64,
        old_head: Option<StaleHead>,
    ) -> Result<Option<CopiedEnd>, LogError> {
        if old_head.as_ref().is_some_and(|head| !head.copied) {
            return Ok(None);
        }
        Ok(Some(CopiedEnd {
            durable: old_head.unwrap_or_default().durable,
            is_damaged: !is_incomplete(segment, offset)?,
        }))
    }
}

/// Returns true if the store is a copy whose entry at `offset` was written after the log was read.
pub(crate) fn ends_early(
    segment: &Segment,
    offset: u64,
    old_head: &StaleHead,
) -> Result<bool, LogError> {
    Ok(old_head.copied && is_incomplete(segment, offset)? && !reaches(segment, old_head.end)?)
}

/// Returns true if the first invalid entry from `offset` on lacks bytes, and is not altered.
fn is_incomplete(segment: &Segment, mut offset: u64) -> Result<bool, LogError> {
    while let Checked::Valid(header) = segment.check(offset)? {
        offset += header.length;
    }
    segment.is_missing_from(offset)
}

/// Returns true if a segment has the last checksum before `end`, as the copy of a closed store has.
fn reaches(segment: &Segment, end: LogEnd) -> Result<bool, LogError> {
    if end.segment != segment.first || end.position <= segment::HEADER {
        return Ok(false);
    }
    let checksum = end.position - CHECKSUM_BYTES;
    Ok(end.position <= segment.file_length()? && !segment.is_zero(checksum, end.position)?)
}

/// Copies what follows `end` into a file of its own, durably. The file may be empty, and then only
/// records that the log has ended early.
pub(crate) fn keep_tail(
    disk: &dyn Disk,
    store: &Path,
    segment: &Segment,
    end: LogEnd,
) -> Result<(), LogError> {
    let directory = segment::log_dir(store);
    let prefix = format!("{:016x}-", end.version.next().0);
    let (path, file) = disk
        .create_temporary(&directory, &prefix, TAIL_SUFFIX)
        .map_err(LogError::io(&directory, "create a file in"))?;

    if !segment.is_zero_from(end.position)? {
        let length = segment.file_length()?;
        let mut buffer = vec![0; BUFFER_BYTES as usize];
        for offset in (end.position..length).step_by(buffer.len()) {
            let block = &mut buffer[..(length - offset).min(BUFFER_BYTES) as usize];
            segment.read(offset, block)?;
            file.write_all_at(block, offset - end.position)
                .map_err(LogError::io(&path, "write"))?;
        }
    }
    file.sync_all().map_err(LogError::io(&path, "fsync"))?;
    segment::sync_dir(disk, &directory)
}

/// Lists the files that hold what was cut from a store, in the order of their versions.
///
/// # Errors
/// Fails if the log's directory cannot be listed.
pub fn kept_tails(disk: &dyn Disk, store: &Path) -> Result<Vec<PathBuf>, LogError> {
    let directory = segment::log_dir(store);
    let mut names = disk
        .list(&directory)
        .map_err(LogError::io(&directory, "list"))?;
    names.retain(|name| name.to_string_lossy().ends_with(TAIL_SUFFIX));
    names.sort_unstable();
    Ok(names.iter().map(|name| directory.join(name)).collect())
}
