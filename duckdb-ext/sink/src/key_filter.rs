//! Tests a column against a set of integer keys with `_maniac_among(column, handle)`.
//!
//! For a full scan, this predicate is cheaper than a join with a temporary table. DuckDB pushes it
//! into the scan, and materializes the other columns only for matching rows. It finds the set by
//! the handle under which that is registered with the session.

use std::collections::HashSet;
use std::sync::Arc;

use maniac_duckdb_host::{FilterFunction, Handle, NumberSet, Session};
use maniac_model::source::Value;
use maniac_model::sql::{Sql, sql};

/// The SQL function that evaluates a [`KeyFilter`].
pub static KEY_FILTER: FilterFunction<dyn NumberSet> = FilterFunction {
    name: "_maniac_among",
    filter: |handles, number| Some(handles.get::<KeySet>(number)?),
};

/// The rows in one of DuckLake's row groups.
const ROW_GROUP: u64 = 122_880;
/// One key in an IN list costs DuckLake as much (0.25 ms) as scanning the keys of this many rows.
const ROWS_PER_LISTED_KEY: u64 = 32_000;

/// A registered set of keys. Its predicates are valid until it is dropped.
pub struct KeyFilter {
    set: Handle,
    min: i64,
    max: i64,
}

impl KeyFilter {
    /// Registers the keys. Returns `None` if there are none, or if a key is not a single integer.
    pub(crate) fn new(session: &Session, keys: &[&[Value]]) -> Option<KeyFilter> {
        KeyFilter::of_set(session, KeySet::of_keys(keys)?)
    }

    /// Registers integer keys. Returns `None` if there are none.
    pub fn of_numbers(session: &Session, numbers: Vec<i64>) -> Option<KeyFilter> {
        KeyFilter::of_set(session, KeySet::new(numbers))
    }

    /// Registers integer keys together with every number from `all_from` on.
    pub(crate) fn with_all_from(session: &Session, numbers: Vec<i64>, all_from: i64) -> KeyFilter {
        let set = KeySet {
            all_from: Some(all_from),
            ..KeySet::new(numbers)
        };
        let min = set
            .sorted
            .first()
            .map_or(all_from, |first| all_from.min(*first));
        KeyFilter {
            set: session.register_reusable(Arc::new(set)),
            min,
            max: i64::MAX,
        }
    }

    fn of_set(session: &Session, set: KeySet) -> Option<KeyFilter> {
        let min = *set.sorted.first()?;
        let max = *set.sorted.last()?;
        Some(KeyFilter {
            set: session.register_reusable(Arc::new(set)),
            min,
            max,
        })
    }

    /// Returns true if a lake finds these keys faster with a filter than with an IN list. A filter
    /// scans the whole key range. A list scans only the row groups that contain a key, at twice the
    /// cost per row (docs/design/mirrors.md#cached-plans).
    pub fn pays_in_lake(keys: impl Iterator<Item = i64> + Clone) -> bool {
        let Some((min, max)) = keys.clone().min().zip(keys.clone().max()) else {
            return false;
        };
        let groups: HashSet<u64> = keys
            .clone()
            .map(|key| key.abs_diff(min) / ROW_GROUP)
            .collect();
        // Both costs are in scanned rows.
        let list_cost =
            keys.count() as u64 * ROWS_PER_LISTED_KEY + groups.len() as u64 * 2 * ROW_GROUP;
        let filter_cost = min.abs_diff(max);
        // A single key needs no filter, because a list with one value is already exact.
        min < max && filter_cost < list_cost
    }

    /// Returns a predicate on a BIGINT column. It includes the key range, for pruning.
    pub fn condition(&self, column: &Sql) -> Sql {
        sql!(
            "{column} BETWEEN {} AND {} AND {}",
            self.min,
            self.max,
            self.recurring(column)
        )
    }

    /// Returns the predicate without the key range, so that its statement's plan can be cached.
    pub(crate) fn recurring(&self, column: &Sql) -> Sql {
        sql!("{}({column}, {})", KEY_FILTER.name, self.set.number)
    }
}

/// The bitmap's bits per key. It fits in the CPU cache and has at most 1 in 16 false positives.
const BITS_PER_NUMBER: usize = 16;

/// A sorted list of keys, with a single-hash Bloom filter to reject most other values.
struct KeySet {
    sorted: Vec<i64>,
    bits: Vec<u64>,
    /// The right shift that turns a hash into a bit index.
    shift: u32,
    /// The set also has every number from this one on.
    all_from: Option<i64>,
}

impl KeySet {
    fn of_keys(keys: &[&[Value]]) -> Option<KeySet> {
        let number_of = |key: &&[Value]| match key {
            [Value::Integer(number)] => Some(*number),
            _ => None,
        };
        Some(KeySet::new(
            keys.iter().map(number_of).collect::<Option<Vec<i64>>>()?,
        ))
    }

