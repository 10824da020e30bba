//! Writes the body of an entry.

use maniac_base::{Checksum, checksum};

use super::header::Header;
use super::layout::{CHECKSUM, Part};
use crate::cipher::{BodyItem, EntryCipher};

/// The size of each write. Linux caches a write as one folio if it can, and large folios come from
/// cold memory: a 90 MB commit took 80 to 260 ms of CPU time with 1 MiB writes, and 61 ms with
/// these.
const WRITE_BYTES: usize = 64 << 10;

/// Encrypts and checksums an entry in a buffer. A full buffer is passed to `sink`, so a transaction
/// can be larger than memory.
pub(crate) struct BodyWriter<'a, E> {
    sink: &'a mut dyn FnMut(&[u8]) -> Result<(), E>,
    buffer: Vec<u8>,
    /// Covers the checksums of all frames except the last, which is added together with the parts.
    sum: Checksum,
    /// The offset in `buffer` of the first byte that `sum` must cover but does not yet.
    last: usize,
}

impl<'a, E> BodyWriter<'a, E> {
    /// Starts with `head` in the buffer.
    pub(crate) fn new(head: Vec<u8>, sink: &'a mut dyn FnMut(&[u8]) -> Result<(), E>) -> Self {
        BodyWriter {
            sink,
            last: head.len(),
            buffer: head,
            sum: Checksum::default(),
        }
    }

    /// Adds a frame, whose stored bytes `put` appends.
    pub(crate) fn page(&mut self, put: impl FnOnce(&mut Vec<u8>)) -> Result<(), E> {
        // Add the previous frame's checksum to the body checksum, before the buffer may be flushed.
        if self.last < self.buffer.len() {
            self.sum.with(&self.buffer[self.last..]);
        }
        if self.buffer.len() >= WRITE_BYTES {
            (self.sink)(&self.buffer)?;
            self.buffer.clear();
        }

        let start = self.buffer.len();
        put(&mut self.buffer);
        // Pad the page to a multiple of eight bytes. Its checksum follows at `last`.
        self.last = start + (self.buffer.len() - start).next_multiple_of(CHECKSUM);
        self.buffer.resize(self.last, 0);
        let sum = checksum(&self.buffer[start..]);
        self.buffer.extend_from_slice(&sum.to_le_bytes());
        Ok(())
    }

    /// Appends the two changesets, the note and the body checksum, and flushes the buffer.
    pub(crate) fn finish(
        mut self,
        header: &Header,
        parts: [&[u8]; 3],
        cipher: Option<EntryCipher<'_>>,
    ) -> Result<(), E> {
        for (part, bytes) in [Part::Schema, Part::Changeset, Part::Note]
            .into_iter()
            .zip(parts)
        {
            match cipher {
                // An empty part is stored without an authentication tag.
                Some(cipher) if !bytes.is_empty() => {
                    let (offset, _) = header.part(part);
                    cipher.append(
                        &mut self.buffer,
                        BodyItem::Part(part as usize),
                        offset,
                        bytes,
                    );
                }
                _ => self.buffer.extend_from_slice(bytes),
            }
        }
        let padding = (header.body_end() - header.parts_end()) as usize;
        self.buffer.resize(self.buffer.len() + padding, 0);
        let sum = self.sum.with(&self.buffer[self.last..]).value();
        self.buffer.extend_from_slice(&sum.to_le_bytes());
        (self.sink)(&self.buffer)
    }
}
