//! Derives the positions of entries, parts and frames from the heads of a compressed
//! [segment](crate::Segment).

use maniac_base::PageNo;

use super::footer::Footer;
use crate::entry::{Defect, EntryRef, Header};

const INVALID: Defect =
    Defect::Corrupt("the entries of a compressed segment do not match its footer");

/// The positions of one entry.
pub(crate) struct EntryPosition {
    /// The offset in the segment before compression.
    pub offset: u64,
    /// The offset of its head in the content.
    head: usize,
    /// The offset of its parts in the content.
    pub parts: u64,
    /// The number of frames in all earlier entries.
    first_frame: usize,
}

/// The position of one frame in the content.
#[derive(Clone, Copy)]
struct FramePosition {
    page: PageNo,
    length: u32,
    offset: u64,
}

/// The heads of all entries, and the position of everything else.
pub(crate) struct Directory {
    heads: Vec<u8>,
    entries: Vec<EntryPosition>,
    /// In log order.
    frames: Vec<FramePosition>,
}

impl Directory {
    /// Parses and validates the heads. `start` is the offset of the first entry before compression.
    pub(crate) fn new(
        heads: Vec<u8>,
        footer: &Footer,
        start: u64,
        is_encrypted: bool,
    ) -> Result<Directory, Defect> {
        let mut entries = Vec::new();
        let mut frames = Vec::new();
        let mut head = 0;
        let mut offset = start;
        let mut content = footer.head_bytes;

        // The parts follow the heads in log order.
        while head < heads.len() {
            let entry = EntryRef::of_head(&heads[head..], is_encrypted)?;
            entries.push(EntryPosition {
                offset,
                head,
                parts: content,
                first_frame: frames.len(),
            });
            frames.extend(entry.frames().map(|frame| FramePosition {
                page: frame.page,
                length: frame.stored.decrypted().bytes(),
                offset: 0,
            }));
            head += entry.header.head_bytes();
            offset = offset.checked_add(entry.header.length).ok_or(INVALID)?;
            content = content
                .checked_add(entry.header.plain_part_lengths().iter().sum())
                .ok_or(INVALID)?;
        }

        // The frames follow the parts in another order, so their offsets are known only now.
        for n in frame_order(frames.iter().map(|frame| frame.page)) {
            frames[n].offset = content;
            content = content
                .checked_add(frames[n].length.into())
                .ok_or(INVALID)?;
        }

        if offset != footer.original_bytes || content != footer.content_bytes {
            return Err(INVALID);
        }
        Ok(Directory {
            heads,
            entries,
            frames,
        })
    }

    pub(crate) fn entries(&self) -> &[EntryPosition] {
        &self.entries
    }

    /// Returns the number of the entry that started at `offset` before compression.
    pub(crate) fn find(&self, offset: u64) -> Result<usize, Defect> {
        self.entries
            .binary_search_by_key(&offset, |entry| entry.offset)
            .map_err(|_| Defect::Corrupt("no entry starts here"))
    }

    /// Returns the header of an entry, and its head.
    pub(crate) fn head(&self, entry: usize) -> (Header, &[u8]) {
        let bytes = &self.heads[self.entries[entry].head..];
        let header = Header::of_valid_head(bytes);
        (header, &bytes[..header.head_bytes()])
    }

    /// Returns the offset and the length of an entry's frame in the content.
    pub(crate) fn frame(&self, entry: usize, page: PageNo) -> Result<(u64, u64), Defect> {
        let end = self
            .entries
            .get(entry + 1)
            .map_or(self.frames.len(), |next| next.first_frame);
        let frames = &self.frames[self.entries[entry].first_frame..end];
        let index = frames
            .binary_search_by_key(&page, |frame| frame.page)
            .map_err(|_| Defect::Corrupt("an entry lacks a page"))?;
        let frame = frames[index];
        Ok((frame.offset, frame.length.into()))
    }
}

/// Returns the order in which frames are stored: by page, and then in log order. Successive
/// versions of a page are similar, so they compress well as neighbours.
pub(crate) fn frame_order(pages: impl Iterator<Item = PageNo>) -> Vec<usize> {
    let mut order: Vec<(PageNo, u32)> = pages.zip(0..).collect();
    order.sort_unstable();
    order.into_iter().map(|(_, n)| n as usize).collect()
}
