//! Log shipping: exports ranges of entries, and appends them to a byte-identical copy of the log.
//!
//! The copy receives whole entries in order. If the entries that it needs next have been purged, it
//! skips to a later [segment](crate::Segment), and a checkpoint covers the gap.

use std::ops::Range;
use std::path::Path;

use maniac_base::Version;

use crate::appender::Appender;
use crate::cipher::EntryContext;
use crate::entry::{Checked, Defect};
use crate::error::LogError;
use crate::files::LogFiles;
use crate::head::{Head, LogEnd};
use crate::open_mode::OpenMode;
use crate::segment::{self, HEADER, Segment, log_dir, segment_path};
use crate::segment_key::SegmentKey;
use crate::sync::Syncer;
use crate::tail::TailWriter;

/// Copies raw segment bytes between a log and its copy in a bucket. See `Log::shipping`.
pub struct LogShipping<'a> {
    files: &'a LogFiles,
    head: &'a Head,
    syncer: &'a Syncer,
    appender: &'a Appender,
}

impl<'a> LogShipping<'a> {
    pub(crate) fn new(
        files: &'a LogFiles,
        head: &'a Head,
        syncer: &'a Syncer,
        appender: &'a Appender,
    ) -> Self {
        LogShipping {
            files,
            head,
            syncer,
            appender,
        }
    }

    /// Returns a new segment file with the entries at `offsets` of `segment`. There must be at
    /// least one, and all must be visible.
    ///
    /// # Errors
    /// `Corrupt` if stored data is invalid; `Io` if a file cannot be read.
    pub fn excerpt(&self, segment: Version, offsets: Range<u64>) -> Result<Vec<u8>, LogError> {
        let old = self.files.open_segment(segment, OpenMode::ReadOnly)?;
        let oldest = old.entry(offsets.start)?.header;
        // The new segment is named and dated after its first entry.
        let first = oldest.version;
        let created_ms = oldest.time_ms;
        let key = match self.files.data_keys() {
            Some(keys) => Some(SegmentKey::new(
                &**self.files.disk(),
                &log_dir(self.files.path()),
                keys,
            )?),
            None => None,
        };

        let mut file = segment::header(self.files.id(), first, created_ms, key.as_ref()).to_vec();
        let mut offset = offsets.start;
        while offset < offsets.end {
            let entry = old.entry(offset)?;
            let corrupt = |defect: Defect| defect.at(old.path(), offset);
            // An encrypted entry is bound to its position, so it must be re-encrypted.
            let position = file.len() as u64;
            let context = key.as_ref().map(|key| EntryContext {
                cipher: &key.cipher,
                first,
                created_ms,
                offset: position,
            });
            let nonce = self.files.nonce_for(&entry.header)?;
            entry.encode(context.zip(nonce), &corrupt, &mut |bytes| {
                file.extend_from_slice(bytes);
                Ok(())
            })?;
            offset += entry.header.length;
        }
        Ok(file)
    }

    /// Opens a segment. It stays readable and unchanged if its file is replaced or removed.
    ///
    /// # Errors
    /// `Corrupt` if its header is invalid; `Io` if the file cannot be read.
    pub fn segment(&self, first: Version) -> Result<Segment, LogError> {
        self.files.open_segment(first, OpenMode::ReadOnly)
    }

    /// Opens a downloaded segment that is stored at `path`, outside the log.
    ///
    /// # Errors
    /// Fails like `segment`.
    pub fn downloaded_segment(&self, first: Version, path: &Path) -> Result<Segment, LogError> {
        let files = self.files;
        let file = (self.files.path(), path.to_owned());
        // It gets a cache of decompressed blocks of its own.
        Segment::open_file(
            &**files.disk(),
            file,
            first,
            OpenMode::ReadOnly,
            files.data_keys(),
            Default::default(),
        )
    }

