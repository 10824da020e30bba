//! The encoding that roots and indexes share: magic, format number, log slices and checksum.

use bytes::BufMut;
use maniac_base::{Version, strip_checksum};
use maniac_store::LogSlice;

use super::fields::Fields;
use super::objects::{Encoding, StoredSlice};

/// The only format that this build reads and writes. Lower numbers precede Maniac 0.1.0.
pub(crate) const FORMAT: u32 = 4;
/// The size of the magic and the format number, with which an object begins.
const HEADER_BYTES: usize = 8;

/// Returns the checksum at the end of a root, index or manifest, which identifies the object. A CRC
/// over all bytes, including this one, would be the same for every object.
pub(crate) fn own_checksum(bytes: &[u8]) -> u64 {
    bytes.last_chunk().map_or(0, |sum| u64::from_le_bytes(*sum))
}

/// The reason why an object cannot be decoded.
#[derive(Debug, PartialEq, Eq)]
pub enum DecodeError {
    /// The object has the first format number, and this build reads the second.
    OtherFormat(u32, u32),
    /// The object is missing or malformed, as the text explains.
    Corrupt(&'static str),
}

pub(crate) const TRUNCATED: DecodeError = DecodeError::Corrupt("it is truncated");

/// Checks the magic, format and checksum. Returns the body.
pub(crate) fn open(bytes: &[u8], magic: [u8; 4]) -> Result<Fields<'_>, DecodeError> {
    let mut fields = Fields(bytes);
    if fields.bytes(magic.len()) != Some(&magic) {
        return Err(DecodeError::Corrupt("its magic number is wrong"));
    }
    // A newer format may keep its checksum elsewhere, so check for one before the checksum.
    let format = fields.u32().ok_or(TRUNCATED)?;
    if format > FORMAT {
        return Err(DecodeError::OtherFormat(format, FORMAT));
    }
    let body =
        strip_checksum(bytes).ok_or(DecodeError::Corrupt("it does not match its checksum"))?;
    if format < FORMAT {
        return Err(DecodeError::OtherFormat(format, FORMAT));
    }
    Ok(Fields(body.get(HEADER_BYTES..).ok_or(TRUNCATED)?))
}

pub(crate) fn encoding(fields: &mut Fields<'_>) -> Option<Encoding> {
    let byte = fields.bytes(1)?[0];
    [Encoding::Plain, Encoding::Zstd]
        .into_iter()
        .find(|encoding| *encoding as u8 == byte)
}

/// A lower bound on the size of an encoded `StoredSlice`: its `LogSlice` and its checksum.
const MIN_STORED_SLICE_BYTES: usize = 48;

pub(crate) fn put_slice(out: &mut Vec<u8>, slice: &LogSlice) {
    out.put_u64_le(slice.segment.0);
    out.put_u64_le(slice.start);
    out.put_u64_le(slice.end);
    out.put_u64_le(slice.last.0);
    out.put_u64_le(slice.time_ms as u64);
}

/// Reads a slice. Returns `None` if the input is truncated or the range is empty.
pub(crate) fn slice(fields: &mut Fields<'_>) -> Option<LogSlice> {
    let segment = Version(fields.u64()?);
    let start = fields.u64()?;
    let end = fields.u64()?;
    let last = Version(fields.u64()?);
    let time_ms = fields.u64()? as i64;
    (start < end).then_some(LogSlice {
        segment,
        start,
        end,
        last,
        time_ms,
    })
}

pub(crate) fn put_slices(out: &mut Vec<u8>, slices: &[StoredSlice]) {
    out.put_u32_le(slices.len() as u32);
    for stored in slices {
        put_slice(out, &stored.slice);
        out.put_u64_le(stored.checksum);
        out.put_u64_le(stored.compressed_bytes.unwrap_or(0));
        out.push(stored.encoding as u8);
    }
}

pub(crate) fn slices(fields: &mut Fields<'_>) -> Option<Vec<StoredSlice>> {
    let count = fields.count(MIN_STORED_SLICE_BYTES)?;
    (0..count).map(|_| stored_slice(fields)).collect()
}

fn stored_slice(fields: &mut Fields<'_>) -> Option<StoredSlice> {
    let slice = slice(fields)?;
    let checksum = fields.u64()?;
    let compressed_bytes = match fields.u64()? {
        // `put_slices` writes 0 for a slice that is not a compressed segment.
        0 => None,
        bytes => Some(bytes),
    };
    let encoding = encoding(fields)?;
    // Only a whole segment is compressed, so any other range is invalid.
    if compressed_bytes.is_some() && slice.start != 0 {
        return None;
    }
    Some(StoredSlice {
        slice,
        checksum,
        compressed_bytes,
        encoding,
    })
}
