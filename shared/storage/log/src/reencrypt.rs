//! Rotates the keys of a log, and re-encrypts its [segments](crate::Segment).
//!
//! A re-encrypted segment keeps every entry's offset, and atomically replaces the old file. Cursors
//! are therefore valid in both files.

use std::sync::Arc;

use maniac_base::Version;
use maniac_crypto::MasterKey;

use crate::appender::Appender;
use crate::compress::SegmentCompressor;
use crate::error::LogError;
use crate::files::LogFiles;
use crate::head::Head;
use crate::open_mode::OpenMode;
use crate::segment::{self, HEADER};
use crate::segment_key::SegmentKey;
use crate::sync::Syncer;

const BUFFER_BYTES: usize = 256 << 10;

/// The log's part of a key rotation. See `Log::rekeying`.
pub struct LogRekeying<'a> {
    files: &'a Arc<LogFiles>,
    head: &'a Head,
    syncer: &'a Syncer,
    appender: &'a Appender,
}

impl<'a> LogRekeying<'a> {
    pub(crate) fn new(
        files: &'a Arc<LogFiles>,
        head: &'a Head,
        syncer: &'a Syncer,
        appender: &'a Appender,
    ) -> Self {
        LogRekeying {
            files,
            head,
            syncer,
            appender,
        }
    }

    /// Replaces the master key and adds a data key. Processes that have the store open continue to
    /// work. The next append starts a segment with the new key; old segments are left to
    /// `reencrypt`.
    ///
    /// Returns false, and changes nothing, if the active segment is empty: it cannot have a
    /// successor.
    ///
    /// # Errors
    /// `NoKeyToChange` if the store is not encrypted. After `Io`, the key may have been changed.
    pub fn rekey(&self, master: &MasterKey) -> Result<bool, LogError> {
        let keys = self.files.keys().ok_or_else(|| LogError::NoKeyToChange {
            path: self.files.path().to_owned(),
        })?;
        self.appender.with_lock(|tail| {
            tail.repair()?;
            if self.head.end().position == HEADER {
                return Ok(false);
            }
            // Sync, so that the segment is not empty after a power failure either.
            self.syncer
                .durable_to(self.head.written(), self.head.truncations())?;
            // Flag the rotation in `HEAD` first, so that each writer reloads `KEY` before it
            // appends.
            self.head.begin_rekey();
            keys.change(master)?;
            Ok(true)
        })
    }

    /// Returns the first versions of the segments that are encrypted with an old data key.
    ///
    /// # Errors
    /// `Io` if the operating system reports an error.
    pub fn with_older_keys(&self) -> Result<Vec<Version>, LogError> {
        let Some(keys) = self.files.keys() else {
            return Ok(Vec::new());
        };
        let newest = keys.newest_number();
        let mut outdated = Vec::new();
        for first in self.files.list()? {
            match segment::key_of(&**self.files.disk(), self.files.path(), first) {
                Ok(key) if key < newest => outdated.push(first),
                Ok(_) => {}
                // The segment was purged concurrently, and needs no key any more.
                Err(error) if error.is_missing_file() => {}
                Err(error) => return Err(error),
            }
        }
        Ok(outdated)
    }

    /// Re-encrypts a segment with the newest data key. Returns false if it is the last segment, or
    /// has entries that are not yet visible and durable. The caller must prevent concurrent
    /// purging and compression.
    ///
    /// # Errors
    /// `Corrupt` if an entry is invalid; `Io` if a file operation fails.
    pub fn reencrypt(&self, first: Version) -> Result<bool, LogError> {
        self.appender.check_process()?;
        let stable = self.head.visible().min(self.head.durable());
        let next = self.files.list()?.into_iter().find(|later| *later > first);
        // A segment's last version is the one before its successor's first.
        if next.is_none_or(|next| next.0 - 1 > stable.0) {
            return Ok(false);
        }

        let old = self.files.open_segment(first, OpenMode::ReadOnly)?;
        if old.compressed_entries().is_some()
            && let Some(keys) = self.files.data_keys()
        {
            // The entries keep their nonces, which is safe because the new salt gives a new key.
            let key = SegmentKey::new(&**self.files.disk(), old.path(), keys)?;
            let header = segment::header(old.store, first, old.created_ms, Some(&key));
            let compressor = SegmentCompressor::new(self.files.clone());
            compressor.reencrypt(&old, header.to_vec(), &key.data_key)?;
            return Ok(true);
        }

        // Encrypt each entry again, at the same offset of a new file.
        let new = self.files.begin_segment()?;
        let end = old.file_length()?;
        let mut offset = HEADER;
        let mut written = HEADER;
        let mut buffer = Vec::with_capacity(2 * BUFFER_BYTES);
        let mut sink = |bytes: &[u8]| {
            buffer.extend_from_slice(bytes);
            if buffer.len() >= BUFFER_BYTES {
                new.write(&buffer, written)?;
                written += buffer.len() as u64;
                buffer.clear();
            }
            Ok::<_, LogError>(())
        };
        while offset < end {
            let entry = old.entry(offset)?;
            let context = new
                .context_at(first, old.created_ms, offset)
                .expect("the store is encrypted");
            let nonce = self
                .files
                .nonce_for(&entry.header)?
                .expect("the entry is encrypted");
            entry.encode(
                Some((context, nonce)),
                &|defect| defect.at(old.path(), offset),
                &mut sink,
            )?;
            offset += entry.header.length;
        }
        new.write(&buffer, written)?;
        new.finish(old.store, first, old.created_ms)?;
        // Drop the old file's pages from resident memory.
        old.release();
        Ok(true)
    }

    /// Removes the old data keys once no file has used them for a grace period. The caller ensures
    /// that no file outside the log uses one, or is being written.
    ///
    /// # Errors
    /// `ReadOnly` or `Forked` if this process may not write; `Io` if a file operation fails.
    pub fn retire_old_keys(&self) -> Result<(), LogError> {
        let Some(keys) = self.files.keys() else {
            return Ok(());
        };
        self.appender
            .with_lock(|_| keys.retire_old(!self.with_older_keys()?.is_empty()))
    }
}
