//! Writing what comes behind an entry's head.

use maniac_base::{Checksum, checksum};

use super::header::Header;
use super::layout::{CHECKSUM, Part};
use crate::seal::{EntrySeal, Piece};

/// Bytes that are written at a time. Linux caches what one write brings as one folio where it can, and large folios come from
/// memory that was not used of late: with 1 MiB the commit of 90 MB took 80 to 260 ms of processor time, so 61.
const WRITE_BYTES: usize = 64 << 10;

/// Puts an entry together in a buffer, where its pieces are sealed and summed up. That goes to `sink` whenever it is full, so
/// that a transaction larger than memory can pass through.
pub struct BodyWriter<'a, E> {
    sink: &'a mut dyn FnMut(&[u8]) -> Result<(), E>,
    buffer: Vec<u8>,
    /// Of the frames' checksums, but for the last one: that is summed up with the parts, which lie behind it.
    sum: Checksum,
    last: usize,
}

impl<'a, E> BodyWriter<'a, E> {
    /// `head` goes in front.
    pub fn new(head: Vec<u8>, sink: &'a mut dyn FnMut(&[u8]) -> Result<(), E>) -> Self {
        BodyWriter { sink, last: head.len(), buffer: head, sum: Checksum::default() }
    }

    /// Adds a frame, whose stored bytes `put` appends.
    pub fn page(&mut self, put: impl FnOnce(&mut Vec<u8>)) -> Result<(), E> {
        if self.last < self.buffer.len() {
            self.sum.with(&self.buffer[self.last..]);
        }
        if self.buffer.len() >= WRITE_BYTES {
            (self.sink)(&self.buffer)?;
            self.buffer.clear();
        }
        let start = self.buffer.len();
        put(&mut self.buffer);
        self.last = start + (self.buffer.len() - start).next_multiple_of(CHECKSUM);
        self.buffer.resize(self.last, 0);
        let sum = checksum(&self.buffer[start..]);
        self.buffer.extend_from_slice(&sum.to_le_bytes());
        Ok(())
    }

    /// Ends with the schema changeset, the row changeset and the note, which are sealed with `seal`.
    pub fn finish(mut self, header: &Header, parts: [&[u8]; 3], seal: Option<EntrySeal<'_>>) -> Result<(), E> {
        for (part, bytes) in [Part::Schema, Part::Changeset, Part::Note].into_iter().zip(parts) {
            match seal.filter(|_| !bytes.is_empty()) {
                Some(seal) => seal.append(&mut self.buffer, Piece::Part(part as usize), header.part(part).0, bytes),
                None => self.buffer.extend_from_slice(bytes),
            }
        }
        self.buffer.resize(self.buffer.len() + (header.body_end() - header.parts_end()) as usize, 0);
        let sum = self.sum.with(&self.buffer[self.last..]).value();
        self.buffer.extend_from_slice(&sum.to_le_bytes());
        (self.sink)(&self.buffer)
    }
}
