//! Replaces closed [segments](crate::Segment) with compressed ones.
//!
//! A compressed segment has the same contents in another order, and keeps every entry's offset.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use maniac_base::Version;
use maniac_crypto::DataKey;
use maniac_disk::{Open, discard_temporary};

use crate::compressed::blocks::{BlockCipher, BlockWriter};
use crate::compressed::directory::frame_order;
use crate::compressed::footer::Footer;
use crate::entry::{Defect, EntryRef, FrameRef};
use crate::error::LogError;
use crate::files::LogFiles;
use crate::lock::{LockFile, LockName};
use crate::open_mode::OpenMode;
use crate::segment::{HEADER, Segment, SegmentInfo, log_dir, segment_path, with_compression};

/// The name is fixed, so that the next attempt overwrites what a killed process has left.
const TEMPORARY: &str = "compressed.new";
/// The pages of the source that have been read are released after this many bytes.
const MAX_MAPPED_BYTES: usize = 64 << 20;

/// Compresses the segments of a log. It uses only the log's files, and does not keep the log open.
#[derive(Clone)]
pub struct SegmentCompressor {
    files: Arc<LogFiles>,
}

/// A segment that is no longer appended to, and that is not compressed yet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ClosedSegment {
    /// The version of its first entry.
    pub first: Version,
    /// The creation time of the next segment, in milliseconds since the Unix epoch.
    pub closed_ms: i64,
}

impl SegmentCompressor {
    pub(crate) fn new(files: Arc<LogFiles>) -> SegmentCompressor {
        SegmentCompressor { files }
    }

    /// Returns the segments between the newest compressed one and the segment `end`, oldest first.
    ///
    /// # Errors
    /// `Io` if the operating system reports an error.
    pub fn pending(&self, end: Version) -> Result<Vec<ClosedSegment>, LogError> {
        let mut pending = Vec::new();
        // Walk backwards, because a segment was closed when its successor was created.
        let mut successor_created_ms = None;
        let segments = self.files.list()?;
        for first in segments.into_iter().rev().skip_while(|first| *first > end) {
            let info = match SegmentInfo::read(&**self.files.disk(), self.files.path(), first) {
                // The segment was purged after the listing, so the walk ends here.
                Err(error) if error.is_missing_file() => None,
                info => info?,
            };
            // Stop at the first segment that is compressed, gone or unreadable.
            let Some(info) = info.filter(|info| !info.is_compressed) else {
                break;
            };
            if let Some(closed_ms) = successor_created_ms {
                pending.push(ClosedSegment { first, closed_ms });
            }
            successor_created_ms = Some(info.created_ms);
        }
        pending.reverse();
        Ok(pending)
    }

    /// Compresses a segment whose entries are all visible and durable. The new file is verified,
    /// and then replaces the old one atomically while the lock `exclusion` is held.
    ///
    /// Returns false if the segment is gone or already compressed, or if `should_continue` returned
    /// false.
    ///
    /// # Errors
    /// `Corrupt` if an entry is invalid; `Io` if a file operation fails. The segment stays
    /// readable.
    pub fn compress(
        &self,
        first: Version,
        exclusion: LockName,
        should_continue: &dyn Fn() -> bool,
    ) -> Result<bool, LogError> {
        let disk = &**self.files.disk();
        let locks = LockFile::open(disk, self.files.path())?;
        // Only one process compresses at a time. The locks end when `locks` is dropped.
        locks.lock(LockName::Compress)?;
        let old = match self.files.open_segment(first, OpenMode::ReadOnly) {
            Err(error) if error.is_missing_file() => return Ok(false),
            old => old?,
        };
        if old.compressed_entries().is_some() || old.store != self.files.id() {
            return Ok(false);
        }

        let path = log_dir(self.files.path()).join(TEMPORARY);
        let proceed = || {
            if should_continue() {
                Ok(())
            } else {
                Err(Stopped::Cancelled)
            }
        };
        let replace = || {
            self.write(&old, old.header()?, old.data_key(), &path, &proceed)?;
            self.verify(&old, path.clone(), &proceed)?;
            locks.lock(exclusion)?;
            locks.lock(LockName::Purge)?;
            // The segment may have been purged or re-encrypted meanwhile.
            if !old.is_in_place(disk) {
                return Err(Stopped::Cancelled);
            }
            disk.rename(&path, old.path())
                .map_err(LogError::io(old.path(), "rename into place"))?;
            Ok(self.files.sync_directory()?)
        };
        let Err(stopped) = replace() else {
            return Ok(true);
        };
        discard_temporary(disk, &path);
        match stopped {
            Stopped::Cancelled => Ok(false),
            Stopped::Failed(error) => Err(error),
        }
    }

