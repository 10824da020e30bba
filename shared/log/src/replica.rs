//! A log that is one of a cluster's copies.
//!
//! ```text
//!   entries   1 2 3 4 5 6 7 8 | 9 10 11        8 is committed: readers end there
//!             └ purged: 3       └ may be cut off, and others come in their place
//! ```
//!
//! Raft decides what such a log holds, and which of it counts. So nobody else appends to it, and nobody makes visible what
//! a killed process left behind: that is not known to be committed.

use std::sync::Arc;

use maniac_base::{Term, Version};

use crate::append::{SMALL, Written};
use crate::copy::EntryCopy;
use crate::draft::Draft;
use crate::entry::Header;
use crate::error::LogError;
use crate::head::LogEnd;
use crate::log::Log;
use crate::replica_state::ReplicaState;
use crate::segment::{self, HEADER, Segment};

impl Log {
    /// Whether the log is a cluster's. One atomic load.
    pub fn is_replica(&self) -> bool {
        self.head.is_replica()
    }

    /// What the node keeps beside its entries; nothing if the log is no replica.
    pub fn replica_state(&self) -> Result<Option<ReplicaState>, LogError> {
        ReplicaState::read(&*self.disk, &self.path, self.id)
    }

    /// Keeps a state, on disk. The first one makes the log a replica: all that is in it is committed, and from now on only
    /// `append_copies` adds to it, in whatever process.
    pub fn save_replica_state(&self, state: &ReplicaState) -> Result<(), LogError> {
        self.check_process()?;
        if self.is_replica() {
            return state.write(&*self.disk, &self.path, self.id);
        }
        self.with_append_lock(|| {
            self.mend()?;
            self.publish_up_to(self.head.written(), self.head.losses())?;
            state.write(&*self.disk, &self.path, self.id)?;
            self.head.set_replica();
            Ok(())
        })
    }

    /// Appends entries as Raft has ordered them, behind version `last`. They are written when this returns; `durable_to`
    /// brings them to the disk, and `publish_committed` shows them.
    ///
    /// Of the same entries every node writes the same bytes, unless it encrypts them.
    pub fn append_copies(
        self: &Arc<Self>,
        last: Version,
        copies: &[(Term, EntryCopy)],
        last_ms: i64,
    ) -> Result<Written, LogError> {
        self.check_process()?;
        self.with_append_lock(|| {
            if self.head.append_was_cut_short() {
                self.repair_tail()?;
            }
            let start = self.head.end();
            // After a failed fsync the log may have been cut: what Raft knows of it is not true any more.
            if self.head.sync_has_failed() || start.version != last {
                return Err(self.cannot_sync());
            }
            let (mut version, mut time_ms) = (last, last_ms);
            let (mut entries, mut bytes) = (Vec::new(), 0);
            for (term, copy) in copies {
                let draft = Draft { term: *term, ..copy.draft() };
                (version, time_ms) = (version.next(), copy.time_after(time_ms));
                let header = draft.header(version, time_ms, Version(0), false, self.data_keys().is_some());
                // Those that are written together stay in one segment.
                if bytes > 0 && bytes + header.length > SMALL {
                    self.write_headed(self.head.end(), std::mem::take(&mut entries))?;
                    bytes = 0;
                }
                bytes += header.length;
                // What else was on disk differs from node to node, and the entry does not.
                entries.push((Header { unsynced: 0, ..header }, draft, None));
            }
            self.write_headed(self.head.end(), entries)?;
            let end = self.head.end();
            Ok(Written { start, end, losses: self.head.losses(), published: false })
        })
    }

    /// Shows what is committed up to a version to readers.
    pub fn publish_committed(&self, version: Version) {
        self.head.publish(version.min(self.head.written()));
        if version >= self.head.written() {
            self.head.confirm();
        }
    }

    /// Makes the log one that goes on behind `version` and has nothing in front: what was there is elsewhere.
    pub fn begin_behind(&self, version: Version) -> Result<(), LogError> {
        self.check_process()?;
        self.with_append_lock(|| {
            let _alone = self.stop_syncs()?;
            let end = self.head.end();
            if version < end.version {
                let reason = std::io::Error::other(format!("it ends with version {}", end.version));
                return Err(LogError::io(&self.path, "begin the log anew behind an earlier version")(reason));
            }
            let (before, first) = (segment::list(&*self.disk, &self.path)?, version.next());
            self.head.begin_append();
            // Whoever still reads there must find its end.
            self.active_segment()?.truncate(end.position)?;
            if !before.contains(&first) {
                let now = self.disk.now_ms();
                Segment::create(&self.disk, &self.path, self.id, first, now, self.data_keys())?;
            }
            self.head.cut(LogEnd { version, segment: first, position: HEADER });
            self.head.set_durable(version);
            self.head.publish(version);
            // From the first on, so that what is left has no gap but the last one.
            for segment in before.into_iter().filter(|segment| *segment < first) {
                segment::remove(&*self.disk, &self.path, segment)?;
            }
            segment::sync_dir(&*self.disk, &segment::log_dir(&self.path))?;
            self.head.end_append(self.head.end());
            Ok(())
        })
    }
}
