//! Reads the frames of a `-wal` file.
//!
//! ```text
//!   header (32)  magic, version, page size, checkpoint number, salt (8), checksum (8)
//!   frame        page number, page count if it commits or else 0, salt (8), checksum (8), the page
//! ```

use std::collections::BTreeSet;

use maniac_base::PageNo;

use crate::error::Result;
use crate::files::app_file::{AppFile, u32_at};
use crate::poll::CHUNK_BYTES;

const HEADER: usize = 32;
const FRAME_HEADER: usize = 24;
/// The lowest bit is 1 if checksums read the data as big-endian words.
const MAGIC: u32 = 0x377f_0682;

/// Byte offsets in the file's header.
mod header_at {
    pub(super) const MAGIC: usize = 0;
    pub(super) const PAGE_SIZE: usize = 8;
    pub(super) const SALT: usize = 16;
    pub(super) const CHECKSUM: usize = 24;
}

/// Byte offsets in a frame's header.
mod frame_at {
    pub(super) const PAGE_NO: usize = 0;
    pub(super) const COMMIT_SIZE: usize = 4;
    pub(super) const SALT: usize = 8;
    pub(super) const CHECKSUM: usize = 16;
}

/// Identifies one generation of a WAL. It changes when the WAL restarts at its first frame.
pub(crate) type Salt = [u8; 8];
pub(crate) type FrameHeader = [u8; FRAME_HEADER];

/// Continues SQLite's WAL checksum over `bytes`, whose length is a multiple of 8.
pub(crate) fn checksum(mut sum: [u32; 2], bytes: &[u8], word: fn([u8; 4]) -> u32) -> [u32; 2] {
    for [first, second] in bytes.as_chunks::<4>().0.as_chunks::<2>().0 {
        sum[0] = sum[0].wrapping_add(word(*first)).wrapping_add(sum[1]);
        sum[1] = sum[1].wrapping_add(word(*second)).wrapping_add(sum[0]);
    }
    sum
}

/// Consecutive frames.
pub(crate) struct Frames {
    bytes: Vec<u8>,
    frame_size: usize,
}

#[derive(Clone, Copy, PartialEq)]
pub(crate) struct Frame<'a>(&'a [u8]);

impl Frames {
    pub(crate) fn len(&self) -> u32 {
        (self.bytes.len() / self.frame_size) as u32
    }

    pub(crate) fn byte_count(&self) -> usize {
        self.bytes.len()
    }

    pub(crate) fn iter(&self) -> impl DoubleEndedIterator<Item = Frame<'_>> {
        self.bytes.chunks_exact(self.frame_size).map(Frame)
    }
}

impl<'a> Frame<'a> {
    pub(crate) fn header(self) -> FrameHeader {
        *self.0.first_chunk().expect("a frame has a header")
    }

    pub(crate) fn page_no(self) -> PageNo {
        PageNo(u32_at(self.0, frame_at::PAGE_NO))
    }

    pub(crate) fn page(self) -> &'a [u8] {
        &self.0[FRAME_HEADER..]
    }

    /// Returns the size of the database in pages, if the frame commits a transaction.
    pub(crate) fn commit_size(self) -> Option<u32> {
        let pages = u32_at(self.0, frame_at::COMMIT_SIZE);
        (pages > 0).then_some(pages)
    }

    pub(crate) fn has_salt(self, salt: Salt) -> bool {
        self.0[frame_at::SALT..frame_at::CHECKSUM] == salt
    }
}

/// The end of the committed frames of one generation.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(crate) struct End {
    pub salt: Salt,
    pub frames: u32,
}

/// What SQLite's recovery would find.
#[derive(Default)]
pub(crate) struct Recovery {
    pub end: End,
    /// A later frame is marked as a commit, but it or an earlier one is invalid. A writer is still
    /// writing it, or is older than SQLite 3.50.2 and regards it as committed.
    pub has_invalid_commit: bool,
}

pub(crate) struct WalFile {
    pub file: AppFile,
    pub page_size: usize,
}

impl WalFile {
    fn frame_size(&self) -> usize {
        FRAME_HEADER + self.page_size
    }

    fn offset(&self, frame: u32) -> u64 {
        HEADER as u64 + u64::from(frame) * self.frame_size() as u64
    }

    /// Returns the salt in the file's header, or `None` if the file is too short.
    fn salt(&self) -> Result<Option<Salt>> {
        self.file.read_array(header_at::SALT as u64)
    }

    /// Returns the header of a frame, counted from 0.
    pub(crate) fn frame_header(&self, frame: u32) -> Result<Option<FrameHeader>> {
        self.file.read_array(self.offset(frame))
    }

    /// Returns the pages that have a frame in the current generation, committed or not.
    pub(crate) fn page_numbers(&self) -> Result<BTreeSet<u32>> {
        let salt = self.salt()?.unwrap_or_default();
        let mut pages = BTreeSet::new();
        let mut next = 0;
        while let Some(header) = self.frame_header(next)? {
            let frame = Frame(&header);
            // SQLite may write a frame without its salt at first, and fill that in at the commit.
            if frame.has_salt(salt) || frame.has_salt(Salt::default()) {
                pages.insert(frame.page_no().0);
            }
            next += 1;
        }
        Ok(pages)
    }