    fn new(mut numbers: Vec<i64>) -> KeySet {
        numbers.sort_unstable();
        let bit_count = (numbers.len() * BITS_PER_NUMBER)
            .next_power_of_two()
            .max(64);
        let shift = u64::BITS - bit_count.trailing_zeros();
        let mut bits = vec![0; bit_count / 64];
        for number in &numbers {
            let index = hash(*number) >> shift;
            bits[(index / 64) as usize] |= 1 << (index % 64);
        }
        KeySet {
            sorted: numbers,
            bits,
            shift,
            all_from: None,
        }
    }
}

impl NumberSet for KeySet {
    /// Sets `marks[i]` if `numbers[i]` is in the set. `numbers` is one vector of the scanned
    /// column.
    fn mark(&self, numbers: &[i64], marks: &mut [bool]) {
        // Rows are usually stored in key order. Then only the keys in their range need a lookup.
        if is_ascending(numbers) {
            let from = self
                .sorted
                .partition_point(|number| numbers.first().is_some_and(|first| number < first));
            let near = self.sorted[from..]
                .iter()
                .take_while(|number| numbers.last() >= Some(number));
            for key in near {
                if let Ok(index) = numbers.binary_search(key) {
                    marks[index] = true;
                }
            }
            if let Some(all_from) = self.all_from {
                marks[numbers.partition_point(|number| *number < all_from)..].fill(true);
            }
            return;
        }

        // Otherwise each number is looked up. A Bloom filter spares most of the binary searches.
        for (number, mark) in numbers.iter().zip(marks) {
            let index = hash(*number) >> self.shift;
            let passes_bloom_filter = (self.bits[(index / 64) as usize] >> (index % 64)) & 1 == 1;
            *mark = (passes_bloom_filter && self.sorted.binary_search(number).is_ok())
                || self.all_from.is_some_and(|all_from| *number >= all_from);
        }
    }
}

/// Returns true if the numbers are strictly ascending. There is no early exit, so that the loop
/// vectorizes.
fn is_ascending(numbers: &[i64]) -> bool {
    numbers
        .iter()
        .zip(numbers.iter().skip(1))
        .fold(true, |is_ascending, (one, next)| {
            is_ascending & (one < next)
        })
}

/// Fibonacci hashing (Knuth, volume 3, 6.4): the upper bits depend on all of the number's.
fn hash(number: i64) -> u64 {
    (number as u64).wrapping_mul(0x9e37_79b9_7f4a_7c15)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_set_has_its_numbers_and_no_others() {
        let members: Vec<i64> = (0..5000)
            .map(|n| n * 37 - 40_000)
            .chain([i64::MIN, i64::MAX])
            .collect();
        for count in [1, 3, 64, members.len()] {
            let known: HashSet<i64> = members[..count].iter().copied().collect();
            let set = KeySet::new(members[..count].to_vec());
            let ascending: Vec<i64> = [i64::MIN]
                .into_iter()
                .chain(-100_000..200_000)
                .chain([i64::MAX])
                .collect();
            let others: Vec<i64> = ascending.iter().rev().chain(&ascending).copied().collect();
            for numbers in [&ascending, &others]
                .into_iter()
                .flat_map(|numbers| numbers.chunks(2048))
            {
                let mut marks = vec![false; numbers.len()];
                set.mark(numbers, &mut marks);
                for (number, mark) in numbers.iter().zip(marks) {
                    assert_eq!(mark, known.contains(number), "{number} of {count}");
                }
            }
        }
    }

    #[test]
    fn a_lake_gets_a_list_where_that_rules_row_groups_out() {
        let spread = |keys: i64, rows: i64| {
            KeyFilter::pays_in_lake((0..keys).map(|key| key * (rows / keys)))
        };
        assert!(spread(10, 5_000) && spread(10, 1_000_000) && spread(300, 20_000_000));
        assert!(!spread(1, 5_000) && !spread(30, 20_000_000));
        assert!(
            !KeyFilter::pays_in_lake((0..150).chain(20_000_000..20_000_150)),
            "two row groups"
        );
        assert!(!KeyFilter::pays_in_lake([i64::MIN, i64::MAX].into_iter()));
    }

    #[test]
    fn keys_are_a_set_if_each_is_one_integer() {
        let keys = [vec![Value::Integer(7)], vec![Value::Integer(-2)]];
        let keys: Vec<&[Value]> = keys.iter().map(Vec::as_slice).collect();
        assert_eq!(KeySet::of_keys(&keys).unwrap().sorted, [-2, 7]);
        assert!(KeySet::of_keys(&[&[Value::Null]]).is_none());
        assert!(KeySet::of_keys(&[&[Value::Integer(1), Value::Integer(2)]]).is_none());
    }
}
