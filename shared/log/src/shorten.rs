//! Examines and truncates segments of a log that is not open, as for a point-in-time restore.

use std::path::Path;

use maniac_base::Version;
use maniac_disk::{Disk, Open};

use crate::entry::{self, Checked, Header};
use crate::error::LogError;
use crate::segment::{HEADER, segment_path};

/// Truncates the last segment of a log before the first atomic group with an entry that `keep`
/// rejects. Returns the newest remaining version. No key is needed.
///
/// # Errors
/// `Corrupt` if an entry is invalid; `Io` if a file operation fails.
pub fn shorten(
    disk: &dyn Disk,
    store: &Path,
    segment: Version,
    mut keep: impl FnMut(&Header) -> bool,
) -> Result<Version, LogError> {
    let path = segment_path(store, segment);
    let file = disk.open(&path, Open::Write).map_err(LogError::io(&path, "open"))?;
    let length = file.stat().map_err(LogError::io(&path, "stat"))?.length;
    let (mut at, mut end) = (HEADER, HEADER);
    let mut last = Version(segment.0 - 1);
    while at < length {
        let mut read =
            |from: u64, buffer: &mut [u8]| file.read_exact_at(buffer, at + from).map_err(LogError::io(&path, "read"));
        let Checked::Valid(header) = entry::check(length - at, &mut read)? else {
            return Err(LogError::corrupt(&path, at, "the entry is incomplete or corrupt"));
        };
        if !keep(&header) {
            break;
        }
        at += header.length;
        if !header.more {
            (end, last) = (at, header.version);
        }
    }
    file.set_length(end).and_then(|()| file.sync_all()).map_err(LogError::io(&path, "truncate"))?;
    Ok(last)
}

/// Returns the header of the last of `entries`, or `None` if any is invalid. No key is needed.
pub fn last_entry(mut entries: &[u8]) -> Option<Header> {
    loop {
        let mut read = |from: u64, buffer: &mut [u8]| {
            buffer.copy_from_slice(&entries[from as usize..][..buffer.len()]);
            Ok(())
        };
        let Ok(Checked::Valid(header)) = entry::check(entries.len() as u64, &mut read) else { return None };
        entries = &entries[header.length as usize..];
        if entries.is_empty() {
            return Some(header);
        }
    }
}
