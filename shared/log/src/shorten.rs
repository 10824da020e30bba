//! Ending a log earlier that nobody has open, such as a copy that is to show an older version, and
//! finding where a piece of one ends.

use std::path::Path;

use maniac_base::Version;
use maniac_disk::{Disk, Open};

use crate::entry::{self, Checked, Header};
use crate::error::LogError;
use crate::segment::{HEADER, segment_path};

/// Cuts a segment, the last one of its log, behind the last whole group of entries that are all to be kept. Gives the
/// newest version that is left, which is in front of the segment if it has none. Needs no key.
pub fn shorten(
    disk: &dyn Disk,
    store: &Path,
    segment: Version,
    mut keep: impl FnMut(&Header) -> bool,
) -> Result<Version, LogError> {
    let path = segment_path(store, segment);
    let file = disk.open(&path, Open::Write).map_err(LogError::io(&path, "open"))?;
    let length = file.stat().map_err(LogError::io(&path, "look at"))?.length;
    let (mut at, mut end) = (HEADER, HEADER);
    let mut last = Version(segment.0 - 1);
    while at < length {
        let mut read =
            |from: u64, buffer: &mut [u8]| file.read_exact_at(buffer, at + from).map_err(LogError::io(&path, "read"));
        let Checked::Whole(header) = entry::check(length - at, &mut read)? else {
            return Err(LogError::corrupt(&path, at, "there is no whole entry"));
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

/// The header of the last of some entries, if all of them are whole. Needs no key.
pub fn last_entry(mut entries: &[u8]) -> Option<Header> {
    loop {
        let mut read = |from: u64, buffer: &mut [u8]| {
            buffer.copy_from_slice(&entries[from as usize..][..buffer.len()]);
            Ok(())
        };
        let Ok(Checked::Whole(header)) = entry::check(entries.len() as u64, &mut read) else { return None };
        entries = &entries[header.length as usize..];
        if entries.is_empty() {
            return Some(header);
        }
    }
}