    /// Replaces a compressed segment with one that has another header and data key. The caller must
    /// prevent concurrent purging and compression.
    pub(crate) fn reencrypt(
        &self,
        old: &Segment,
        header: Vec<u8>,
        key: &DataKey,
    ) -> Result<(), LogError> {
        let disk = &**self.files.disk();
        let dir = log_dir(self.files.path());
        let (path, _) = disk
            .create_temporary(&dir, "segment-", ".new")
            .map_err(LogError::io(&dir, "create a file in"))?;
        let target = segment_path(self.files.path(), old.first);
        let replace = || {
            self.write::<LogError>(old, header, Some(key), &path, &|| Ok(()))?;
            disk.rename(&path, &target)
                .map_err(LogError::io(&target, "rename into place"))
        };
        if let Err(error) = replace() {
            discard_temporary(disk, &path);
            return Err(error);
        }
        self.files.sync_directory()
    }

    /// Writes and syncs the compressed form of `old`. `header` is that of an uncompressed segment.
    fn write<E: From<LogError>>(
        &self,
        old: &Segment,
        header: Vec<u8>,
        key: Option<&DataKey>,
        path: &Path,
        proceed: &dyn Fn() -> Result<(), E>,
    ) -> Result<(), E> {
        let disk = self.files.disk();
        let contents = Contents::read(old)?;
        // The blocks get a key of their own from this salt. A plain segment needs none.
        let salt = if key.is_some() {
            disk.random()
                .map_err(LogError::io(path, "generate random bytes"))?
        } else {
            0
        };
        // Set the header's flag that marks the segment as compressed.
        let header = with_compression(header, true);
        let footer = contents.footer(salt.to_le_bytes());

        let file = disk
            .open(path, Open::Replace)
            .map_err(LogError::io(path, "create"))?;
        let write = |bytes: &[u8], offset| -> Result<(), E> {
            proceed()?;
            file.write_bulk_at(bytes, offset)
                .map_err(LogError::io(path, "write"))?;
            Ok(())
        };
        write(&header, 0)?;
        let mut blocks = BlockWriter::new(
            HEADER,
            key.map(|key| BlockCipher::new(key, &header, &footer)),
            &write,
        );

        // The content is all heads, then all parts, and then the frames by page.
        blocks.push(&contents.heads)?;
        for (offset, entry) in &contents.entries {
            let locate = |defect: Defect| defect.at(old.path(), *offset);
            entry.check_body().map_err(locate)?;
            let parts = entry.parts().map_err(locate)?;
            for part in parts.iter() {
                blocks.push(part)?;
            }
        }
        let mut memory = MappedBytes::default();
        // Versions of one page are stored next to each other, because they compress well together.
        for n in frame_order(contents.frames.iter().map(|(_, frame)| frame.page)) {
            let (entry, frame) = &contents.frames[n];
            let stored = old.stored(*entry, frame)?;
            blocks.push(&stored)?;
            memory.count(stored.len(), old);
        }

        blocks.finish(&footer)?;
        Ok(file.sync_all().map_err(LogError::io(path, "fsync"))?)
    }

