//! Buffers frames between the WAL and the store, so that a slow commit does not delay a restart.

use std::collections::VecDeque;

use crate::wal::log_file::Frames;

/// Beyond this size, frames stay in the WAL.
const MAX_BYTES: usize = 16 << 20;

#[derive(Default)]
pub(crate) struct FrameQueue {
    chunks: VecDeque<Frames>,
    bytes: usize,
}

impl FrameQueue {
    pub(crate) fn is_full(&self) -> bool {
        self.bytes >= MAX_BYTES
    }

    /// Returns the number of chunks.
    pub(crate) fn len(&self) -> usize {
        self.chunks.len()
    }

    pub(crate) fn push(&mut self, frames: Frames) {
        self.bytes += frames.byte_count();
        self.chunks.push_back(frames);
    }

    pub(crate) fn pop(&mut self) -> Option<Frames> {
        let frames = self.chunks.pop_front()?;
        self.bytes -= frames.byte_count();
        Some(frames)
    }
}
