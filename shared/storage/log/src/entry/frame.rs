//! Describes how and where an entry stores each of its pages.

use maniac_base::{LittleEndian, PageNo, strip_checksum};
use maniac_crypto::TAG;

use super::layout::{CHECKSUM, Defect, pad8};

/// The size of an item of the frame list in bytes.
pub(super) const ITEM: usize = 8;

/// The encoding of a page in a frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[repr(u8)]
pub enum Form {
    /// The full page.
    Image = 0,
    /// A delta against the previous version of the page on the same branch.
    Difference = 1,
    /// An encrypted `Image`.
    EncryptedImage = 2,
    /// An encrypted `Difference`.
    EncryptedDifference = 3,
}

/// A frame's [`Form`] (high byte) and length (low 24 bits), as in the frame list.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Stored(u32);

const LENGTH_MASK: u32 = 0x00FF_FFFF;
const FORM_SHIFT: u32 = 24;

impl Stored {
    /// Combines a form and a length in bytes, which must be below 16 MiB.
    pub fn new(form: Form, bytes: usize) -> Stored {
        assert!(bytes <= LENGTH_MASK as usize, "{bytes} bytes of one page");
        Stored(((form as u32) << FORM_SHIFT) | bytes as u32)
    }

    /// Returns the number of the form, which a newer build may have defined.
    fn form(self) -> u8 {
        (self.0 >> FORM_SHIFT) as u8
    }

    /// Returns the stored length in bytes, including any authentication tag.
    pub fn bytes(self) -> u32 {
        self.0 & LENGTH_MASK
    }

    /// Returns true if the frame holds a full page, not a delta.
    pub fn is_image(self) -> bool {
        self.form() == Form::Image as u8 || self.form() == Form::EncryptedImage as u8
    }

    /// Returns true if the frame is encrypted.
    pub fn is_encrypted(self) -> bool {
        self.form() == Form::EncryptedImage as u8 || self.form() == Form::EncryptedDifference as u8
    }

    /// Returns the form and length after encryption.
    pub(crate) fn encrypted(self) -> Stored {
        let form = if self.is_image() {
            Form::EncryptedImage
        } else {
            Form::EncryptedDifference
        };
        Stored::new(form, self.bytes() as usize + TAG)
    }

    /// Returns the form and length after decryption.
    pub(crate) fn decrypted(self) -> Stored {
        let form = if self.is_image() {
            Form::Image
        } else {
            Form::Difference
        };
        let tag = if self.is_encrypted() { TAG } else { 0 };
        Stored::new(form, self.bytes() as usize - tag)
    }

    /// Checks that the form is known, and that the length is valid for it.
    pub(super) fn check(self, page_size: u32) -> Result<(), Defect> {
        let form = self.form();
        let fits = if form == Form::Image as u8 {
            self.bytes() == page_size
        } else if form == Form::Difference as u8 {
            (1..=page_size).contains(&self.bytes())
        } else if form == Form::EncryptedImage as u8 {
            self.bytes() == page_size + TAG as u32
        } else if form == Form::EncryptedDifference as u8 {
            // A length below that of the tag wraps around, and so fails the test.
            (1..=page_size).contains(&self.bytes().wrapping_sub(TAG as u32))
        } else {
            return Err(Defect::Newer("a page of form", form));
        };
        if fits {
            Ok(())
        } else {
            Err(Defect::Corrupt("a page has an invalid stored length"))
        }
    }

    /// Decodes an item of the frame list, in which this value follows the page number.
    pub(super) fn from_item(item: &[u8]) -> Stored {
        Stored(item.u32_at(4))
    }

    pub(super) fn item(self) -> u32 {
        self.0
    }
}

/// Locates a frame: one page in one entry, stored as a full image or as a difference from the
/// page's previous frame.
#[derive(Clone, Copy, Debug)]
pub struct FrameRef {
    /// The page number.
    pub page: PageNo,
    /// The form and length.
    pub stored: Stored,
    /// The byte offset from the start of the entry; a multiple of 8.
    pub offset: u64,
}

impl FrameRef {
    pub(super) fn bytes(&self) -> u64 {
        frame_bytes(self.stored)
    }
}

/// Returns the size of a frame in bytes, including padding and checksum.
pub(crate) fn frame_bytes(stored: Stored) -> u64 {
    pad8(u64::from(stored.bytes())) + CHECKSUM as u64
}

/// Verifies a frame's checksum, and returns its stored bytes.
pub(crate) fn check_frame(frame: &[u8], stored: Stored) -> Result<&[u8], Defect> {
    let bytes =
        strip_checksum(frame).ok_or(Defect::Corrupt("a page does not match its checksum"))?;
    Ok(&bytes[..stored.bytes() as usize])
}
