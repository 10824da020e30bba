//! A set of integers, stored as sorted ranges.

use smallvec::SmallVec;

/// Half-open ranges in ascending order, no two of which touch.
#[derive(Clone, Default, PartialEq)]
pub(crate) struct RangeSet(SmallVec<[(usize, usize); 2]>);

impl RangeSet {
    pub(crate) fn len(&self) -> usize {
        self.0.iter().map(|(start, end)| end - start).sum()
    }

    pub(crate) fn insert(&mut self, number: usize) {
        self.add_ranges(&[(number, number + 1)]);
    }

    pub(crate) fn extend(&mut self, other: &RangeSet) {
        self.add_ranges(&other.0);
    }

    fn add_ranges(&mut self, ranges: &[(usize, usize)]) {
        self.0.extend_from_slice(ranges);
        self.0.sort();
        // Join the ranges that touch or overlap.
        self.0.dedup_by(|next, kept| {
            let touches = next.0 <= kept.1;
            if touches {
                kept.1 = kept.1.max(next.1);
            }
            touches
        });
    }
}