    /// Checks that the file at `path` reproduces every byte of `old`.
    fn verify(
        &self,
        old: &Segment,
        path: PathBuf,
        proceed: &dyn Fn() -> Result<(), Stopped>,
    ) -> Result<(), Stopped> {
        let files = &self.files;
        let length = old.file_length()?;
        // The new file gets a block cache of its own.
        let new = Segment::open_file(
            &**files.disk(),
            (files.path(), path),
            old.first,
            OpenMode::ReadOnly,
            files.data_keys(),
            Arc::default(),
        )?;
        let mut memory = MappedBytes::default();
        let compared = new.decompress(0..length, &mut |bytes, at| {
            memory.count(bytes.len(), old);
            if proceed().is_ok() && old.bytes(at, bytes.len() as u64)? == bytes {
                Ok(())
            } else {
                Err(LogError::corrupt(
                    old.path(),
                    at,
                    "the compressed segment would not reproduce this entry",
                ))
            }
        });
        // A cancellation also ends the comparison with an error, so check for that first.
        proceed()?;
        Ok(compared?)
    }
}

/// The reason why a compression did not finish.
enum Stopped {
    Cancelled,
    Failed(LogError),
}

impl From<LogError> for Stopped {
    fn from(error: LogError) -> Stopped {
        Stopped::Failed(error)
    }
}

/// Limits the resident memory of a segment that holds one very large entry.
#[derive(Default)]
struct MappedBytes(usize);

impl MappedBytes {
    /// Counts bytes that were read, and drops the segment's mapped pages at the limit.
    fn count(&mut self, bytes: usize, segment: &Segment) {
        self.0 += bytes;
        if self.0 > MAX_MAPPED_BYTES {
            segment.release();
            self.0 = 0;
        }
    }
}

/// The entries and frames of a closed segment, each with the offset of its entry.
struct Contents<'s> {
    heads: Vec<u8>,
    entries: Vec<(u64, EntryRef<'s>)>,
    frames: Vec<(u64, FrameRef)>,
    end: u64,
}

impl<'s> Contents<'s> {
    fn read(segment: &'s Segment) -> Result<Contents<'s>, LogError> {
        let mut contents = Contents {
            heads: Vec::new(),
            entries: Vec::new(),
            frames: Vec::new(),
            end: HEADER,
        };
        let length = segment.file_length()?;
        // A closed segment has at least one entry, so an empty file fails in the first read.
        while contents.end < length || contents.entries.is_empty() {
            let offset = contents.end;
            let entry = segment.entry(contents.end)?;
            // A newer build wrote this entry, so this one cannot be sure to reproduce it.
            if entry.header.kind.is_none() {
                return Err(
                    Defect::Corrupt("an entry of an unknown kind cannot be compressed")
                        .at(segment.path(), offset),
                );
            }
            entry.append_head(&mut contents.heads);
            contents
                .frames
                .extend(entry.frames().map(|frame| (offset, frame)));
            contents.entries.push((offset, entry));
            contents.end += entry.header.length;
        }
        Ok(contents)
    }

    /// Returns the footer, whose sizes are those of the plaintext without padding or checksums.
    fn footer(&self, salt: [u8; 16]) -> Footer {
        let head_bytes = self.heads.len() as u64;
        let last = self.entries[self.entries.len() - 1].1.header;
        let parts: u64 = self
            .entries
            .iter()
            .flat_map(|(_, entry)| entry.header.plain_part_lengths())
            .sum();
        let frames: u64 = self
            .frames
            .iter()
            .map(|(_, frame)| u64::from(frame.stored.decrypted().bytes()))
            .sum();
        let content_bytes = head_bytes + parts + frames;
        Footer {
            salt,
            original_bytes: self.end,
            head_bytes,
            content_bytes,
            last: last.version,
            time_ms: last.time_ms,
        }
    }
}
