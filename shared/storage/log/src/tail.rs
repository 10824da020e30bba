//! Writes entries at the end of the log, and repairs it after failures.
//!
//! The order of writes is:
//! - A segment is synced before its successor is created.
//! - An entry is written before `HEAD.written` advances.
//! - A `Durability::Full` entry is synced before `HEAD.visible` advances. Other entries are visible
//!   at once, unless they follow such an entry that is not yet synced.

use std::cell::RefCell;
use std::sync::Arc;

use maniac_base::Version;

use crate::cipher::EntryCipher;
use crate::entry::Header;
use crate::error::LogError;
use crate::files::LogFiles;
use crate::head::{Head, LogEnd, TruncationCount};
use crate::inode_claims::{InodeClaims, SharedFile};
use crate::new_entry::{Assigned, NewEntry, Prepared};
use crate::recover::has_entry_after;
use crate::segment::{self, Segment, TARGET_BYTES};
use crate::sync::Syncer;

/// The guarantee that holds when a commit returns, as in `PRAGMA synchronous`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Durability {
    /// The commit is synced, and survives a power failure.
    #[default]
    Full,
    /// The commit survives a process crash, and is synced within a second.
    Normal,
    /// The commit survives a process crash. No sync is scheduled.
    Off,
}

/// Entries up to this size are written into preallocated zeroes, so that the write allocates no
/// blocks and the fsync updates no file length.
pub(crate) const SMALL: u64 = 256 << 10;

/// A group of entries to append atomically.
pub struct Proposal<'a> {
    /// The entries, each with the result of `Log::prepare` if that was called.
    pub entries: Vec<(NewEntry<'a>, Option<Box<Prepared>>)>,
    /// The commit time, in milliseconds since the Unix epoch.
    pub time_ms: i64,
}

/// An entry whose header is assigned, and that is about to be written.
pub(crate) struct PendingEntry<'a> {
    pub header: Header,
    pub new_entry: NewEntry<'a>,
    pub prepared: Option<Box<Prepared>>,
}

/// The result of an append.
#[derive(Clone, Copy, Debug)]
pub struct AppendedRange {
    /// The end of the log before the append.
    pub start: LogEnd,
    /// The end of the log after the append.
    pub end: LogEnd,
    /// The truncation count at the time of the append.
    pub truncations: TruncationCount,
    /// True if the entries are already visible.
    pub published: bool,
}

/// Writes and repairs the end of the log. It is reachable only while the append lock is held.
pub(crate) struct TailWriter {
    files: Arc<LogFiles>,
    head: Arc<Head>,
    claims: Arc<InodeClaims>,
    syncer: Arc<Syncer>,
}

impl TailWriter {
    pub(crate) fn new(
        files: Arc<LogFiles>,
        head: Arc<Head>,
        claims: Arc<InodeClaims>,
        syncer: Arc<Syncer>,
    ) -> Self {
        TailWriter {
            files,
            head,
            claims,
            syncer,
        }
    }

    /// Recovers from an interrupted append or a failed fsync, and picks up a rotated key.
    pub(crate) fn repair(&self) -> Result<(), LogError> {
        if self.head.append_was_cut_short() {
            tracing::warn!(store = %self.files.path().display(), "discarding an interrupted append");
            self.discard_partial_append()?;
        }
        if self.head.sync_has_failed() {
            self.discard_unsynced()?;
            self.syncer.rewrite()?;
        }
        // Until the active segment has the new key, only this flag announces a rotation.
        if self.head.is_rekeying()
            && let Some(keys) = self.files.keys()
        {
            keys.reload()?;
            if self.syncer.active_segment()?.key() == Some(keys.newest_number()) {
                self.head.end_rekey();
            }
        }
        Ok(())
    }

    /// Assigns versions to a proposal's entries and writes them. They are visible at once, unless
    /// they or earlier entries wait for an fsync.
    pub(crate) fn append(
        &self,
        durability: Durability,
        proposal: Proposal<'_>,
    ) -> Result<AppendedRange, LogError> {
        let start = self.head.end();
        let time_ms = proposal.time_ms;
        let durable = self.head.durable();
        let count = proposal.entries.len();
        let is_encrypted = self.files.keys().is_some();
        let is_recovered = self.head.is_recovered();
        let mut entries = Vec::with_capacity(count);
        for (n, (new_entry, prepared)) in proposal.entries.into_iter().enumerate() {
            let version = Version(start.version.0 + 1 + n as u64);
            let header = new_entry.header(Assigned {
                version,
                time_ms,
                durable,
                more: n + 1 < count,
                after_recovery: n == 0 && is_recovered,
                encrypted: is_encrypted,
            });
            entries.push(PendingEntry {
                header,
                new_entry,
                prepared,
            });
        }
        let end = self.write_with_headers(start, entries)?;
        if is_recovered && count > 0 {
            self.head.clear_recovered();
        }

        // Visible entries are never truncated, so none may follow an entry that still can be.
        // `full` is the newest version that was written with `Durability::Full`.
        let published = durability != Durability::Full && self.head.full() <= self.head.durable();
        if published {
            self.head.publish(end.version);
        } else if durability == Durability::Full {
            self.head.set_full(end.version);
        }
        Ok(AppendedRange {
            start,
            end,
            truncations: self.head.truncations(),
            published,
        })
    }