    /// Reads one chunk of the committed frames from `first` up to `end`. Returns `None` if they are
    /// missing, or may have been overwritten.
    ///
    /// Their own salts and checksums are not checked, because SQLite before 3.50.2 can commit
    /// frames without them. A restart changes the salt of the file's header before it writes a
    /// frame, so that salt is checked after the read.
    pub(crate) fn read(&self, first: u32, end: End) -> Result<Option<Frames>> {
        let frames = self.read_existing(first, end.frames)?;
        let is_valid = frames.len() > 0 && frames.iter().all(|frame| frame.page_no() != PageNo(0));
        if !is_valid || self.salt()? != Some(end.salt) {
            return Ok(None);
        }
        Ok(Some(frames))
    }

    /// Reads at most one chunk of the frames from `first` up to `end`, as far as the file has them.
    fn read_existing(&self, first: u32, end: u32) -> Result<Frames> {
        let frame_size = self.frame_size();
        let mut bytes =
            vec![0; ((end - first) as usize).min(CHUNK_BYTES / frame_size) * frame_size];
        let length = self.file.read(&mut bytes, self.offset(first))?;
        bytes.truncate(length - length % frame_size);
        Ok(Frames { bytes, frame_size })
    }

    /// Counts the transactions before `end`. Returns `None` if they have been overwritten.
    pub(crate) fn count_commits(&self, end: End) -> Result<Option<u32>> {
        let mut next = 0;
        let mut commits = 0;
        let mut previous = None;
        while next < end.frames {
            let Some(frames) = self.read(next, end)? else {
                return Ok(None);
            };
            for frame in frames.iter() {
                // Without powersafe overwrite, SQLite repeats a commit frame to fill a sector, so
                // count equal commit frames in a row only once.
                let commit = frame
                    .commit_size()
                    .map(|_| (frame.page_no(), frame.page().to_vec()));
                if commit.is_some() && commit != previous {
                    commits += 1;
                }
                previous = commit;
            }
            next += frames.len();
        }
        Ok(Some(commits))
    }

    /// Finds the committed frames by their checksums. The frames before `known` are not checked.
    pub(crate) fn recover(&self, known: End) -> Result<Recovery> {
        loop {
            let header = self.file.read_array(0)?;
            let recovery = self.recover_wal_generation(header.unwrap_or_default(), known)?;
            // A restart during the search hides commits that are already in the database file, so
            // search again if the header has changed.
            if self.file.read_array(0)? == header {
                return Ok(recovery);
            }
        }
    }

    /// Finds the last valid commit of the generation that has this file `header`.
    fn recover_wal_generation(&self, header: [u8; HEADER], known: End) -> Result<Recovery> {
        let salt = header[header_at::SALT..header_at::CHECKSUM]
            .try_into()
            .expect("eight bytes");
        let magic = u32_at(&header, header_at::MAGIC);
        // The lowest bit of the magic gives the byte order of the words in the checksums.
        let word = if magic & 1 == 1 {
            u32::from_be_bytes
        } else {
            u32::from_le_bytes
        };
        let stored_sum = |bytes: &[u8], at| [u32_at(bytes, at), u32_at(bytes, at + 4)];
        let mut sum = checksum([0; 2], &header[..header_at::CHECKSUM], word);
        // SQLite treats a WAL with an invalid header as empty.
        if magic & !1 != MAGIC
            || sum != stored_sum(&header, header_at::CHECKSUM)
            || u32_at(&header, header_at::PAGE_SIZE) as usize != self.page_size
        {
            return Ok(Recovery::default());
        }

        // Each checksum continues the previous one, so resume from that of the last known frame.
        let mut end = End {
            salt,
            frames: if known.salt == salt { known.frames } else { 0 },
        };
        if end.frames > 0 {
            let last_known = self.frame_header(end.frames - 1)?.unwrap_or_default();
            sum = stored_sum(&last_known, frame_at::CHECKSUM);
        }

        // Only frames up to the last commit mark can be committed, so check no further.
        let mut valid = end.frames;
        let marked = self.last_commit_mark(end)?;
        'frames: while valid < marked {
            let frames = self.read_existing(valid, marked)?;
            if frames.len() == 0 {
                break;
            }
            for frame in frames.iter() {
                sum = checksum(sum, &frame.0[..frame_at::SALT], word);
                sum = checksum(sum, frame.page(), word);
                if !frame.has_salt(salt) || sum != stored_sum(frame.0, frame_at::CHECKSUM) {
                    break 'frames;
                }
                valid += 1;
                if frame.commit_size().is_some() {
                    end.frames = valid;
                }
            }
        }
        Ok(Recovery {
            end,
            has_invalid_commit: end.frames < marked,
        })
    }

    /// Returns the number of frames up to the last commit mark of a generation, valid or not.
    fn last_commit_mark(&self, known: End) -> Result<u32> {
        let mut next = known.frames;
        let mut marked = known.frames;
        while let Some(header) = self.frame_header(next)?
            && let frame = Frame(&header)
            && (frame.has_salt(known.salt) || frame.has_salt(Salt::default()))
            && frame.page_no() != PageNo(0)
        {
            next += 1;
            if frame.commit_size().is_some() {
                marked = next;
            }
        }
        Ok(marked)
    }
}
