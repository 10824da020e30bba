//! Sets of rowids or of times, as ranges: the parts of a table that are in one tier or another.

use std::borrow::Cow;

use serde::{Deserialize, Serialize};

use super::netting::{Net, NetTable};
use crate::schema::MirrorTable;
use crate::source::{Row, Value};

/// Each range has its first and its last key. They are in order, and neither overlap nor touch.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Ranges(Vec<(i64, i64)>);

impl FromIterator<(i64, i64)> for Ranges {
    fn from_iter<I: IntoIterator<Item = (i64, i64)>>(ranges: I) -> Ranges {
        let mut given: Vec<(i64, i64)> = ranges.into_iter().filter(|(first, last)| first <= last).collect();
        given.sort_unstable();
        let mut joined: Vec<(i64, i64)> = Vec::new();
        for (first, last) in given {
            match joined.last_mut() {
                Some((_, end)) if first <= end.saturating_add(1) => *end = last.max(*end),
                _ => joined.push((first, last)),
            }
        }
        Ranges(joined)
    }
}

impl Ranges {
    /// All keys up to one; none without it.
    pub fn up_to(last: Option<i64>) -> Ranges {
        last.map(|last| (i64::MIN, last)).into_iter().collect()
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn contains(&self, key: i64) -> bool {
        self.0.get(self.0.partition_point(|(_, last)| *last < key)).is_some_and(|(first, _)| *first <= key)
    }

    pub fn with(&self, other: &Ranges) -> Ranges {
        self.0.iter().chain(&other.0).copied().collect()
    }

    pub fn without(&self, other: &Ranges) -> Ranges {
        self.others().with(other).others()
    }

    /// All keys but these.
    pub fn others(&self) -> Ranges {
        let firsts = [Some(i64::MIN)].into_iter().chain(self.0.iter().map(|(_, last)| last.checked_add(1)));
        let lasts = self.0.iter().map(|(first, _)| first.checked_sub(1)).chain([Some(i64::MAX)]);
        firsts.zip(lasts).filter_map(|(first, last)| first.zip(last)).collect()
    }

    /// The beginning of the ranges, as far as it has at most so many keys between the `least` and the `greatest` that count.
    pub fn beginning(&self, keys: u64, (least, greatest): (i64, i64)) -> Ranges {
        let (mut left, mut taken) = (i128::from(keys), Vec::new());
        for (first, last) in self.0.iter().copied() {
            let from = i128::from(first.max(least));
            let counted = (i128::from(last.min(greatest)) - from + 1).max(0);
            if counted > left {
                taken.extend((left > 0).then(|| (first, (from + left - 1) as i64)));
                break;
            }
            left -= counted;
            taken.push((first, last));
        }
        Ranges(taken)
    }

    /// The condition that a column's value is one of the keys.
    pub fn condition(&self, column: &str) -> String {
        self.any(|range| match range {
            (i64::MIN, i64::MAX) => "true".to_string(),
            (i64::MIN, last) => format!("{column} <= {last}"),
            (first, i64::MAX) => format!("{column} >= {first}"),
            (first, last) => format!("{column} BETWEEN {first} AND {last}"),
        })
    }

    /// The condition that one of those for each range holds.
    pub fn any(&self, condition: impl Fn((i64, i64)) -> String) -> String {
        let conditions = self.0.iter().copied().map(condition);
        if self.is_empty() { "false".to_string() } else { format!("({})", conditions.collect::<Vec<_>>().join(" OR ")) }
    }

    /// Those of a table's changes whose keys these are; `None` if there are none. The table's key is its rowid.
    pub fn part_of<'c>(&self, table: &MirrorTable, changes: &'c NetTable) -> Option<Cow<'c, NetTable>> {
        let is_ours = |change: &&(Row, Net)| rowid(&change.0).is_some_and(|key| self.contains(key));
        match changes.changes.iter().filter(is_ours).count() {
            0 => None,
            count if count == changes.changes.len() => Some(Cow::Borrowed(changes)),
            _ => {
                let condition = self.condition(&format!("c{}", table.shown_key()));
                let mapped = changes.mapped.as_ref().map(|rows| format!("(FROM {rows} WHERE {condition})"));
                Some(Cow::Owned(NetTable {
                    changes: changes.changes.iter().filter(is_ours).cloned().collect(),
                    mapped,
                    transient: Vec::new(),
                    unchanged: changes.unchanged.clone(),
                }))
            }
        }
    }
}

/// The key of a change of a table whose key is its rowid.
pub fn rowid(key: &[Value]) -> Option<i64> {
    key.first()?.as_integer()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// Near zero, and at both ends.
    fn key() -> impl Strategy<Value = i64> {
        prop_oneof![4 => -12..12_i64, 1 => i64::MIN..i64::MIN + 2, 1 => i64::MAX - 1..=i64::MAX]
    }

    fn pairs() -> impl Strategy<Value = Vec<(i64, i64)>> {
        prop::collection::vec((key(), key()), 0..5)
    }

    proptest! {
        #[test]
        fn they_are_sets(ours in pairs(), theirs in pairs(), key in key()) {
            let has = |pairs: &[(i64, i64)]| pairs.iter().any(|(first, last)| (*first..=*last).contains(&key));
            let (one, other): (Ranges, Ranges) = (ours.iter().copied().collect(), theirs.iter().copied().collect());
            prop_assert_eq!(one.contains(key), has(&ours));
            prop_assert_eq!(one.others().contains(key), !has(&ours));
            prop_assert_eq!(one.with(&other).contains(key), has(&ours) || has(&theirs));
            prop_assert_eq!(one.without(&other).contains(key), has(&ours) && !has(&theirs));
            prop_assert_eq!(one.others().others(), one);
        }

        #[test]
        fn beginnings_are_bounded_and_come_to_an_end(ours in pairs(), keys in 1..6_u64) {
            let mut left: Ranges = ours.into_iter().collect();
            for _ in 0..=17 / keys + 1 {
                let step = left.beginning(keys, (-8, 8));
                prop_assert!(step.without(&left).is_empty());
                prop_assert!((-8..=8).filter(|key| step.contains(*key)).count() as u64 <= keys);
                left = left.without(&step);
            }
            prop_assert!(left.is_empty(), "{left:?}");
        }
    }
}