    /// Writes entries whose headers are already assigned, either all or none.
    pub(crate) fn write_with_headers(
        &self,
        start: LogEnd,
        entries: Vec<PendingEntry<'_>>,
    ) -> Result<LogEnd, LogError> {
        self.begin_append()?;
        self.finish_append(self.write_entries(start, entries))
    }

    /// Marks the start of an append. Fails if `HEAD` was overwritten by an older state of itself,
    /// because the append would then destroy commits.
    pub(crate) fn begin_append(&self) -> Result<(), LogError> {
        let segment = self.syncer.active_segment()?;
        if has_entry_after(
            &**self.files.disk(),
            self.files.path(),
            &segment,
            self.head.end(),
        )? {
            return Err(self.claims.replaced(SharedFile::Head));
        }
        self.head.begin_append();
        Ok(())
    }

    /// Records the new end of the log or, if writing failed, discards the partial append.
    pub(crate) fn finish_append<E: From<LogError>>(
        &self,
        written: Result<LogEnd, E>,
    ) -> Result<LogEnd, E> {
        match written {
            Ok(end) => {
                self.head.end_append(end);
                Ok(end)
            }
            Err(error) => {
                // If this also fails, the flag stays set and the next writer repairs the log.
                self.discard_partial_append()?;
                Err(error)
            }
        }
    }

    /// Writes entries from `start` on, in a new segment if necessary, and returns the new end. A
    /// *prepared* entry already has its body in a temporary segment of its own.
    fn write_entries(
        &self,
        start: LogEnd,
        entries: Vec<PendingEntry<'_>>,
    ) -> Result<LogEnd, LogError> {
        let mut segment = self.syncer.active_segment()?;
        let mut end = start;
        let bytes: u64 = entries.iter().map(|entry| entry.header.length).sum();

        // A segment is named after its first version, so an empty one cannot have a successor.
        let is_empty = start.position == segment::HEADER;
        let is_single = entries.len() == 1;
        let newest_key = self.files.keys().map(|keys| keys.newest_number());
        let has_old_key = segment.key() < newest_key;
        let needs_new_segment = !is_empty && (has_old_key || start.position + bytes > TARGET_BYTES);

        // Several small entries are combined into one write.
        let gathered = (!is_single && bytes <= SMALL)
            .then(|| RefCell::new(Vec::with_capacity(bytes as usize)));
        for PendingEntry {
            header,
            new_entry,
            prepared,
        } in entries
        {
            // A prepared body is unusable if the key has been rotated since it was written.
            let prepared = prepared
                .filter(|prepared| is_single && !is_empty && prepared.segment.key() >= newest_key);

            // An atomic group never spans segments, so only its first entry can start one.
            if end == start && (needs_new_segment || prepared.is_some()) {
                self.close_segment(&segment, start)?;
                if let Some(prepared) = prepared {
                    return self.finish_prepared(*prepared, &header, &new_entry);
                }
                end = LogEnd {
                    version: start.version,
                    segment: header.version,
                    position: segment::HEADER,
                };
                segment = Arc::new(self.files.create_segment(header.version, header.time_ms)?);
            } else if header.length <= SMALL {
                preallocate(&segment, end.position, header.length)?;
            }

            let write = |bytes: &[u8], offset| match &gathered {
                Some(gathered) => {
                    gathered.borrow_mut().extend_from_slice(bytes);
                    Ok(())
                }
                None => segment.write(bytes, offset),
            };
            // Both are `None` if the store is not encrypted.
            let context = segment.context_at(end.position);
            let nonce = self.files.nonce_for(&header)?;
            let head = header.head(new_entry.frames(header.encrypted), context.zip(nonce));
            let cipher = context.zip(nonce).map(|(context, nonce)| EntryCipher {
                cipher: context.cipher,
                nonce,
            });
            end.position = new_entry.write_body(header, cipher, head, end.position, &write)?;
            end.version = header.version;
        }
        if let Some(gathered) = gathered {
            segment.write(&gathered.borrow(), end.position - bytes)?;
        }
        Ok(end)
    }

