//! The log as Raft's storage.
//!
//! Committed entries are visible to readers. Later entries may be truncated and replaced. Only Raft
//! appends and publishes: entries that a killed process left are not known to be committed.
//!
//! The node's other state is in [`ReplicaState`].

use maniac_base::{Term, Version};
use maniac_disk::replace_whole;

use crate::appender::Appender;
use crate::copy::EntryCopy;
use crate::entry::Header;
use crate::error::LogError;
use crate::files::LogFiles;
use crate::head::{Head, LogEnd};
use crate::new_entry::{Assigned, NewEntry};
use crate::open_mode::OpenMode;
use crate::replica_state::{ReplicaState, fenced_path, joining_path};
use crate::segment::{HEADER, sync_dir};
use crate::sync::Syncer;
use crate::tail::{AppendedRange, PendingEntry, SMALL, end_of, zero};

/// The operations by which Raft changes a log. See `Log::replica`.
pub struct ReplicaLog<'a> {
    files: &'a LogFiles,
    head: &'a Head,
    syncer: &'a Syncer,
    appender: &'a Appender,
}

impl<'a> ReplicaLog<'a> {
    pub(crate) fn new(
        files: &'a LogFiles,
        head: &'a Head,
        syncer: &'a Syncer,
        appender: &'a Appender,
    ) -> Self {
        ReplicaLog {
            files,
            head,
            syncer,
            appender,
        }
    }

    /// Reads the node's persistent state. Returns `None` if the log does not belong to a cluster.
    ///
    /// # Errors
    /// `Corrupt` if stored data is invalid; `Io` if a file cannot be read.
    pub fn state(&self) -> Result<Option<ReplicaState>, LogError> {
        self.files.replica_state()
    }

    /// Stores the node's state durably. The first call commits all existing entries and turns the
    /// log into a replica, to which only `append_copies` can append, in any process.
    ///
    /// # Errors
    /// `ReadOnly` or `Forked` if this process may not write; `Io` if a file operation fails.
    pub fn save_state(&self, state: &ReplicaState) -> Result<(), LogError> {
        self.appender.check_process()?;
        if self.head.is_replica() {
            return state.write(&**self.files.disk(), self.files.path(), self.files.id());
        }
        self.appender.with_lock(|tail| {
            // Clean up after an interrupted append or a failed fsync, and commit what remains.
            tail.repair()?;
            self.syncer
                .publish_up_to(self.head.written(), self.head.truncations())?;
            state.write(&**self.files.disk(), self.files.path(), self.files.id())?;
            self.head.set_replica();
            Ok(())
        })
    }

    /// Turns an empty log into a replica before its cluster is known. That also holds for the log
    /// that `Log::replace_by_copy` puts in its place. A log with entries is unchanged.
    ///
    /// # Errors
    /// `ReadOnly` or `Forked` if this process may not write; `Io` if a file operation fails.
    pub fn begin_join(&self) -> Result<(), LogError> {
        let disk = &**self.files.disk();
        let path = joining_path(self.files.path());
        self.appender.with_lock(|_| {
            if self.head.written() == Version(0) && !self.head.is_replica() {
                replace_whole(disk, &path, |file| file.sync_all())
                    .map_err(LogError::io(&path, "write"))?;
                sync_dir(disk, self.files.path())?;
                self.head.set_replica();
            }
            Ok(())
        })
    }

    /// Makes a standalone log refuse all further commits, also after a restart, because it is in
    /// the place of a cluster's node and has other data. Its entries stay readable.
    ///
    /// # Errors
    /// `ReadOnly` or `Forked` if this process may not write; `Io` if a file operation fails.
    pub fn fence(&self) -> Result<(), LogError> {
        if self.head.is_replica() {
            return Ok(());
        }
        let disk = &**self.files.disk();
        let path = fenced_path(self.files.path());
        self.appender.with_lock(|tail| {
            tail.repair()?;
            self.syncer
                .publish_up_to(self.head.written(), self.head.truncations())?;
            replace_whole(disk, &path, |file| file.sync_all())
                .map_err(LogError::io(&path, "write"))?;
            sync_dir(disk, self.files.path())?;
            self.head.set_replica();
            Ok(())
        })
    }

