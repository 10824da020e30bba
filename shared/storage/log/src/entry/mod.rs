//! The format of log entries, and their verification.
//!
//! ```text
//! header (96) | n x ( page number (4), form and stored bytes (4) ) | head checksum (8)
//! n x ( stored bytes | padding to 8 | checksum of both (8) )
//! schema changeset | row changeset | note | padding to 8 | body checksum (8)
//! ```
//!
//! The head checksum covers the header and the frame list, so a store can be indexed without
//! reading pages. The body checksum covers the frames' checksums and the rest of the body. Integers
//! are little-endian. The header of an encrypted entry has 128 bytes.
//!
//! The first line is the head, and the rest is the body. [`EntryRef`] describes both.

mod check;
mod frame;
mod header;
mod kind;
mod layout;
mod notes;
mod write;

use std::borrow::Cow;

use maniac_base::{Checksum, LittleEndian, PageNo, checksum};
use maniac_crypto::{Cipher, NONCE, Nonce};

use crate::cipher::{BodyItem, EntryCipher, EntryContext};

pub(crate) use check::{Checked, SECTOR, check};
pub use frame::{Form, FrameRef, Stored};
pub(crate) use frame::{check_frame, frame_bytes};
pub(crate) use header::HEADER;
pub use header::Header;
pub use kind::EntryKind;
pub use layout::Defect;
pub(crate) use layout::MAGIC;
use layout::{CHECKSUM, Part};
pub use notes::{BranchNote, ReusedIds, TagNote, TransactionNote};
pub(crate) use write::BodyWriter;

/// Returns the unverified length of the entry whose header starts at `bytes`.
pub(crate) fn length(bytes: &[u8]) -> Result<u64, Defect> {
    Header::decode(&bytes[..HEADER]).map(|header| header.length)
}

/// A view of one entry of a segment.
///
/// An entry's *head* is its [`Header`] and its *frame list*, which has the page number and the
/// [`Stored`] of each frame. Its *body* is the frames ([`FrameRef`]) and three *parts*: the schema
/// changeset, the row changeset and the note. The *note* is metadata whose meaning depends on the
/// [`EntryKind`]. In a compressed segment, the body is *detached* from the head.
#[derive(Clone, Copy)]
pub struct EntryRef<'a> {
    /// The verified header.
    pub header: Header,
    /// The whole entry, or only its head if the body is detached.
    bytes: &'a [u8],
    body: Body<'a>,
}

