//! Verifies consecutive entries of a segment with few reads.

use crate::entry::{self, Checked};
use crate::error::LogError;
use crate::segment::Segment;

const WINDOW_BYTES: u64 = 256 << 10;

/// A copy of a part of a segment.
#[derive(Default)]
pub(crate) struct ReadAhead {
    start: u64,
    bytes: Vec<u8>,
}

impl ReadAhead {
    /// Returns what [`Segment::check`] does. The copy may be older than the file, so it can only
    /// prove an entry valid.
    pub(crate) fn check(&mut self, segment: &Segment, offset: u64) -> Result<Checked, LogError> {
        if let Some(valid) = self.valid_at(offset)? {
            return Ok(valid);
        }
        let checked = segment.check(offset)?;
        if let Checked::Valid(header) = checked
            && header.length < WINDOW_BYTES / 8
        {
            self.fill(segment, offset + header.length)?;
        }
        Ok(checked)
    }

    fn valid_at(&self, offset: u64) -> Result<Option<Checked>, LogError> {
        let position = offset.checked_sub(self.start);
        let Some(bytes) = position.and_then(|at| self.bytes.get(at as usize..)) else {
            return Ok(None);
        };
        let checked = entry::check(bytes.len() as u64, &mut |at, buffer| {
            // Zeroes match no checksum, so a read beyond the copy makes the entry invalid.
            match bytes.get(at as usize..at as usize + buffer.len()) {
                Some(part) => buffer.copy_from_slice(part),
                None => buffer.fill(0),
            }
            Ok(())
        })?;
        Ok(matches!(checked, Checked::Valid(_)).then_some(checked))
    }

    fn fill(&mut self, segment: &Segment, start: u64) -> Result<(), LogError> {
        segment.within_file(|length| {
            self.start = start;
            let bytes = length.saturating_sub(start).min(WINDOW_BYTES);
            self.bytes.resize(bytes as usize, 0);
            segment.read(start, &mut self.bytes)
        })
    }
}
