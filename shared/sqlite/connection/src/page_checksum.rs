//! The page checksums of SQLite's cksumvfs (<https://sqlite.org/cksumvfs.html>).
//!
//! The shim adds them when it writes the database file. WAL frames lack them, so a store's pages
//! may have any bytes in their place.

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
    let sums = content.as_chunks::<4>().0.as_chunks::<2>().0.iter().fold(
        [0u32; 2],
        |[one, two], [x, y]| {
            let one = one.wrapping_add(u32::from_le_bytes(*x)).wrapping_add(two);
            [
                one,
                two.wrapping_add(u32::from_le_bytes(*y)).wrapping_add(one),
            ]
        },
    );
    checksum.copy_from_slice(sums.map(u32::to_le_bytes).as_flattened());
}
