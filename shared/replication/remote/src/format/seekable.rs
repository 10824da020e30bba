//! Zstandard's seekable format, in which any range of a compressed object can be read.
//!
//! ```text
//!   [ frame ][ frame ] ... [ frame ][ seek table ]
//! ```
//!
//! Each frame but the last holds `FRAME_BYTES` of the content. See docs/format.md.

use bytes::BufMut;
use zstd_safe::{CCtx, CParameter};

use super::fields::Fields;

pub(crate) const FRAME_BYTES: u64 = 256 << 10;
/// Uploads share the processor with the application, so speed matters more than size.
const LEVEL: i32 = 1;
const SKIPPABLE_MAGIC: u32 = 0x184d_2a5e;
const SEEKABLE_MAGIC: u32 = 0x8f92_eab1;
/// The seek table begins with `SKIPPABLE_MAGIC` and the size of its rest.
const TABLE_HEADER_BYTES: u64 = 8;
/// Each entry has the compressed and the original size of one frame.
const TABLE_ENTRY_BYTES: u64 = 8;
/// The seek table ends with the number of frames, a byte of flags and `SEEKABLE_MAGIC`.
const TABLE_FOOTER_BYTES: u64 = 9;

/// Returns one frame, which has a checksum.
pub(crate) fn compress(content: &[u8]) -> Vec<u8> {
    let mut context = CCtx::create();
    let mut frame = Vec::with_capacity(zstd_safe::compress_bound(content.len()));
    for parameter in [
        CParameter::CompressionLevel(LEVEL),
        CParameter::ChecksumFlag(true),
    ] {
        context
            .set_parameter(parameter)
            .expect("a parameter of every build");
    }
    context
        .compress2(&mut frame, content)
        .expect("the buffer has the maximum size");
    frame
}

/// Returns the content of one frame, or `None` if the frame is corrupt.
pub(crate) fn decompress(frame: &[u8]) -> Option<Vec<u8>> {
    let mut content = Vec::with_capacity(FRAME_BYTES as usize);
    zstd_safe::decompress(&mut content, frame).ok()?;
    Some(content)
}

/// Returns the length of the first frame, or `None` if that frame is incomplete or corrupt.
pub(crate) fn frame_length(bytes: &[u8]) -> Option<usize> {
    zstd_safe::find_frame_compressed_size(bytes).ok()
}

/// Returns the content of a whole object, or `None` if the object is corrupt or has more than
/// `max_bytes` of content.
pub(crate) fn decompress_object(mut object: &[u8], max_bytes: u64) -> Option<Vec<u8>> {
    let mut content = Vec::new();
    // The seek table, which follows the last frame, begins with this magic.
    while !object.starts_with(&SKIPPABLE_MAGIC.to_le_bytes()) {
        let length = frame_length(object)?;
        let frame = object.split_off(..length)?;
        content.extend(decompress(frame)?);
        if content.len() as u64 > max_bytes {
            return None;
        }
    }
    Some(content)
}

/// Returns the size of the seek table for `length` bytes of content.
pub(crate) fn table_bytes(length: u64) -> u64 {
    TABLE_HEADER_BYTES + TABLE_ENTRY_BYTES * length.div_ceil(FRAME_BYTES) + TABLE_FOOTER_BYTES
}

/// Encodes the seek table for frames of these `sizes`, which hold `length` bytes of content.
pub(crate) fn encode_table(sizes: &[u32], length: u64) -> Vec<u8> {
    let mut out = SKIPPABLE_MAGIC.to_le_bytes().to_vec();
    out.put_u32_le(table_bytes(length) as u32 - TABLE_HEADER_BYTES as u32);
    for (size, start) in sizes.iter().zip((0..length).step_by(FRAME_BYTES as usize)) {
        out.put_u32_le(*size);
        out.put_u32_le((length - start).min(FRAME_BYTES) as u32);
    }
    out.put_u32_le(sizes.len() as u32);
    // No flag is set, so the entries have no checksums.
    out.push(0);
    out.put_u32_le(SEEKABLE_MAGIC);
    out
}

/// Returns the offset of each frame, followed by `start`, the offset of the table. Returns `None`
/// unless the table describes all bytes before it, and `length` bytes of content.
pub(crate) fn decode_table(table: &[u8], start: u64, length: u64) -> Option<Vec<u64>> {
    let mut fields = Fields(table.get(TABLE_HEADER_BYTES as usize..)?);
    let mut sizes = Vec::new();
    let mut offsets = vec![0];
    for _ in 0..length.div_ceil(FRAME_BYTES) {
        let size = fields.u32()?;
        let _content_size = fields.u32()?;
        offsets.push(offsets[sizes.len()] + u64::from(size));
        sizes.push(size);
    }

    // Encoding the table again checks all of its other fields.
    let is_valid = offsets.last() == Some(&start) && encode_table(&sizes, length) == table;
    is_valid.then_some(offsets)
}