#[derive(Clone, Copy)]
enum Body<'a> {
    /// The body follows the head, and is encrypted if there is a cipher.
    Inline(Option<&'a Cipher>),
    /// The body is stored elsewhere, under this entry number.
    Detached(&'a dyn EntryBodies, usize),
}

/// Supplies the verified plaintext of entries whose bodies are stored apart from their heads.
pub(crate) trait EntryBodies: Sync {
    fn frame(&self, entry: usize, page: PageNo) -> Result<Vec<u8>, Defect>;
    /// Returns a range of the entry's concatenated parts.
    fn parts(&self, entry: usize, offset: u64, length: u64) -> Result<Vec<u8>, Defect>;
}

impl<'a> EntryRef<'a> {
    /// Parses the entry at the start of `bytes`, and verifies only its head. An encrypted store
    /// passes `context`.
    pub(crate) fn open(
        bytes: &'a [u8],
        context: Option<EntryContext<'a>>,
    ) -> Result<EntryRef<'a>, Defect> {
        if bytes.len() < HEADER {
            return Err(Defect::Corrupt("the log ends inside an entry's header"));
        }
        let header = Header::decode(bytes)?;
        if header.length > bytes.len() as u64 {
            return Err(Defect::Corrupt("the log ends inside an entry"));
        }
        let bytes = &bytes[..header.length as usize];
        let end = header.head_end() as usize;
        if checksum(&bytes[..end]) != bytes.u64_at(end) {
            return Err(Defect::Corrupt(
                "an entry's head does not match its checksum",
            ));
        }
        header.check_understood(bytes)?;
        match context {
            Some(context) if header.encrypted => header.authenticate(bytes, context)?,
            Some(_) => {
                return Err(Defect::Corrupt(
                    "an entry is not encrypted, but the store is",
                ));
            }
            None if header.encrypted => {
                return Err(Defect::Corrupt(
                    "an entry is encrypted, but the store is not",
                ));
            }
            None => (),
        }
        EntryRef {
            header,
            bytes,
            body: Body::Inline(context.map(|context| context.cipher)),
        }
        .with_valid_frames()
    }

    /// Parses and validates a head without a checksum. Only the header and the frame list of the
    /// result may be used.
    pub(crate) fn of_head(bytes: &'a [u8], is_encrypted: bool) -> Result<EntryRef<'a>, Defect> {
        const INCOMPLETE: Defect = Defect::Corrupt("an entry's head is incomplete");
        let header = Header::decode(bytes.get(..HEADER).ok_or(INCOMPLETE)?)?;
        let bytes = bytes.get(..header.head_bytes()).ok_or(INCOMPLETE)?;
        header.check_understood(bytes)?;
        if header.kind.is_none() || header.encrypted != is_encrypted {
            return Err(Defect::Corrupt(
                "an entry does not belong in this compressed segment",
            ));
        }
        EntryRef {
            header,
            bytes,
            body: Body::Inline(None),
        }
        .with_valid_frames()
    }

    /// Combines a valid head with the body that `bodies` has under `number`.
    pub(crate) fn detached(
        header: Header,
        head: &'a [u8],
        bodies: &'a dyn EntryBodies,
        number: usize,
    ) -> EntryRef<'a> {
        EntryRef {
            header,
            bytes: head,
            body: Body::Detached(bodies, number),
        }
    }

    /// Checks that the frame list agrees with the header.
    fn with_valid_frames(self) -> Result<EntryRef<'a>, Defect> {
        let header = &self.header;
        let mut total = 0;
        for frame in self.frames() {
            // The frames of an unknown, skippable kind may have forms that this build does not
            // know.
            if header.kind.is_some() {
                frame.stored.check(header.page_size)?;
                if frame.stored.is_encrypted() != header.encrypted {
                    return Err(Defect::Corrupt(
                        "a page's encryption does not match its entry",
                    ));
                }
            }
            total += frame.bytes();
        }
        if total != header.frame_bytes {
            return Err(Defect::Corrupt(
                "the total length of an entry's pages does not match its header",
            ));
        }
        Ok(self)
    }

    /// Returns the whole entry as it is stored, or `None` if its segment is compressed.
    pub fn bytes(&self) -> Option<&'a [u8]> {
        matches!(self.body, Body::Inline(_)).then_some(self.bytes)
    }

    /// Appends the header and the frame list to `out`, without a checksum or an authentication tag.
    pub(crate) fn append_head(&self, out: &mut Vec<u8>) {
        self.header.append_unsigned_head(self.bytes, out);
    }

    /// Returns the nonce of an encrypted entry.
    pub(crate) fn nonce(&self) -> Option<Nonce> {
        self.header.encrypted.then(|| Header::nonce(self.bytes))
    }

    /// Verifies everything except the pages. Call this before trusting `schema`, `changeset` or
    /// `note`.
    ///
    /// # Errors
    /// `Defect::Corrupt` if the body checksum does not match.
    pub fn check_body(&self) -> Result<(), Defect> {
        if matches!(self.body, Body::Detached(..)) {
            // A compressed segment verifies each block when it reads it.
            return Ok(());
        }
        let mut sum = Checksum::default();
        // Only each frame's own checksum is added, so the pages are not read.
        for frame in self.frames() {
            let end = (frame.offset + frame.bytes()) as usize;
            sum.with(&self.bytes[end - CHECKSUM..end]);
        }
        let end = self.header.body_end() as usize;
        let sum = sum
            .with(&self.bytes[self.header.parts_start() as usize..end])
            .value();
        if sum != self.bytes.u64_at(end) {
            return Err(Defect::Corrupt(
                "an entry's body does not match its checksum",
            ));
        }
        Ok(())
    }

    /// Verifies every byte of the entry.
    ///
    /// # Errors
    /// `Defect::Corrupt` if a checksum or tag does not match.
    pub fn check_all(&self) -> Result<(), Defect> {
        self.check_body()?;
        for part in [Part::Schema, Part::Changeset, Part::Note] {
            self.part(part)?;
        }
        for frame in self.frames() {
            self.frame(&frame)?;
        }
        Ok(())
    }

    /// Writes the entry to `sink` in the layout of an uncompressed segment. An encrypted entry
    /// needs `cipher`, which may have another key or position than before.
    pub(crate) fn encode<E>(
        &self,
        cipher: Option<(EntryContext<'_>, Nonce)>,
        to_error: &dyn Fn(Defect) -> E,
        sink: &mut dyn FnMut(&[u8]) -> Result<(), E>,
    ) -> Result<(), E> {
        self.check_body().map_err(to_error)?;
        let entry_cipher = cipher.map(|(context, nonce)| EntryCipher {
            cipher: context.cipher,
            nonce,
        });
        let head = self
            .header
            .finish_head(self.bytes[..self.header.head_bytes()].to_vec(), cipher);
        let mut writer = BodyWriter::new(head, sink);
        for frame in self.frames() {
            let page = self.frame(&frame).map_err(to_error)?;
            writer.page(|buffer| match entry_cipher {
                Some(entry_cipher) => {
                    entry_cipher.append(buffer, BodyItem::Page(frame.page), frame.offset, &page)
                }
                None => buffer.extend_from_slice(&page),
            })?;
        }
        let parts = self.parts().map_err(to_error)?;
        writer.finish(
            &self.header,
            parts.each_ref().map(|part| &**part),
            entry_cipher,
        )
    }

    /// Returns the schema changeset, the row changeset and the note.
    pub(crate) fn parts(&self) -> Result<[Cow<'a, [u8]>; 3], Defect> {
        Ok([self.schema()?, self.changeset()?, self.note()?])
    }

    /// Returns the cipher for the items of an entry whose body is inline and encrypted.
    fn entry_cipher(&self) -> Option<EntryCipher<'a>> {
        let Body::Inline(Some(cipher)) = self.body else {
            return None;
        };
        Some(EntryCipher {
            cipher,
            nonce: Header::nonce(self.bytes),
        })
    }

    /// Returns the frames in ascending page order.
    pub fn frames(&self) -> impl Iterator<Item = FrameRef> + 'a {
        let list = &self.bytes[self.header.size()..self.header.head_end() as usize];
        let mut offset = self.header.frames_start();
        list.chunks_exact(frame::ITEM).map(move |item| {
            let page = PageNo(item.u32_at(0));
            let frame = FrameRef {
                page,
                stored: Stored::from_item(item),
                offset,
            };
            offset = offset.saturating_add(frame.bytes());
            frame
        })
    }

    /// Returns a frame's bytes, verified and decrypted.
    pub(crate) fn frame(&self, frame: &FrameRef) -> Result<Cow<'a, [u8]>, Defect> {
        if let Body::Detached(bodies, number) = self.body {
            return bodies.frame(number, frame.page).map(Cow::Owned);
        }
        let stored = check_frame(
            &self.bytes[frame.offset as usize..][..frame.bytes() as usize],
            frame.stored,
        )?;
        match self.entry_cipher() {
            Some(entry_cipher) => decrypt_frame(&entry_cipher, frame, stored).map(Cow::Owned),
            None => Ok(Cow::Borrowed(stored)),
        }
    }

    /// Returns the session changeset of `sqlite_schema`.
    ///
    /// # Errors
    /// `Defect::Corrupt` if decryption fails.
    pub fn schema(&self) -> Result<Cow<'a, [u8]>, Defect> {
        self.part(Part::Schema)
    }

    /// Returns the session changeset of the rows.
    ///
    /// # Errors
    /// `Defect::Corrupt` if decryption fails.
    pub fn changeset(&self) -> Result<Cow<'a, [u8]>, Defect> {
        self.part(Part::Changeset)
    }

    /// Returns the version of the checkpoint that holds this entry's pages, if it is an intact bulk
    /// transaction: one that was too large to go through the log.
    pub fn bulk_checkpoint(&self) -> Option<maniac_base::Version> {
        // Such an entry takes all its pages from elsewhere, and has none of its own.
        if !self.header.fast_forward || self.header.frames != 0 {
            return None;
        }
        self.check_body().ok()?;
        let note = self.note().ok()?;
        TransactionNote::decode(&note)?.checkpoint
    }

    /// Returns the note, whose meaning depends on the entry's kind.
    ///
    /// # Errors
    /// `Defect::Corrupt` if decryption fails.
    pub fn note(&self) -> Result<Cow<'a, [u8]>, Defect> {
        self.part(Part::Note)
    }

    /// Returns one part, decrypted if necessary.
    fn part(&self, part: Part) -> Result<Cow<'a, [u8]>, Defect> {
        if let Body::Detached(bodies, number) = self.body {
            let lengths = self.header.plain_part_lengths();
            let offset = lengths[..part as usize].iter().sum();
            return bodies
                .parts(number, offset, lengths[part as usize])
                .map(Cow::Owned);
        }
        let (start, length) = self.header.part(part);
        let stored = &self.bytes[start as usize..][..length as usize];
        match self.entry_cipher() {
            Some(entry_cipher) if length > 0 => {
                let decrypted = entry_cipher.decrypt(BodyItem::Part(part as usize), start, stored);
                decrypted
                    .map(Cow::Owned)
                    .map_err(|_| Defect::Corrupt("a part of an entry has been altered"))
            }
            // An empty part is stored without encryption.
            _ => Ok(Cow::Borrowed(stored)),
        }
    }
}

/// The offset and length of the nonce in an encrypted entry.
pub(crate) const NONCE_AT: (u64, u64) = (HEADER as u64, NONCE as u64);

/// Decrypts a full page into `page`.
pub(crate) fn decrypt_image(
    entry_cipher: &EntryCipher<'_>,
    frame: &FrameRef,
    encrypted: &[u8],
    page: &mut [u8],
) -> Result<(), Defect> {
    entry_cipher
        .decrypt_into(BodyItem::Page(frame.page), frame.offset, encrypted, page)
        .map_err(|_| ALTERED)
}

/// The error for a page that fails authentication.
const ALTERED: Defect = Defect::Corrupt("a page has been altered, or belongs elsewhere");

/// Decrypts a frame whose checksum has been verified.
pub(crate) fn decrypt_frame(
    entry_cipher: &EntryCipher<'_>,
    frame: &FrameRef,
    stored: &[u8],
) -> Result<Vec<u8>, Defect> {
    let decrypted = entry_cipher.decrypt(BodyItem::Page(frame.page), frame.offset, stored);
    decrypted.map_err(|_| ALTERED)
}
