//! The root, a bucket's only mutable object. Replacing it commits an upload.
//!
//! See docs/format.md for the layout.

use bytes::BufMut;
use maniac_base::{Version, with_checksum};
use maniac_store::{LogPosition, LogSlice};

use super::codec::{
    DecodeError, FORMAT, TRUNCATED, open, own_checksum, put_slice, put_slices, slice, slices,
};
use super::fields::Fields;
use super::objects::StoredSlice;
use super::seekable::{compress, decompress};

const ROOT: [u8; 4] = *b"MRMT";
pub(crate) const ROOT_NAME: &str = "root";

/// The part of a bucket's metadata that changes with every upload.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Root {
    pub store: u128,
    /// The id of the store directory that may write to the bucket.
    pub writer: u128,
    /// A sequence number that increases with every write of the root.
    pub number: u64,
    pub written_ms: i64,
    /// The end of the bucket's log. `time_ms` is the commit time of its last entry.
    pub end: LogPosition,
    pub time_ms: i64,
    /// The last eight bytes of the log, used to detect a diverged store.
    pub last: [u8; 8],
    /// Names the index by the number of the first root that referred to it, and by its checksum.
    pub index: Option<(u64, u64)>,
    /// The file `KEY` of an encrypted store.
    pub key: Vec<u8>,
    /// The log slices that follow those of the index.
    pub slices: Vec<StoredSlice>,
    /// The *inline slice* with its bytes: the last slice of the log, if it is small enough to be
    /// stored in the root itself instead of an object.
    pub inline: Option<(LogSlice, Vec<u8>)>,
    /// The compressed bytes that all uploads of this inline slice have sent, while it was growing.
    pub inline_sent: u32,
}

impl Root {
    /// Returns the root of an empty bucket.
    pub(crate) fn first(store: u128, writer: u128, key: Vec<u8>) -> Root {
        Root {
            store,
            writer,
            number: 0,
            written_ms: 0,
            end: LogPosition {
                version: Version(0),
                segment: Version(0),
                offset: 0,
            },
            time_ms: 0,
            last: [0; 8],
            index: None,
            key,
            slices: Vec::new(),
            inline: None,
            inline_sent: 0,
        }
    }

    /// Returns `inline_sent` if `slice` starts with the inline slice, and otherwise 0.
    pub(crate) fn sent_of(&self, slice: &LogSlice) -> u32 {
        match &self.inline {
            Some((inline, _)) if (inline.segment, inline.start) == (slice.segment, slice.start) => {
                self.inline_sent
            }
            _ => 0,
        }
    }

    /// Replaces the inline slice, and counts its upload.
    pub(crate) fn set_inline(&mut self, inline: Option<(LogSlice, Vec<u8>)>) {
        self.inline_sent = match &inline {
            Some((slice, bytes)) => self.sent_of(slice) + compress(bytes).len() as u32,
            None => 0,
        };
        self.inline = inline;
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut out = ROOT.to_vec();
        out.put_u32_le(FORMAT);
        out.put_u128(self.store);
        out.put_u128(self.writer);
        out.put_u64_le(self.number);
        out.put_u64_le(self.written_ms as u64);
        out.put_u64_le(self.end.version.0);
        out.put_u64_le(self.end.segment.0);
        out.put_u64_le(self.end.offset);
        out.put_u64_le(self.time_ms as u64);
        out.extend_from_slice(&self.last);
        let (number, checksum) = self.index.unwrap_or_default();
        out.put_u64_le(number);
        out.put_u64_le(checksum);
        out.put_u32_le(self.key.len() as u32);
        out.extend_from_slice(&self.key);
        put_slices(&mut out, &self.slices);
        out.put_u32_le(self.inline_sent);
        match &self.inline {
            // A length of 0 says that there is no inline slice.
            None => out.put_u32_le(0),
            Some((slice, bytes)) => {
                let frame = compress(bytes);
                out.put_u32_le(frame.len() as u32);
                put_slice(&mut out, slice);
                out.extend_from_slice(&frame);
            }
        }
        with_checksum(out)
    }

    /// Returns a number that distinguishes this root from all others.
    pub(crate) fn checksum(&self) -> u64 {
        own_checksum(&self.encode())
    }

    pub(crate) fn decode(bytes: &[u8]) -> Result<Root, DecodeError> {
        Root::read(&mut open(bytes, ROOT)?).ok_or(TRUNCATED)
    }

    /// Reads the fields that follow the header. Returns `None` if they are truncated or invalid.
    fn read(fields: &mut Fields<'_>) -> Option<Root> {
        let store = fields.id()?;
        let writer = fields.id()?;
        let number = fields.u64()?;
        let written_ms = fields.u64()? as i64;
        let end = LogPosition {
            version: Version(fields.u64()?),
            segment: Version(fields.u64()?),
            offset: fields.u64()?,
        };
        let time_ms = fields.u64()? as i64;
        let last = fields.bytes(8)?.try_into().ok()?;
        let index = match (fields.u64()?, fields.u64()?) {
            // `encode` writes two zeroes for a root without an index.
            (0, 0) => None,
            number_and_checksum => Some(number_and_checksum),
        };
        // `count(1)` reads a length in bytes, and checks that so many bytes are left.
        let key_length = fields.count(1)?;
        let key = fields.bytes(key_length)?.to_vec();
        let slices = slices(fields)?;
        let inline_sent = fields.u32()?;
        let inline = match fields.count(1)? {
            0 => None,
            length => {
                let slice = slice(fields)?;
                let bytes = decompress(fields.bytes(length)?)?;
                if slice.end - slice.start != bytes.len() as u64 {
                    return None;
                }
                Some((slice, bytes))
            }
        };
        Some(Root {
            store,
            writer,
            number,
            written_ms,
            end,
            time_ms,
            last,
            index,
            key,
            slices,
            inline,
            inline_sent,
        })
    }
}
