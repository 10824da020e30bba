//! Sets of rowids or timestamps that describe which rows of a table belong to a tier.
//!
//! A tiered mirror reads some ranges of a table from its lake, and the others from native tables.

use std::borrow::Cow;

use serde::{Deserialize, Serialize};

use super::netting::{Net, NetTable};
use maniac_model::schema::MirrorTable;
use maniac_model::source::{Row, Value};
use maniac_model::sql::{Joined, Sql, sql};

/// A set of integers, stored as sorted inclusive ranges that neither overlap nor touch.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Ranges(Vec<(i64, i64)>);

impl FromIterator<(i64, i64)> for Ranges {
    fn from_iter<I: IntoIterator<Item = (i64, i64)>>(ranges: I) -> Ranges {
        let mut sorted: Vec<(i64, i64)> = ranges
            .into_iter()
            .filter(|(first, last)| first <= last)
            .collect();
        sorted.sort_unstable();
        let mut joined: Vec<(i64, i64)> = Vec::new();
        for (first, last) in sorted {
            match joined.last_mut() {
                Some((_, end)) if first <= end.saturating_add(1) => *end = last.max(*end),
                _ => joined.push((first, last)),
            }
        }
        Ranges(joined)
    }
}

impl Ranges {
    /// Returns all keys up to and including `last`, or the empty set for `None`.
    pub fn up_to(last: Option<i64>) -> Ranges {
        last.map(|last| (i64::MIN, last)).into_iter().collect()
    }

    /// Returns true if the set has no keys.
    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns true if the set contains `key`.
    pub(crate) fn contains(&self, key: i64) -> bool {
        self.0
            .get(self.0.partition_point(|(_, last)| *last < key))
            .is_some_and(|(first, _)| *first <= key)
    }

    /// Returns the union of both sets.
    pub(crate) fn with(&self, other: &Ranges) -> Ranges {
        self.0.iter().chain(&other.0).copied().collect()
    }

    /// Returns the keys that are not in `other`.
    pub fn without(&self, other: &Ranges) -> Ranges {
        self.complement().with(other).complement()
    }

    /// Returns the integers that are not in the set.
    pub(crate) fn complement(&self) -> Ranges {
        // Each gap begins after one range and ends before the next. An overflow means that a range
        // touches a limit, and leaves no gap there.
        let firsts = [Some(i64::MIN)]
            .into_iter()
            .chain(self.0.iter().map(|(_, last)| last.checked_add(1)));
        let lasts = self
            .0
            .iter()
            .map(|(first, _)| first.checked_sub(1))
            .chain([Some(i64::MAX)]);
        firsts
            .zip(lasts)
            .filter_map(|(first, last)| first.zip(last))
            .collect()
    }

    /// Returns a prefix of the set that has at most `keys` keys within `min..=max`. Those are the
    /// bounds of the table's rows, so keys outside them do not count.
    pub(crate) fn prefix(&self, keys: u64, (min, max): (i64, i64)) -> Ranges {
        let mut left = i128::from(keys);
        let mut taken = Vec::new();
        for (first, last) in self.0.iter().copied() {
            let from = i128::from(first.max(min));
            let counted = (i128::from(last.min(max)) - from + 1).max(0);
            if counted > left {
                if left > 0 {
                    taken.push((first, (from + left - 1) as i64));
                }
                break;
            }
            left -= counted;
            taken.push((first, last));
        }
        Ranges(taken)
    }

    /// Returns a predicate that is true if `column` is in the set.
    pub(crate) fn condition(&self, column: &Sql) -> Sql {
        self.any(|range| match range {
            (i64::MIN, i64::MAX) => Sql::new("true"),
            (i64::MIN, last) => sql!("{column} <= {last}"),
            (first, i64::MAX) => sql!("{column} >= {first}"),
            (first, last) => sql!("{column} BETWEEN {first} AND {last}"),
        })
    }

    /// Returns the disjunction of `condition` over all ranges.
    pub(crate) fn any(&self, condition: impl Fn((i64, i64)) -> Sql) -> Sql {
        let conditions = self.0.iter().copied().map(condition);
        if self.is_empty() {
            Sql::new("false")
        } else {
            sql!("({})", conditions.joined(" OR "))
        }
    }

    /// Returns the changes whose rowids are in the set, or `None` if there are none.
    pub(crate) fn part_of<'c>(
        &self,
        table: &MirrorTable,
        changes: &'c NetTable,
    ) -> Option<Cow<'c, NetTable>> {
        let is_in_set =
            |change: &&(Row, Net)| rowid(&change.0).is_some_and(|key| self.contains(key));
        let count = changes.changes.iter().filter(is_in_set).count();
        if count == 0 {
            return None;
        }
        if count == changes.changes.len() {
            return Some(Cow::Borrowed(changes));
        }

        // The columns of a mapped table's new rows are named `c0`, `c1` and so on.
        let condition = self.condition(&sql!("c{}", table.output_key_index()));
        let mapped = changes
            .mapped
            .as_ref()
            .map(|rows| sql!("(FROM {rows} WHERE {condition})"));
        Some(Cow::Owned(NetTable {
            // The count is known only for all changes together.
            included_before: None,
            changes: changes.changes.iter().filter(is_in_set).cloned().collect(),
            mapped,
            transient: Vec::new(),
            unchanged: changes.unchanged.clone(),
        }))
    }
}

/// Returns the rowid from the key of a rowid table.
pub(crate) fn rowid(key: &[Value]) -> Option<i64> {
    key.first()?.as_integer()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// Generates keys near zero and near both limits.
    fn key() -> impl Strategy<Value = i64> {
        prop_oneof![4 => -12..12_i64, 1 => i64::MIN..i64::MIN + 2, 1 => i64::MAX - 1..=i64::MAX]
    }

    fn pairs() -> impl Strategy<Value = Vec<(i64, i64)>> {
        prop::collection::vec((key(), key()), 0..5)
    }

    proptest! {
        #[test]
        fn ranges_behave_as_sets(ours in pairs(), theirs in pairs(), key in key()) {
            let has = |pairs: &[(i64, i64)]| pairs.iter().any(|(first, last)| (*first..=*last).contains(&key));
            let (one, other): (Ranges, Ranges) = (ours.iter().copied().collect(), theirs.iter().copied().collect());
            prop_assert_eq!(one.contains(key), has(&ours));
            prop_assert_eq!(one.complement().contains(key), !has(&ours));
            prop_assert_eq!(one.with(&other).contains(key), has(&ours) || has(&theirs));
            prop_assert_eq!(one.without(&other).contains(key), has(&ours) && !has(&theirs));
            prop_assert_eq!(one.complement().complement(), one);
        }

        #[test]
        fn prefixes_are_bounded_and_exhaust_the_ranges(ours in pairs(), keys in 1..6_u64) {
            let mut left: Ranges = ours.into_iter().collect();
            for _ in 0..=17 / keys + 1 {
                let step = left.prefix(keys, (-8, 8));
                prop_assert!(step.without(&left).is_empty());
                prop_assert!((-8..=8).filter(|key| step.contains(*key)).count() as u64 <= keys);
                left = left.without(&step);
            }
            prop_assert!(left.is_empty(), "{left:?}");
        }
    }
}
