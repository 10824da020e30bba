//! Scans a segment that may contain corrupt or incomplete entries.

use crate::entry::{self, Checked, Header, SECTOR};
use crate::error::LogError;
use crate::segment::Segment;

const BUFFER_BYTES: u64 = 64 << 10;

impl Segment {
    /// Passes the bytes in `from..to` to `find` in blocks that overlap by eight bytes, and returns
    /// its first result.
    fn search<T>(
        &self,
        from: u64,
        to: u64,
        mut find: impl FnMut(u64, &[u8]) -> Result<Option<T>, LogError>,
    ) -> Result<Option<T>, LogError> {
        let mut buffer = vec![0; BUFFER_BYTES as usize + 8];
        // `within_file` supplies the file's length, and starts again if the file shrinks.
        self.within_file(|length| {
            let end = length.min(to);
            for at in (from..end).step_by(BUFFER_BYTES as usize) {
                let block = &mut buffer[..(end - at).min(BUFFER_BYTES + 8) as usize];
                self.read(at, block)?;
                if let Some(result) = find(at, block)? {
                    return Ok(Some(result));
                }
            }
            Ok(None)
        })
    }

    /// Returns the offset and header of the first valid entry at or after `offset` that `accepts`
    /// returns true for.
    pub(crate) fn next_entry(
        &self,
        offset: u64,
        accepts: &dyn Fn(&Header) -> bool,
    ) -> Result<Option<(u64, Header)>, LogError> {
        let magic = entry::MAGIC.to_le_bytes();
        self.search(offset.next_multiple_of(8), u64::MAX, |at, block| {
            // Entries start at multiples of eight bytes.
            // The magic has four bytes, all of which must lie in this block.
            for n in (0..block.len().saturating_sub(3)).step_by(8) {
                if block[n..n + 4] == magic
                    && let Checked::Valid(header) = self.check(at + n as u64)?
                    && accepts(&header)
                {
                    return Ok(Some((at + n as u64, header)));
                }
            }
            Ok(None)
        })
    }

    pub(crate) fn is_zero_from(&self, offset: u64) -> Result<bool, LogError> {
        self.is_zero(offset, u64::MAX)
    }

    pub(crate) fn is_zero(&self, from: u64, to: u64) -> Result<bool, LogError> {
        let nonzero = self.search(from, to, |_, block| {
            Ok(block.iter().any(|byte| *byte != 0).then_some(()))
        })?;
        Ok(nonzero.is_none())
    }

    /// Returns true if the entry at `offset` is incomplete rather than altered: its missing bytes
    /// are zero, or past the end of the file.
    pub(crate) fn is_missing_from(&self, offset: u64) -> Result<bool, LogError> {
        // The rest of the entry's first sector is empty, so the entry was not begun.
        let next_sector = (offset + 1).next_multiple_of(SECTOR);
        if self.is_zero(offset, next_sector)? {
            return Ok(true);
        }
        if self.file_length()? < offset + entry::HEADER as u64 {
            return Ok(false);
        }
        match self.check(offset)? {
            Checked::Truncated | Checked::Unwritten => Ok(true),
            // The header may continue in a sector that was not yet written.
            Checked::Corrupt => Ok(next_sector < offset + entry::HEADER as u64
                && self.is_zero(next_sector, next_sector + SECTOR)?),
            Checked::Valid(_) | Checked::Newer(_) => Ok(false),
        }
    }
}

#[cfg(test)]
#[allow(
    clippy::disallowed_methods,
    reason = "the test uses the real file system"
)]
mod tests {
    use std::fs::File;
    use std::sync::Arc;

    use maniac_base::Version;
    use maniac_disk::Disk;
    use maniac_disk::os::Os;

    use super::*;
    use crate::create_log;
    use crate::open_mode::OpenMode;

    /// Closing a segment truncates its file, possibly during a search.
    #[test]
    fn search_tolerates_concurrent_truncation() {
        let directory = tempfile::tempdir().unwrap();
        let disk = Arc::new(Os) as Arc<dyn Disk>;
        let store = directory.path().join("s.maniac");
        disk.create_directory(&store).unwrap();
        create_log(&disk, &store, None).unwrap();
        let segment = Segment::open(&Os, &store, Version(1), OpenMode::ReadOnly, None).unwrap();
        let file = File::options().write(true).open(segment.path()).unwrap();
        file.set_len(4 * BUFFER_BYTES).unwrap();
        let mut blocks = 0;
        let found = segment.search(0, u64::MAX, |_, _| {
            blocks += 1;
            file.set_len(BUFFER_BYTES).unwrap();
            Ok(None::<()>)
        });
        assert_eq!((found.unwrap(), blocks), (None, 2));
    }
}
