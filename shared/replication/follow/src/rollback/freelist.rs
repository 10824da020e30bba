//! Reads a trunk page of the freelist.
//!
//! ```text
//!   the next trunk page or 0 (4), the number of leaves (4), their page numbers (4 each)
//! ```

use crate::files::app_file::u32_at;

const NEXT_TRUNK_OFFSET: usize = 0;
const LEAF_COUNT_OFFSET: usize = 4;
const LEAVES_OFFSET: usize = 8;

/// Returns the next trunk and the leaves, or `None` if the page cannot be a trunk page of a
/// database with `page_count` pages.
pub(crate) fn parse_trunk(
    page: &[u8],
    page_count: u32,
) -> Option<(u32, impl Iterator<Item = u32>)> {
    let next = u32_at(page, NEXT_TRUNK_OFFSET);
    let leaf_count = u32_at(page, LEAF_COUNT_OFFSET) as usize;
    let words = page[LEAVES_OFFSET..].as_chunks::<4>().0;
    let leaves = words
        .get(..leaf_count)?
        .iter()
        .map(|word| u32::from_be_bytes(*word));
    // Page 1 has the database header, and is never free.
    if next > page_count || !leaves.clone().all(|leaf| (2..=page_count).contains(&leaf)) {
        return None;
    }
    Some((next, leaves))
}