    /// Writes the head of an entry whose body is prepared, and makes its file the active segment.
    fn finish_prepared(
        &self,
        prepared: Prepared,
        header: &Header,
        new_entry: &NewEntry<'_>,
    ) -> Result<LogEnd, LogError> {
        let Prepared { segment, nonce } = prepared;
        let context = segment.context_at(header.version, header.time_ms, segment::HEADER);
        // The body has left a gap for the entry's head.
        let head = header.head(new_entry.frames(header.encrypted), context.zip(nonce));
        segment.write(&head, segment::HEADER)?;
        segment.finish(self.files.id(), header.version, header.time_ms)?;
        Ok(LogEnd {
            version: header.version,
            segment: header.version,
            position: segment::HEADER + header.length,
        })
    }

    /// Truncates the active segment to `end` and syncs it, before its successor is created.
    pub(crate) fn close_segment(&self, segment: &Segment, end: LogEnd) -> Result<(), LogError> {
        // After a failed fsync, another one would succeed without writing the lost pages. So check
        // for a failure while no other fsync can run.
        let _syncs_stopped = self.syncer.stop_syncs()?;
        if self.head.sync_has_failed() {
            return Err(self.syncer.cannot_sync());
        }
        segment.truncate(end.position)?;
        self.syncer.sync_segment(segment)?;
        self.head.set_durable(end.version);
        Ok(())
    }

    /// Removes all bytes and segments after the end that `HEAD` records.
    pub(crate) fn discard_partial_append(&self) -> Result<(), LogError> {
        let end = self.head.end();
        let segments = self.files.list()?;
        let later: Vec<Version> = segments
            .into_iter()
            .filter(|first| *first > end.segment)
            .collect();
        for first in later.iter() {
            self.files.remove_segment(*first)?;
        }
        if !later.is_empty() {
            // A removed segment must not reappear after a power failure, following newer entries.
            self.files.sync_directory()?;
        }
        self.syncer.active_segment()?.truncate(end.position)?;
        self.head.end_append(end);
        Ok(())
    }

    /// Discards the entries that are neither visible nor durable, after a failed fsync.
    pub(crate) fn discard_unsynced(&self) -> Result<(), LogError> {
        // A concurrent fsync must not mark these versions, or their replacements, as durable.
        let _syncs_stopped = self.syncer.stop_syncs()?;
        let end = self.head.end();
        let keep = self.head.visible().max(self.head.durable());
        if end.version == keep {
            return Ok(());
        }
        // Earlier segments are durable, so only the active one is affected.
        let segment = self.syncer.active_segment()?;
        let position = end_of(&segment, keep)?;
        tracing::warn!(store = %self.files.path().display(), after = %keep, "discarding entries after a failed fsync");
        // If this process dies from here on, the next writer completes the removal.
        self.head.begin_append();
        // `cut` moves the end in `HEAD`, and counts a truncation.
        self.head.cut(LogEnd {
            version: keep,
            segment: end.segment,
            position,
        });
        // Keep the file's length: a transaction may still read these bytes through the mapping.
        zero(&segment, position, end.position)?;
        self.head.end_append(self.head.end());
        Ok(())
    }
}

/// Returns the offset after `version`, in a segment that contains it or starts right after it.
pub(crate) fn end_of(segment: &Segment, version: Version) -> Result<u64, LogError> {
    let mut last = Version(segment.first.0 - 1);
    let mut position = segment::HEADER;
    while last < version {
        let entry = segment.entry(position)?;
        last = entry.header.version;
        position += entry.header.length;
    }
    Ok(position)
}

/// Overwrites the bytes `from..to` with zeroes.
pub(crate) fn zero(segment: &Segment, from: u64, to: u64) -> Result<(), LogError> {
    for at in (from..to).step_by(BUFFER_BYTES) {
        let length = (to - at).min(BUFFER_BYTES as u64) as usize;
        segment.write(&[0; BUFFER_BYTES][..length], at)?;
    }
    Ok(())
}

/// The size of each write of zeroes. Linux caches a write as one folio, and every later write into
/// a large folio iterates over all of its blocks.
const BUFFER_BYTES: usize = 16 << 10;

/// Extends the file with zeroes if the next entry does not fit. The amount grows with the segment,
/// because any excess is wasted when a checkpoint closes it.
fn preallocate(segment: &Segment, position: u64, length: u64) -> Result<(), LogError> {
    // The cached length saves a system call in the common case.
    if segment.reaches(position + length) {
        return Ok(());
    }
    let file_length = segment.file_length()?;
    if position + length <= file_length {
        return Ok(());
    }
    // Add between 64 and 256 KiB, or a sixteenth of a large segment, and at least the entry.
    let extension = position
        .clamp(64 << 10, 256 << 10)
        .max(position / 16)
        .max(length);
    let start = file_length.max(position);
    let zeroes = [0; BUFFER_BYTES];
    for at in (start..start + extension).step_by(BUFFER_BYTES) {
        // A nearly full disk may still have space for the entry itself, so a failure is no error.
        if let Err(error) = segment.write(&zeroes, at) {
            tracing::debug!(%error, "cannot preallocate the segment");
            break;
        }
    }
    Ok(())
}
