//! Finds the unchanged cells of a leaf without parsing them.
//!
//! A commit typically changes one row out of a hundred on a leaf. A cell that starts after the last
//! differing byte of the page is unchanged. Such cells can be skipped if they form a common prefix
//! or suffix of the two cell pointer arrays.

use maniac_sqlite_format::TreePage;

/// Returns the numbers of unchanged leading and trailing cells. The pages are known to be equal
/// from byte `changed_end` on.
pub(crate) fn same_cells(
    old: &TreePage<'_>,
    new: &TreePage<'_>,
    changed_end: usize,
) -> (usize, usize) {
    if old.kind() != new.kind() || old.bytes().len() != new.bytes().len() {
        return (0, 0);
    }
    let changed_end = changed_end.min(old.bytes().len());
    // The two pages are equal from this offset to their end.
    let suffix_start =
        common_suffix_start(&old.bytes()[..changed_end], &new.bytes()[..changed_end]);
    // A cell has at least four bytes. An invalid offset is not skipped, so the parser reports it.
    let offset_limit = old.bytes().len() - 3;
    // An offset beyond 16 bits only occurs on a page of 64 KiB. Skipping nothing is always correct.
    let (Ok(suffix_start), Ok(width)) = (
        u16::try_from(suffix_start),
        u16::try_from(offset_limit.saturating_sub(suffix_start)),
    ) else {
        return (0, 0);
    };
    // An offset below `suffix_start` wraps around, so one comparison checks both bounds.
    let into_suffix = |offset: &[u8; 2]| u16::from_be_bytes(*offset).wrapping_sub(suffix_start);
    let is_within = |offset: &[u8; 2]| into_suffix(offset) < width;
    let old = old.cell_offsets();
    let new = new.cell_offsets();
    let mut front = common_prefix_len(old, new);
    // Usually the whole prefix qualifies, which a branch-free maximum confirms.
    if old[..front].iter().map(into_suffix).fold(0, u16::max) >= width {
        front = old[..front]
            .iter()
            .take_while(|offset| is_within(offset))
            .count();
    }
    let pairs = old[front..].iter().rev().zip(new[front..].iter().rev());
    let back = pairs
        .take_while(|(old, new)| old == new && is_within(old))
        .count();
    (front, back)
}

/// Returns the length of the common prefix of two cell pointer arrays.
/// It compares four pointers at a time, and the rest singly.
fn common_prefix_len(old: &[[u8; 2]], new: &[[u8; 2]]) -> usize {
    const STEP: usize = 4;
    let word = |offsets: &[[u8; 2]; STEP]| {
        u64::from_ne_bytes(*offsets.as_flattened().first_chunk().expect("eight bytes"))
    };
    let steps = old
        .as_chunks::<STEP>()
        .0
        .iter()
        .zip(new.as_chunks::<STEP>().0);
    let steps = steps
        .take_while(|(old, new)| word(old) == word(new))
        .count()
        * STEP;
    steps
        + old[steps..]
            .iter()
            .zip(&new[steps..])
            .take_while(|(old, new)| old == new)
            .count()
}

/// Returns the offset at which the common suffix of two equally long slices starts.
fn common_suffix_start(old: &[u8], new: &[u8]) -> usize {
    const STEP: usize = 256;
    let mut end = old.len();
    while end > 0 {
        let start = end.saturating_sub(STEP);
        if old[start..end] != new[start..end] {
            let old = old[start..end].iter().rev();
            let new = new[start..end].iter().rev();
            return end - old.zip(new).take_while(|(old, new)| old == new).count();
        }
        end = start;
    }
    0
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finds_the_common_suffix() {
        let old = [7_u8; 1000];
        for at in [0, 1, 255, 256, 700, 743, 744, 745, 998, 999] {
            let mut new = old;
            new[at] = 8;
            assert_eq!(common_suffix_start(&old, &new), at + 1);
        }
        assert_eq!(common_suffix_start(&old, &old), 0);
    }
}
