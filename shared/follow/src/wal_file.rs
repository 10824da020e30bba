//! Reads the frames of a `-wal` file.
//!
//! ```text
//!   header (32)  magic, version, page size, checkpoint number, salt (8), checksum (8)
//!   frame        page number, page count if it commits or else 0, salt (8), checksum (8), the page
//! ```

use maniac_base::PageNo;

use crate::comparison::CHUNK_BYTES;
use crate::database_file::{AppFile, u32_at};
use crate::error::{FollowError, Result};

const HEADER: usize = 32;
const FRAME_HEADER: usize = 24;
/// The lowest bit is 1 if checksums read the data as big-endian words.
const MAGIC: u32 = 0x377f_0682;

/// Identifies one generation of a WAL. It changes when the WAL restarts at its first frame.
pub type Salt = [u8; 8];
pub type FrameHeader = [u8; FRAME_HEADER];

/// Continues SQLite's WAL checksum over `bytes`, whose length is a multiple of 8.
pub fn checksum(mut sum: [u32; 2], bytes: &[u8], word: fn([u8; 4]) -> u32) -> [u32; 2] {
    for [first, second] in bytes.as_chunks::<4>().0.as_chunks::<2>().0 {
        sum[0] = sum[0].wrapping_add(word(*first)).wrapping_add(sum[1]);
        sum[1] = sum[1].wrapping_add(word(*second)).wrapping_add(sum[0]);
    }
    sum
}

/// Consecutive frames.
pub struct Frames {
    bytes: Vec<u8>,
    frame_size: usize,
}

#[derive(Clone, Copy, PartialEq)]
pub struct Frame<'a>(&'a [u8]);

impl Frames {
    pub fn len(&self) -> u32 {
        (self.bytes.len() / self.frame_size) as u32
    }

    pub fn byte_count(&self) -> usize {
        self.bytes.len()
    }

    pub fn iter(&self) -> impl DoubleEndedIterator<Item = Frame<'_>> {
        self.bytes.chunks_exact(self.frame_size).map(Frame)
    }
}

impl<'a> Frame<'a> {
    pub fn header(self) -> FrameHeader {
        *self.0.first_chunk().expect("a frame has a header")
    }

    pub fn page_no(self) -> PageNo {
        PageNo(u32_at(self.0, 0))
    }

    pub fn page(self) -> &'a [u8] {
        &self.0[FRAME_HEADER..]
    }

    /// Returns the size of the database in pages, if the frame commits a transaction.
    pub fn commit_size(self) -> Option<u32> {
        Some(u32_at(self.0, 4)).filter(|pages| *pages > 0)
    }

    /// Returns true if the frame commits a database that ends before `page`.
    pub fn truncates(self, page: PageNo) -> bool {
        self.commit_size().is_some_and(|pages| pages < page.0)
    }
}

pub struct WalFile {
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

    /// Returns the header of a frame, counted from 0.
    pub fn frame_header(&self, frame: u32) -> Result<Option<FrameHeader>> {
        self.file.read_array(self.offset(frame))
    }

    /// Reads one chunk of the committed frames from `first` up to `end`, which is exclusive.
    ///
    /// Their salts and checksums are not checked, because SQLite before 3.50.2 can commit frames
    /// without them.
    pub fn read(&self, first: u32, end: u32) -> Result<Frames> {
        let frames = self.read_existing(first, end)?;
        if frames.len() == 0 || frames.iter().any(|frame| frame.page_no() == PageNo(0)) {
            let reason = "it lacks frames that its -shm file lists as committed";
            return Err(FollowError::Busy { path: self.file.path.clone(), reason });
        }
        Ok(frames)
    }

    fn read_existing(&self, first: u32, end: u32) -> Result<Frames> {
        let frame_size = self.frame_size();
        let mut bytes = vec![0; ((end - first) as usize).min(CHUNK_BYTES / frame_size) * frame_size];
        let length = self.file.read(&mut bytes, self.offset(first))?;
        bytes.truncate(length - length % frame_size);
        Ok(Frames { bytes, frame_size })
    }

    /// Counts the transactions in the first `end` frames.
    pub fn count_commits(&self, end: u32) -> Result<u32> {
        let (mut next, mut commits, mut previous) = (0, 0, None);
        while next < end {
            let frames = self.read(next, end)?;
            for frame in frames.iter() {
                // Without powersafe overwrite, SQLite repeats a commit frame to fill a sector.
                let commit = frame.commit_size().map(|_| (frame.page_no(), frame.page().to_vec()));
                commits += u32::from(commit.is_some() && commit != previous);
                previous = commit;
            }
            next += frames.len();
        }
        Ok(commits)
    }

    /// Returns the salt and the number of committed frames that SQLite's recovery would find.
    pub fn recover(&self) -> Result<(Salt, u32)> {
        let header = self.file.read_array::<HEADER>(0)?.unwrap_or_default();
        let salt = header[16..24].try_into().expect("eight bytes");
        let word = if header[3] & 1 == 1 { u32::from_be_bytes } else { u32::from_le_bytes };
        let stored = |bytes: &[u8], at| [u32_at(bytes, at), u32_at(bytes, at + 4)];
        let mut sum = checksum([0; 2], &header[..24], word);
        if u32_at(&header, 0) & !1 != MAGIC
            || sum != stored(&header, 24)
            || u32_at(&header, 8) as usize != self.page_size
        {
            return Ok((salt, 0));
        }
        let (mut valid, mut committed) = (0, 0);
        loop {
            let frames = self.read_existing(valid, u32::MAX)?;
            if frames.len() == 0 {
                return Ok((salt, committed));
            }
            for frame in frames.iter() {
                sum = checksum(checksum(sum, &frame.0[..8], word), frame.page(), word);
                if frame.0[8..16] != salt || sum != stored(frame.0, 16) || frame.page_no() == PageNo(0) {
                    return Ok((salt, committed));
                }
                valid += 1;
                if frame.commit_size().is_some() {
                    committed = valid;
                }
            }
        }
    }
}
