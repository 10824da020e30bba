//! Reads GeoPackage's geometry blobs (OGC 12-128r19, section 2.1.3).
//!
//! ```text
//!   'G' 'P' | version 0 | flags | SRS id (4 bytes) | envelope | ISO WKB
//! ```

/// The length of the envelope, by bits 1 to 3 of the flags: none, XY, XYZ, XYM and XYZM.
const ENVELOPE_BYTES: [usize; 5] = [0, 32, 48, 48, 64];
/// The flags that are reserved, or announce an extension's own format instead of WKB.
const NONSTANDARD: u8 = 0b1110_0000;

/// Returns the well-known binary in a blob, or `None` if the blob is no standard geometry.
pub(crate) fn wkb(blob: &[u8]) -> Option<&[u8]> {
    let [b'G', b'P', 0, flags, _, _, _, _, rest @ ..] = blob else {
        return None;
    };
    if flags & NONSTANDARD != 0 {
        return None;
    }
    let envelope_kind = usize::from((flags >> 1) & 0b111);
    let envelope_bytes = *ENVELOPE_BYTES.get(envelope_kind)?;
    let wkb = rest.get(envelope_bytes..)?;
    // WKB begins with its byte order and a type of four bytes.
    matches!(wkb, [0 | 1, _, _, _, _, ..]).then_some(wkb)
}