    /// Appends the bytes `offset..to` of the original's segment `first`, verifies them, and makes
    /// them visible. `download` writes them to the given file at the same offsets.
    ///
    /// # Errors
    /// `Corrupt` unless the bytes are whole entries that continue the log; `Io`; or the error of
    /// `download`. Nothing is appended then.
    pub fn append_bytes<E: From<LogError>>(
        &self,
        first: Version,
        offset: u64,
        to: u64,
        download: impl FnOnce(&Path) -> Result<(), E>,
    ) -> Result<(), E> {
        self.appender.with_lock(|tail| {
            // Clean up after an interrupted append or a failed fsync.
            tail.repair()?;
            let start = self.head.end();
            // If the active segment is still empty, it already has that name and is continued.
            let starts_segment =
                first == start.version.next() && offset == 0 && first != start.segment;
            let continues_segment = first == start.segment && offset == start.position;
            if !starts_segment && !continues_segment {
                let reason = format!(
                    "the log ends with version {} at byte {}",
                    start.version, start.position
                );
                return Err(LogError::corrupt(
                    &segment_path(self.files.path(), first),
                    offset,
                    reason,
                )
                .into());
            }

            // If this process dies from here on, the next writer discards the partial download.
            self.head.begin_append();
            let downloaded = if starts_segment {
                self.download_segment(tail, first, start, download)
            } else {
                download(&segment_path(self.files.path(), first))
            };
            let end = self.finish_download(tail, downloaded, first, start, to)?;
            self.head.publish(end.version);
            Ok(())
        })
    }

    /// Continues the log, after a gap, with the first `to` bytes of the original's segment `first`.
    /// Readers must already be able to find a checkpoint that covers the gap, and that is no newer
    /// than these entries.
    ///
    /// # Errors
    /// Fails like `append_bytes`, and with `Corrupt` if there is no gap.
    pub fn skip_to<E: From<LogError>>(
        &self,
        first: Version,
        to: u64,
        download: impl FnOnce(&Path) -> Result<(), E>,
    ) -> Result<(), E> {
        self.appender.with_lock(|tail| {
            tail.repair()?;
            let end = self.head.end();
            if first <= end.version.next() {
                let reason = format!(
                    "the log ends with version {}, so there is no gap to skip",
                    end.version
                );
                return Err(
                    LogError::corrupt(&segment_path(self.files.path(), first), 0, reason).into(),
                );
            }

            self.head.begin_append();
            let start = LogEnd {
                version: Version(first.0 - 1),
                ..end
            };
            let downloaded = self.download_segment(tail, first, end, download);
            let end = self.finish_download(tail, downloaded, first, start, to)?;
            // The checkpoint covers everything before the new segment.
            self.head.set_durable(start.version);
            self.head.publish(end.version);
            Ok(())
        })
    }

    /// Closes the active segment, downloads the next one to a temporary file, and renames it.
    fn download_segment<E: From<LogError>>(
        &self,
        tail: &TailWriter,
        first: Version,
        start: LogEnd,
        download: impl FnOnce(&Path) -> Result<(), E>,
    ) -> Result<(), E> {
        tail.close_segment(&*self.syncer.active_segment()?, start)?;
        let dir = log_dir(self.files.path());
        let created = self.files.disk().create_temporary(&dir, "segment-", ".new");
        let (partial, _) = created.map_err(LogError::io(&dir, "create a file in"))?;
        download(&partial)?;
        let path = segment_path(self.files.path(), first);
        self.files
            .disk()
            .rename(&partial, &path)
            .map_err(LogError::io(&path, "rename into place"))?;
        Ok(())
    }

    /// Ends the append. Returns the new end of the log, or discards the downloaded bytes if they
    /// are incomplete or invalid.
    fn finish_download<E: From<LogError>>(
        &self,
        tail: &TailWriter,
        downloaded: Result<(), E>,
        first: Version,
        start: LogEnd,
        to: u64,
    ) -> Result<LogEnd, E> {
        let end = match downloaded {
            Ok(()) => self.checked_end(first, start, to).map_err(E::from),
            Err(error) => Err(error),
        };
        tail.finish_append(end)
    }

    /// Verifies the new entries up to offset `to`, and returns the new end of the log.
    fn checked_end(&self, first: Version, start: LogEnd, to: u64) -> Result<LogEnd, LogError> {
        let segment = self.files.open_segment(first, OpenMode::ReadWrite)?;
        let mut end = if first == start.segment {
            start
        } else {
            LogEnd {
                segment: first,
                position: HEADER,
                ..start
            }
        };
        while end.position < to {
            match segment.check(end.position)? {
                Checked::Valid(header) if header.version == end.version.next() => {
                    end = LogEnd {
                        version: header.version,
                        position: end.position + header.length,
                        ..end
                    };
                }
                Checked::Newer(defect) => return Err(defect.at(segment.path(), end.position)),
                _ => {
                    return Err(LogError::corrupt(
                        segment.path(),
                        end.position,
                        "the downloaded bytes are not the next entry of the log",
                    ));
                }
            }
        }
        Ok(end)
    }
}
