//! Verifies a possibly incomplete entry. Uses reads, not the mapping, because the file may change.

use maniac_base::{Checksum, LittleEndian, checksum};

use super::frame::{ITEM, Stored, frame_bytes};
use super::header::{HEADER, Header};
use super::layout::{CHECKSUM, Defect};
use crate::error::LogError;

/// Reads bytes of the entry, from an offset in it.
pub(crate) type ReadAt<'a> = dyn FnMut(u64, &mut [u8]) -> Result<(), LogError> + 'a;

/// The result of verifying an entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Checked {
    /// All checksums match.
    Valid(Header),
    /// The file ends inside the entry.
    Truncated,
    /// The first checksum that does not match is zero, so it was not yet written when it was read.
    Unwritten,
    /// The bytes are not an entry, or do not match their checksum.
    Corrupt,
    /// A newer build wrote the entry, and it cannot be skipped.
    Newer(Defect),
}

/// The smallest unit in which files are copied, in bytes. `tar` reads multiples of it.
pub(crate) const SECTOR: u64 = 512;

const BUFFER_BYTES: usize = 64 << 10;

/// Verifies an entry that starts `available` bytes before the end of the file.
pub(crate) fn check(available: u64, read: &mut ReadAt<'_>) -> Result<Checked, LogError> {
    // The head: the header and the frame list.
    if available < HEADER as u64 {
        return Ok(Checked::Truncated);
    }
    let mut head = vec![0; HEADER];
    read(0, &mut head)?;
    let Ok(header) = Header::decode(&head) else {
        return Ok(Checked::Corrupt);
    };
    if header.frames_start() > available {
        return Ok(Checked::Truncated);
    }
    head.resize(header.frames_start() as usize, 0);
    read(0, &mut head)?;
    let (head, sum) = head.split_at(head.len() - CHECKSUM);
    if checksum(head) != sum.u64_at(0) {
        return Ok(classify_mismatch(sum));
    }
    if header.length > available {
        return Ok(Checked::Truncated);
    }
    if let Err(defect) = header.check_understood(head) {
        return Ok(Checked::Newer(defect));
    }

    // The frames. Each has a checksum, which is also part of the body checksum.
    let mut body = Checksum::default();
    let mut offset = header.frames_start();
    let mut frame = Vec::new();
    for item in head[header.size()..].chunks_exact(ITEM) {
        let stored = Stored::from_item(item);
        // The frames of an entry of an unknown, skippable kind may have any form, so only their
        // checksums are verified.
        match stored.check(header.page_size) {
            Err(newer @ Defect::Newer(..)) if header.kind.is_some() => {
                return Ok(Checked::Newer(newer));
            }
            Err(Defect::Corrupt(_)) if header.kind.is_some() => return Ok(Checked::Corrupt),
            _ => (),
        }
        frame.resize(frame_bytes(stored) as usize, 0);
        if offset + frame.len() as u64 > header.parts_start() {
            return Ok(Checked::Corrupt);
        }
        read(offset, &mut frame)?;
        let (bytes, sum) = frame.split_at(frame.len() - CHECKSUM);
        if checksum(bytes) != sum.u64_at(0) {
            return Ok(classify_mismatch(sum));
        }
        body.with(sum);
        offset += frame.len() as u64;
    }
    if offset != header.parts_start() {
        return Ok(Checked::Corrupt);
    }

    // The changesets and the note, which may be too large to read at once.
    let mut block = vec![0; header.length.min(BUFFER_BYTES as u64) as usize];
    while offset < header.body_end() {
        let block = &mut block[..(header.body_end() - offset).min(BUFFER_BYTES as u64) as usize];
        read(offset, block)?;
        body.with(block);
        offset += block.len() as u64;
    }
    let mut sum = [0; CHECKSUM];
    read(offset, &mut sum)?;
    if body.value() != u64::from_le_bytes(sum) {
        return Ok(classify_mismatch(&sum));
    }
    Ok(Checked::Valid(header))
}

/// Classifies a part that does not match its stored checksum `sum`. Zeroes in the part itself prove
/// nothing, because most pages have some.
fn classify_mismatch(sum: &[u8]) -> Checked {
    if sum.u64_at(0) == 0 {
        Checked::Unwritten
    } else {
        Checked::Corrupt
    }
}
