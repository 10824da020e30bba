//! Taking entries away: behind a version, because they don't count, and in front of one, because nobody needs them.

use maniac_base::Version;
use maniac_disk::{File, Open};

use crate::append::{end_of, zero};
use crate::error::LogError;
use crate::head::LogEnd;
use crate::log::Log;
use crate::segment::{self, HEADER, Segment, segment_path};

/// Segments that are removed while writers wait.
const AT_ONCE: usize = 16;

impl Log {
    /// Ends the log behind `version`, also where more was on disk; nobody has seen it, or this is an error. Whoever has
    /// built on what is gone is told by `Head::is_lost`.
    ///
    /// Recovery finds no damage in that: what `HEAD` promised is taken back, on disk, before the entries go.
    pub fn truncate_after(&self, version: Version) -> Result<(), LogError> {
        self.check_process()?;
        self.with_append_lock(|| {
            if self.head.append_was_cut_short() {
                self.repair_tail()?;
            }
            // Nobody may take what is cut off here, or what comes in its place, for durable.
            let _alone = self.stop_syncs()?;
            let end = self.head.end();
            if version >= end.version {
                return Ok(());
            }
            if version < self.head.visible() {
                let seen = self.head.visible();
                let reason = std::io::Error::other(format!("version {seen} has been seen"));
                return Err(LogError::io(&self.path, "cut off what follows an earlier version")(reason));
            }
            let segments = segment::list(&*self.disk, &self.path)?;
            let first = *segments.iter().rfind(|first| **first <= version.next()).unwrap_or(&end.segment);
            let segment = Segment::open(&*self.disk, &self.path, first, true, self.data_keys())?;
            let position = end_of(&segment, version)?;
            self.head.begin_append();
            self.head.cut(LogEnd { version, segment: first, position });
            self.head.sync(&self.path)?;
            for later in segments.into_iter().rev().take_while(|later| *later > first) {
                segment::remove(&*self.disk, &self.path, later)?;
            }
            segment::sync_dir(&*self.disk, &segment::log_dir(&self.path))?;
            zero(&segment, position, segment.file_length()?)?;
            self.sync_segment(&segment)?;
            self.head.end_append(self.head.end());
            // Whoever waits for what is gone must look.
            self.head.ring();
            Ok(())
        })
    }

    /// Removes the segments whose entries are all in front of `version`, and gives how many those were. The caller knows
    /// that nobody needs them: not a reader of an older version, nor a process that has not indexed them yet.
    pub fn purge(&self, version: Version) -> Result<usize, LogError> {
        let mut removed = 0;
        loop {
            // To give back a file's room takes long, and is done when it is closed: not while writers wait.
            let open = self.with_append_lock(|| self.unlink_some(version))?;
            removed += open.len();
            if open.len() < AT_ONCE {
                return segment::sync_dir(&*self.disk, &segment::log_dir(&self.path)).map(|()| removed);
            }
        }
    }

    /// Removes the first few of those segments, and gives their files. The caller holds the append lock.
    fn unlink_some(&self, version: Version) -> Result<Vec<Box<dyn File>>, LogError> {
        let version = version.min(self.head.visible().min(self.head.durable()).next());
        // Another node of the cluster may still ask for them.
        let version = match self.replica_state()? {
            Some(state) => version.min(state.purged.map_or(Version(0), |purged| purged.version).next()),
            None => version,
        };
        let segments = segment::list(&*self.disk, &self.path)?;
        let unlink = |pair: &[Version]| {
            let path = segment_path(&self.path, pair[0]);
            let file = self.disk.open(&path, Open::Read).map_err(LogError::io(&path, "open"))?;
            segment::remove(&*self.disk, &self.path, pair[0]).map(|()| file)
        };
        segments.windows(2).take_while(|pair| pair[1] <= version).take(AT_ONCE).map(unlink).collect()
    }

    /// Ends the segment that entries are appended to, if it has at least so many bytes, so that it can be removed by itself.
    /// Gives where the log ends.
    pub fn end_segment(&self, bytes: u64) -> Result<LogEnd, LogError> {
        self.check_process()?;
        self.with_append_lock(|| {
            self.mend()?;
            let end = self.head.end();
            if end.position == HEADER || end.position < bytes {
                return Ok(end);
            }
            self.begin_append()?;
            let segment = self.active_segment()?;
            let first = end.version.next();
            let ended = self.complete(&segment, end).and_then(|()| {
                Segment::create(&self.disk, &self.path, self.id, first, self.disk.now_ms(), self.data_keys())
            });
            match ended {
                Ok(_) => {
                    let end = LogEnd { version: end.version, segment: first, position: HEADER };
                    self.head.end_append(end);
                    Ok(end)
                }
                Err(error) => {
                    // If even this fails the mark stays, and whoever appends next repairs.
                    self.repair_tail()?;
                    Err(error)
                }
            }
        })
    }
}
