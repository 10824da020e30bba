//! The page checksums of SQLite's cksumvfs (<https://sqlite.org/cksumvfs.html>).
//!
//! The shim adds them when it writes the database file. WAL frames lack them, so a store's pages
//! may have any bytes in their place.

/// The offset of the header's number of reserved bytes at the end of each page.
const RESERVED_BYTES: usize = 20;
const LENGTH: usize = 8;

/// Returns the length of the checksum at the end of each page, given page 1. Like the shim, this
/// takes exactly eight reserved bytes as a checksum.
pub(crate) fn length(first: &[u8]) -> usize {
    if usize::from(first[RESERVED_BYTES]) == LENGTH {
        LENGTH
    } else {
        0
    }
}

/// Computes the checksum of a page, and stores it in the page's last bytes.
pub(crate) fn update(page: &mut [u8]) {
    let (content, checksum) = page.split_at_mut(page.len() - LENGTH);
    let (words, _) = content.as_chunks::<4>();
    let (pairs, _) = words.as_chunks::<2>();
    let mut first_sum = 0u32;
    let mut second_sum = 0u32;
    for [first, second] in pairs {
        first_sum = first_sum
            .wrapping_add(u32::from_le_bytes(*first))
            .wrapping_add(second_sum);
        second_sum = second_sum
            .wrapping_add(u32::from_le_bytes(*second))
            .wrapping_add(first_sum);
    }
    checksum[..4].copy_from_slice(&first_sum.to_le_bytes());
    checksum[4..].copy_from_slice(&second_sum.to_le_bytes());
}
