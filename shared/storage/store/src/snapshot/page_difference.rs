//! The difference between two images of a page: the runs of bytes that changed.
//!
//! ```text
//! n x ( offset (2) | length (2) | bytes )        ascending, little-endian, lengths from 1
//! ```
//!
//! A one-row commit changes some dozen bytes of a page and a few of page 1, where the change
//! counter lives; storing the runs makes it a few hundred bytes of log instead of 8 KiB.

use std::ops::Range;

use maniac_log::Defect;

/// The bytes of a run's offset and length.
const RUN_HEADER_BYTES: usize = 4;
/// The bytes compared at a time. This many equal bytes end a run.
const WORD: usize = 8;

const INITIAL_CAPACITY: usize = 512;

/// The result of comparing two images of a page.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Comparison {
    Same,
    /// The difference that leads from one to the other.
    Difference(Vec<u8>),
    /// The difference would exceed the size limit.
    Far,
}

/// Compares two pages of one size; a difference may take up to `limit` bytes.
pub(crate) fn compare(before: &[u8], now: &[u8], limit: usize) -> Comparison {
    let mut out = Vec::new();
    let mut at = 0;
    while let Some(start) = next_difference(before, now, at) {
        let mut end = start + 1;
        // Extend the run to the last differing byte of each word, until a word is equal or the run
        // is too long.
        while end - start <= limit.min(usize::from(u16::MAX) - WORD) {
            match differing_bits(before, now, end) {
                0 => break,
                // The words are little-endian, so the leading zero bits are equal bytes at the end.
                bits => end += WORD - bits.leading_zeros() as usize / 8,
            }
        }
        if out.len() + RUN_HEADER_BYTES + (end - start) > limit {
            return Comparison::Far;
        }
        if out.is_empty() {
            out.reserve(limit.min(INITIAL_CAPACITY));
        }
        out.extend_from_slice(&(start as u16).to_le_bytes());
        out.extend_from_slice(&((end - start) as u16).to_le_bytes());
        out.extend_from_slice(&now[start..end]);
        at = end;
    }
    if out.is_empty() {
        Comparison::Same
    } else {
        Comparison::Difference(out)
    }
}

/// Returns the first differing offset at or after `from`.
fn next_difference(before: &[u8], now: &[u8], from: usize) -> Option<usize> {
    // Skip equal data in large blocks first, for which `memcmp` is vectorized.
    let at = equal_steps::<32>(before, now, equal_steps::<512>(before, now, from));
    (at..now.len())
        .step_by(WORD)
        .find_map(|at| match differing_bits(before, now, at) {
            0 => None,
            // The words are little-endian, so the trailing zero bits are equal bytes at the start.
            bits => Some(at + bits.trailing_zeros() as usize / 8),
        })
}

/// Returns the XOR of the little-endian words at an offset, padded with zeroes at the page's end.
fn differing_bits(before: &[u8], now: &[u8], at: usize) -> u64 {
    let word = |page: &[u8]| match page[at..].first_chunk::<WORD>() {
        Some(word) => u64::from_le_bytes(*word),
        None => page[at..]
            .iter()
            .rfold(0, |word, byte| word << 8 | u64::from(*byte)),
    };
    word(before) ^ word(now)
}

/// Returns the offset of the first block of `STEP` bytes that differs or is incomplete.
fn equal_steps<const STEP: usize>(before: &[u8], now: &[u8], from: usize) -> usize {
    let steps = before[from..]
        .as_chunks::<STEP>()
        .0
        .iter()
        .zip(now[from..].as_chunks::<STEP>().0);
    from + STEP * steps.take_while(|(before, now)| before == now).count()
}

/// Returns the offset and the length of a run.
fn decode_run_header(header: &[u8; RUN_HEADER_BYTES]) -> (usize, usize) {
    let start = u16::from_le_bytes([header[0], header[1]]);
    let length = u16::from_le_bytes([header[2], header[3]]);
    (usize::from(start), usize::from(length))
}

/// Returns the byte range from the first run of a difference to the end of its last, or `None` if
/// the difference is empty or cut short.
pub(crate) fn reach(difference: &[u8]) -> Option<Range<usize>> {
    let mut reach: Option<Range<usize>> = None;
    let mut rest = difference;
    while let Some((header, payload)) = rest.split_first_chunk::<RUN_HEADER_BYTES>() {
        let (start, length) = decode_run_header(header);
        let first_start = reach.map_or(start, |reach| reach.start);
        reach = Some(first_start..start + length);
        rest = payload.get(length..)?;
    }
    reach
}

/// Applies a difference to a page in place.
pub(crate) fn apply(difference: &[u8], page: &mut [u8]) -> Result<(), Defect> {
    let mut rest = difference;
    while let Some((header, payload)) = rest.split_first_chunk::<RUN_HEADER_BYTES>() {
        let (start, length) = decode_run_header(header);
        let target = page
            .get_mut(start..start + length)
            .ok_or(Defect::Corrupt("a difference reaches beyond its page"))?;
        if length > payload.len() {
            return Err(Defect::Corrupt("a difference ends inside a run"));
        }
        let (bytes, after) = payload.split_at(length);
        target.copy_from_slice(bytes);
        rest = after;
    }
    if rest.is_empty() {
        Ok(())
    } else {
        Err(Defect::Corrupt("a difference ends inside a run's head"))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn a_difference_round_trips(
            before in prop::collection::vec(any::<u8>(), 4096),
            edits in prop::collection::vec((0_usize..4096, any::<u8>(), 1_usize..40), 0..12),
        ) {
            let mut now = before.clone();
            for (at, byte, length) in edits {
                let end = (at + length).min(now.len());
                now[at..end].fill(byte);
            }
            let mut page = before.clone();
            match compare(&before, &now, 1 << 16) {
                Comparison::Difference(difference) => {
                    apply(&difference, &mut page).unwrap();
                    let reach = reach(&difference).unwrap();
                    prop_assert!(before[..reach.start] == now[..reach.start] && before[reach.end..] == now[reach.end..]);
                }
                Comparison::Same => prop_assert_eq!(&before, &now),
                Comparison::Far => prop_assert!(false, "within the limit"),
            }
            prop_assert_eq!(page, now);
        }

        #[test]
        fn any_bytes_are_applied_or_refused(bytes in prop::collection::vec(any::<u8>(), 0..200)) {
            let mut page = vec![0; 512];
            let _ = apply(&bytes, &mut page);
            prop_assert_eq!(page.len(), 512);
        }
    }

    #[test]
    fn a_difference_has_a_limit() {
        assert_eq!(compare(&[0; 65536], &[1; 65536], 1024), Comparison::Far);
        assert!(matches!(
            compare(&[0; 512], &[1; 512], 516),
            Comparison::Difference(_)
        ));
        assert_eq!(compare(&[0; 512], &[1; 512], 0), Comparison::Far);
        assert_eq!(compare(&[1; 512], &[1; 512], 0), Comparison::Same);
    }
}
