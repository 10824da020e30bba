//! Buffers frames between the WAL and the store, so that a slow commit does not delay a restart.

use std::collections::VecDeque;

use crate::error::Result;
use crate::recorder::Recorder;
use crate::wal_file::Frames;

/// Beyond this size, frames stay in the WAL.
const MAX_BYTES: usize = 16 << 20;

/// The outcome of polling the application's files.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Poll {
    /// Every transaction that was committed before the poll is queued or recorded.
    Current,
    /// The file has further transactions, which a later poll reads.
    Deferred,
    /// Transactions may have been missed. The files must be reopened and compared.
    Gap,
}

#[derive(Default)]
pub struct FrameQueue {
    chunks: VecDeque<Frames>,
    bytes: usize,
    /// The numbers of chunks that have been added and removed.
    pushed: u64,
    applied: u64,
}

impl FrameQueue {
    pub fn is_full(&self) -> bool {
        self.bytes >= MAX_BYTES
    }

    pub fn is_empty(&self) -> bool {
        self.chunks.is_empty()
    }

    pub fn push(&mut self, frames: Frames) {
        self.bytes += frames.byte_count();
        self.pushed += 1;
        self.chunks.push_back(frames);
    }

    /// Returns a position for [`FrameQueue::has_applied`] that follows all queued frames.
    pub fn end(&self) -> u64 {
        self.pushed
    }

    pub fn has_applied(&self, position: u64) -> bool {
        self.applied >= position
    }

    /// Writes the oldest chunk, and commits the transactions that end in it.
    pub fn apply_next(&mut self, writer: &mut Recorder) -> Result<()> {
        let Some(frames) = self.chunks.pop_front() else { return Ok(()) };
        self.bytes -= frames.byte_count();
        for frame in frames.iter() {
            writer.write(frame.page_no(), frame.page())?;
            frame.commit_size().map_or(Ok(()), |page_count| writer.commit(page_count))?;
        }
        self.applied += 1;
        Ok(())
    }
}