    /// Returns true after `fence`, unless the store has founded a cluster of its own since.
    pub fn is_fenced(&self) -> bool {
        let disk = &**self.files.disk();
        let path = self.files.path();
        disk.stat(&fenced_path(path)).is_ok() && !ReplicaState::is_at(disk, path)
    }

    /// Returns true between `begin_join` and `end_join`.
    pub fn is_joining(&self) -> bool {
        self.files
            .disk()
            .stat(&joining_path(self.files.path()))
            .is_ok()
    }

    /// Ends the join. The node's state must have been saved.
    ///
    /// # Errors
    /// `Io` if a file operation fails.
    pub fn end_join(&self) -> Result<(), LogError> {
        let path = joining_path(self.files.path());
        if self.is_joining() {
            self.files
                .disk()
                .remove(&path)
                .map_err(LogError::io(&path, "remove"))?;
        }
        Ok(())
    }

    /// Appends entries after version `last`, whose commit time is `last_ms`. They are not yet
    /// durable or visible: see `Log::durable_to` and `publish_committed`.
    ///
    /// Every node writes the same bytes for the same entries, unless the store is encrypted.
    ///
    /// # Errors
    /// `Io` if the log does not end at `last`, or if an fsync or a write has failed. Some entries
    /// may have been appended.
    pub fn append_copies(
        &self,
        last: Version,
        copies: &[(Term, EntryCopy)],
        last_ms: i64,
    ) -> Result<AppendedRange, LogError> {
        self.appender.with_lock(|tail| {
            // A writer has died in the middle of an append, so remove its bytes.
            if self.head.append_was_cut_short() {
                tail.discard_partial_append()?;
            }
            let start = self.head.end();
            // After a failed fsync, the log may be shorter than Raft believes.
            if self.head.sync_has_failed() || start.version != last {
                return Err(self.syncer.cannot_sync());
            }

            let mut version = last;
            let mut time_ms = last_ms;
            let mut entries = Vec::new();
            let mut bytes = 0;
            for (term, copy) in copies {
                let new_entry = NewEntry {
                    term: *term,
                    ..copy.new_entry()
                };
                version = version.next();
                time_ms = copy.time_after(time_ms);
                // Each entry commits by itself. The durable version is only a placeholder here.
                let header = new_entry.header(Assigned {
                    version,
                    time_ms,
                    encrypted: self.files.data_keys().is_some(),
                    ..Assigned::default()
                });
                // Limit the size of a batch, because it cannot span segments.
                if bytes > 0 && bytes + header.length > SMALL {
                    tail.write_with_headers(self.head.end(), std::mem::take(&mut entries))?;
                    bytes = 0;
                }
                bytes += header.length;
                // `unsynced` would differ between nodes, so it is stored as unknown.
                let header = Header {
                    unsynced: 0,
                    ..header
                };
                entries.push(PendingEntry {
                    header,
                    new_entry,
                    prepared: None,
                });
            }
            tail.write_with_headers(self.head.end(), entries)?;
            let end = self.head.end();
            Ok(AppendedRange {
                start,
                end,
                truncations: self.head.truncations(),
                published: false,
            })
        })
    }

    /// Makes the committed entries up to `version` visible.
    pub fn publish_committed(&self, version: Version) {
        self.head.publish(version.min(self.head.written()));
        // All entries are committed now, so a copied log no longer hides any.
        if version >= self.head.written() {
            self.head.confirm();
        }
    }

