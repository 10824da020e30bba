//! Looking through a segment whose entries may be broken, or end anywhere.

use maniac_base::Version;

use crate::entry::{self, Checked, Header};
use crate::error::LogError;
use crate::segment::Segment;

/// Bytes that are looked through at a time.
const PIECE: u64 = 64 << 10;

/// Bytes that the system copies at once.
const PAGE: u64 = 4096;

impl Segment {
    /// The first piece of the file, from `from` to `to` or its end, for which `find` has an answer. Pieces overlap by
    /// eight bytes.
    fn search<T>(
        &self,
        from: u64,
        to: u64,
        mut find: impl FnMut(u64, &[u8]) -> Result<Option<T>, LogError>,
    ) -> Result<Option<T>, LogError> {
        let mut buffer = vec![0; PIECE as usize + 8];
        self.within_file(|length| {
            let end = length.min(to);
            for at in (from..end).step_by(PIECE as usize) {
                let piece = &mut buffer[..(end - at).min(PIECE + 8) as usize];
                self.read(at, piece)?;
                if let Some(found) = find(at, piece)? {
                    return Ok(Some(found));
                }
            }
            Ok(None)
        })
    }

    /// A whole entry, from `offset` on and wherever it starts, that says that more than `version` was on disk before it:
    /// its offset and version.
    pub fn later_entry(&self, offset: u64, version: Version) -> Result<Option<(u64, Version)>, LogError> {
        let later = self.next_entry(offset, &|header| header.durable_before() > version)?;
        Ok(later.map(|(at, header)| (at, header.version)))
    }

    /// The first whole entry, from `offset` on and wherever it starts, that is `wanted`, and its offset.
    pub fn next_entry(&self, offset: u64, wanted: &dyn Fn(&Header) -> bool) -> Result<Option<(u64, Header)>, LogError> {
        let magic = entry::MAGIC.to_le_bytes();
        self.search(offset.next_multiple_of(8), u64::MAX, |at, piece| {
            for n in (0..piece.len().saturating_sub(3)).step_by(8).filter(|n| piece[*n..*n + 4] == magic) {
                if let Checked::Whole(header) = self.check(at + n as u64)?
                    && wanted(&header)
                {
                    return Ok(Some((at + n as u64, header)));
                }
            }
            Ok(None)
        })
    }

    /// Whether there is nothing but zeroes from `offset` on.
    pub fn is_zero_from(&self, offset: u64) -> Result<bool, LogError> {
        self.is_zero(offset, u64::MAX)
    }

    fn is_zero(&self, from: u64, to: u64) -> Result<bool, LogError> {
        let other = self.search(from, to, |_, piece| Ok(piece.iter().any(|byte| *byte != 0).then_some(())))?;
        Ok(other.is_none())
    }

    /// Whether what an entry at `offset` lacks is zero or behind the end of the file: it was read before it was written.
    /// An entry that was changed has other bytes there.
    pub fn is_missing_from(&self, offset: u64) -> Result<bool, LogError> {
        let page = (offset + 1).next_multiple_of(PAGE);
        if self.is_zero(offset, page)? {
            return Ok(true);
        }
        if self.file_length()? < offset + entry::HEADER as u64 {
            return Ok(false);
        }
        match self.check(offset)? {
            Checked::Cut | Checked::Unwritten => Ok(true),
            // Its header goes on in the next page.
            Checked::Changed => Ok(page < offset + entry::HEADER as u64 && self.is_zero(page, page + PAGE)?),
            Checked::Whole(_) | Checked::Newer(_) => Ok(false),
        }
    }
}

#[cfg(test)]
#[allow(clippy::disallowed_methods, reason = "a test stands outside, on the machine itself")]
mod tests {
    use std::fs::File;
    use std::sync::Arc;

    use maniac_disk::Disk;
    use maniac_disk::os::Os;

    use super::*;
    use crate::Log;

    /// Whoever ends a segment cuts off what is behind its last entry, also while somebody looks through it.
    #[test]
    fn looks_through_a_file_that_becomes_shorter() {
        let (directory, disk) = (tempfile::tempdir().unwrap(), Arc::new(Os) as Arc<dyn Disk>);
        let store = directory.path().join("s.maniac");
        disk.create_directory(&store).unwrap();
        Log::create(&disk, &store, None).unwrap();
        let segment = Segment::open(&Os, &store, Version(1), false, None).unwrap();
        let file = File::options().write(true).open(segment.path()).unwrap();
        file.set_len(4 * PIECE).unwrap();
        let mut pieces = 0;
        let found = segment.search(0, u64::MAX, |_, _| {
            pieces += 1;
            file.set_len(PIECE).unwrap();
            Ok(None::<()>)
        });
        assert_eq!((found.unwrap(), pieces), (None, 2));
    }
}
