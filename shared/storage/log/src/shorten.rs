//! Examines and truncates [segments](crate::Segment) of a log that is not open, as for a
//! point-in-time restore.

use std::path::Path;
use std::sync::Arc;

use maniac_base::Version;
use maniac_crypto::{DataKeys, GivenKey};
use maniac_disk::{Disk, Open, discard_temporary};

use crate::entry::{self, Checked, Header};
use crate::error::LogError;
use crate::key::{self, Keys};
use crate::open_mode::OpenMode;
use crate::segment::{HEADER, Segment, SegmentInfo, log_dir, segment_path};

/// Opens a segment if it is compressed, and otherwise returns `None`. Only a compressed segment of
/// an encrypted store needs its key.
fn open_compressed(
    disk: &Arc<dyn Disk>,
    store: &Path,
    first: Version,
    key: Option<&GivenKey>,
) -> Result<Option<Segment>, LogError> {
    let Some(info) = SegmentInfo::read(&**disk, store, first)?.filter(|info| info.is_compressed)
    else {
        return Ok(None);
    };
    let key = if info.key.is_some() { key } else { None };
    // Fail with a clear error if the key is missing or wrong.
    key::open(&**disk, store, key)?;
    let keys = match key {
        // Load the keys without registering for rotations, as a read-only store does.
        Some(key) => Some(Keys::begin(disk, store, key, OpenMode::ReadOnly)?),
        None => None,
    };
    let keys = keys.as_ref().map(|keys| keys as &dyn DataKeys);
    Segment::open(&**disk, store, first, OpenMode::ReadOnly, keys).map(Some)
}

/// Passes the header of each entry of a segment to `visit`.
///
/// # Errors
/// `KeyMissing` or `WrongKey` if the segment is compressed and encrypted, and `key` does not suit
/// it. `Corrupt` if an entry is invalid; `Io` if a file operation fails.
pub fn visit_headers(
    disk: &Arc<dyn Disk>,
    (store, key): (&Path, Option<&GivenKey>),
    first: Version,
    mut visit: impl FnMut(&Header),
) -> Result<(), LogError> {
    // For a plain segment, reuse the scan of `shorten`. It removes nothing if all entries are kept.
    let Some(segment) = open_compressed(disk, store, first, key)? else {
        let keep_all = |header: &Header| {
            visit(header);
            true
        };
        shorten(disk, (store, key), first, keep_all)?;
        return Ok(());
    };
    let mut offset = HEADER;
    let end = segment.file_length()?;
    while offset < end {
        let header = segment.entry(offset)?.header;
        visit(&header);
        offset += header.length;
    }
    Ok(())
}

/// Replaces a compressed segment with its original file, without syncing.
fn decompress(disk: &dyn Disk, store: &Path, segment: &Segment) -> Result<(), LogError> {
    let length = segment.file_length()?;
    let dir = log_dir(store);
    let (path, file) = disk
        .create_temporary(&dir, "segment-", ".new")
        .map_err(LogError::io(&dir, "create a file in"))?;
    let mut write = |bytes: &[u8], at| {
        file.write_all_at(bytes, at)
            .map_err(LogError::io(&path, "write"))
    };
    let mut replace = || {
        segment.decompress(0..length, &mut write)?;
        disk.rename(&path, segment.path())
            .map_err(LogError::io(segment.path(), "rename into place"))
    };
    let outcome = replace();
    if outcome.is_err() {
        discard_temporary(disk, &path);
    }
    outcome
}

/// Truncates the last segment of a log before the first atomic group with an entry that `keep`
/// rejects. Returns the newest remaining version. A compressed segment is decompressed first.
///
/// # Errors
/// Fails like [`visit_headers`].
pub fn shorten(
    disk: &Arc<dyn Disk>,
    (store, key): (&Path, Option<&GivenKey>),
    segment: Version,
    mut keep: impl FnMut(&Header) -> bool,
) -> Result<Version, LogError> {
    if let Some(compressed) = open_compressed(disk, store, segment, key)? {
        decompress(&**disk, store, &compressed)?;
    }
    let path = segment_path(store, segment);
    let file = disk
        .open(&path, Open::Write)
        .map_err(LogError::io(&path, "open"))?;
    let length = file.stat().map_err(LogError::io(&path, "stat"))?.length;

    // `end` and `last` advance only after the last entry of an atomic group.
    let mut at = HEADER;
    let mut end = HEADER;
    let mut last = Version(segment.0 - 1);
    while at < length {
        let mut read = |from: u64, buffer: &mut [u8]| {
            file.read_exact_at(buffer, at + from)
                .map_err(LogError::io(&path, "read"))
        };
        let Checked::Valid(header) = entry::check(length - at, &mut read)? else {
            return Err(LogError::corrupt(
                &path,
                at,
                "the entry is incomplete or corrupt",
            ));
        };
        if !keep(&header) {
            break;
        }
        at += header.length;
        if !header.more {
            end = at;
            last = header.version;
        }
    }
    file.set_length(end)
        .map_err(LogError::io(&path, "truncate"))?;
    file.sync_all().map_err(LogError::io(&path, "truncate"))?;
    Ok(last)
}

/// Returns the header of the last of `entries`, or `None` if any is invalid. No key is needed.
pub fn last_entry(mut entries: &[u8]) -> Option<Header> {
    loop {
        let mut read = |from: u64, buffer: &mut [u8]| {
            buffer.copy_from_slice(&entries[from as usize..][..buffer.len()]);
            Ok(())
        };
        let Ok(Checked::Valid(header)) = entry::check(entries.len() as u64, &mut read) else {
            return None;
        };
        entries = &entries[header.length as usize..];
        if entries.is_empty() {
            return Some(header);
        }
    }
}