    /// Discards all entries, and continues the log after `version`, which a checkpoint must cover.
    ///
    /// # Errors
    /// `ReadOnly` or `Forked` if this process may not write; `Io` if a file operation fails. `Io`
    /// also if the log already extends past `version`.
    pub fn reset_after(&self, version: Version) -> Result<(), LogError> {
        self.appender.with_lock(|_| {
            let _syncs_stopped = self.syncer.stop_syncs()?;
            let end = self.head.end();
            if version < end.version {
                let reason = std::io::Error::other(format!("it ends with version {}", end.version));
                return Err(LogError::io(
                    self.files.path(),
                    "reset the log to an earlier version",
                )(reason));
            }

            // Close the active segment, and start an empty one after the gap.
            let old_segments = self.files.list()?;
            let first = version.next();
            self.head.begin_append();
            // Readers find the end of a closed segment by its file length, so cut off its zeroes.
            self.syncer.active_segment()?.truncate(end.position)?;
            // An interrupted earlier attempt may have created it.
            if !old_segments.contains(&first) {
                let now = self.files.disk().now_ms();
                self.files.create_segment(first, now)?;
            }
            // `cut` moves the end in `HEAD`, and tells other processes that invisible entries are
            // gone.
            self.head.cut(LogEnd {
                version,
                segment: first,
                position: HEADER,
            });

            // Remove the oldest first, so that a crash leaves only the gap before the new segment.
            for segment in old_segments.into_iter().filter(|segment| *segment < first) {
                self.files.remove_segment(segment)?;
            }
            self.files.sync_directory()?;

            // Publish last. A reader that saw the version beside the old segments would take the
            // history for complete.
            self.head.set_durable(version);
            self.head.publish(version);
            self.head.end_append(self.head.end());
            Ok(())
        })
    }

    /// Removes the entries after `version`, even durable ones. [`Head::is_lost`] reports this to
    /// transactions that built on them. `HEAD` is lowered and synced first, so that recovery does
    /// not mistake the truncation for corruption.
    ///
    /// # Errors
    /// `ReadOnly` or `Forked` if this process may not write; `Io` if a file operation fails. `Io`
    /// also if one of the entries is visible.
    pub fn truncate_after(&self, version: Version) -> Result<(), LogError> {
        self.appender.with_lock(|tail| {
            if self.head.append_was_cut_short() {
                tail.discard_partial_append()?;
            }
            // A concurrent fsync must not mark these versions, or their replacements, as durable.
            let _syncs_stopped = self.syncer.stop_syncs()?;
            let end = self.head.end();
            if version >= end.version {
                return Ok(());
            }
            if version < self.head.visible() {
                let seen = self.head.visible();
                let reason = format!("version {seen} is already visible to readers");
                let reason = std::io::Error::other(reason);
                return Err(LogError::io(self.files.path(), "truncate the log")(reason));
            }

            // Find the new end, and record it durably.
            let segments = self.files.list()?;
            // The segment with the first removed entry becomes the active one.
            let containing = segments.iter().rfind(|first| **first <= version.next());
            let first = *containing.unwrap_or(&end.segment);
            let segment = self.files.open_segment(first, OpenMode::ReadWrite)?;
            let position = end_of(&segment, version)?;
            // If this process dies from here on, the next writer completes the removal.
            self.head.begin_append();
            self.head.cut(LogEnd {
                version,
                segment: first,
                position,
            });
            self.head.sync(self.files.path())?;

            // Remove the later segments, newest first, and erase the rest of this one.
            for later in segments
                .into_iter()
                .rev()
                .take_while(|later| *later > first)
            {
                self.files.remove_segment(later)?;
            }
            self.files.sync_directory()?;
            zero(&segment, position, segment.file_length()?)?;
            self.syncer.sync_segment(&segment)?;
            self.head.end_append(self.head.end());

            // Wake the threads that wait for a truncated version.
            self.head.notify();
            tracing::info!(
                store = %self.files.path().display(),
                after = %version,
                "uncommitted entries truncated"
            );
            Ok(())
        })
    }
}
