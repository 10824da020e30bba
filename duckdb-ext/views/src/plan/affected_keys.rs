//! Turns the keys that a delta affects into conditions with literals. DuckDB skips row groups for
//! such a condition, but not for a join.
//!
//! The keys are the first of the columns `r0`, `r1`, ... of the delta.

use std::collections::HashMap;

use maniac_duckdb_host::{Executor, Row, TextRow};
use maniac_model::error::Result;
use maniac_model::sql::{Joined, Sql, literal, sql};
use maniac_sink::KeyFilter;

/// More keys than this are matched by a join.
const MAX_LISTED: usize = 1_000;
/// A delta of at most this many rows is read without DISTINCT, which takes longer to set up.
const SMALL_DELTA_ROWS: usize = 100;
/// Integers with a smaller average gap are matched by a range, which is cheaper than a list.
const MAX_AVERAGE_GAP: u64 = 2_000;
/// Types whose values survive a round trip through text.
const ROUND_TRIP_TYPES: [&str; 18] = [
    "BOOLEAN",
    "TINYINT",
    "SMALLINT",
    "INTEGER",
    "BIGINT",
    "HUGEINT",
    "UTINYINT",
    "USMALLINT",
    "UINTEGER",
    "UBIGINT",
    "DOUBLE",
    "FLOAT",
    "VARCHAR",
    "DATE",
    "TIME",
    "TIMESTAMP",
    "UUID",
    "BLOB",
];

/// The distinct values of one key column.
struct ValueList {
    /// The values other than NULL.
    literals: Vec<Sql>,
    has_null: bool,
}

impl ValueList {
    fn of_column(rows: &[TextRow], index: usize, data_type: &Sql) -> ValueList {
        let mut values: Vec<&str> = rows
            .iter()
            .filter_map(|row| row[index].as_deref())
            .collect();
        values.sort_unstable();
        values.dedup();
        ValueList {
            literals: values
                .into_iter()
                .map(|value| value_literal(value, data_type))
                .collect(),
            has_null: rows.iter().any(|row| row[index].is_none()),
        }
    }
}

/// The distinct values of the key columns `r0`, `r1`, ... of a relation.
pub struct AffectedKeys {
    relation: Sql,
    types: Vec<Sql>,
    /// The values of each column. `None` if there are too many, or if they have no exact literal.
    lists: Option<Vec<ValueList>>,
    /// The values of the first column. If set, `pruning` uses it instead of `lists`.
    filter: Option<KeyFilter>,
    /// The least and the greatest value of the first column, if they are known and not listed.
    bounds: Option<(i64, i64)>,
    /// Whether some key has a negative net weight, if known.
    pub has_shrunk: Option<bool>,
    /// False if no row has a negative weight.
    pub may_remove: bool,
}

impl AffectedKeys {
    /// Returns keys that are matched by a join with `relation`, without reading them.
    pub(crate) fn by_join(relation: &Sql, types: Vec<Sql>) -> AffectedKeys {
        AffectedKeys {
            relation: relation.clone(),
            types,
            lists: None,
            filter: None,
            bounds: None,
            has_shrunk: None,
            may_remove: true,
        }
    }

    /// Reads the keys. Returns `None` if the relation is empty.
    pub fn find(
        executor: &dyn Executor,
        relation: &Sql,
        types: Vec<Sql>,
    ) -> Result<Option<AffectedKeys>> {
        let rows = executor.query(&sql!(
            "SELECT DISTINCT {} FROM {relation} LIMIT {}",
            texts(&types),
            MAX_LISTED + 1
        ))?;
        Ok(AffectedKeys::of(relation, types, &rows))
    }

    /// Like `find`, for one BIGINT that is never NULL. The condition for many keys has their range.
    pub(crate) fn find_rowids(
        executor: &dyn Executor,
        relation: &Sql,
    ) -> Result<Option<AffectedKeys>> {
        let mut found = AffectedKeys::find(executor, relation, vec![Sql::new("BIGINT")])?;
        if let Some(keys) = found.as_mut().filter(|keys| keys.lists.is_none()) {
            let bounds = sql!("SELECT min(r0)::VARCHAR, max(r0)::VARCHAR FROM {relation}");
            let mut row = Row::from(executor.query(&bounds)?.concat());
            keys.bounds = Some((row.get()?, row.get()?));
        }
        Ok(found)
    }

    /// Like `find`, for weighted rows. With few rows, it also sets `has_shrunk` and `may_remove`.
    pub(crate) fn find_changed(
        executor: &dyn Executor,
        relation: &Sql,
        types: Vec<Sql>,
    ) -> Result<Option<AffectedKeys>> {
        let rows = executor.query(&sql!(
            "SELECT {}, w::VARCHAR FROM {relation} LIMIT {}",
            texts(&types),
            SMALL_DELTA_ROWS + 1
        ))?;
        if rows.len() > SMALL_DELTA_ROWS {
            return AffectedKeys::find(executor, relation, types);
        }

        // A group has shrunk if the delta removes more of its rows than it adds.
        let mut net_weights: HashMap<&[Option<String>], i64> = HashMap::new();
        for (weight, keys) in rows.iter().filter_map(|row| row.split_last()) {
            let weight = weight.as_ref().and_then(|weight| weight.parse().ok());
            *net_weights.entry(keys).or_default() += weight.unwrap_or(0);
        }
        let has_shrunk = Some(net_weights.values().any(|weight| *weight < 0));
        let may_remove = rows
            .iter()
            .filter_map(|row| row.last()?.as_ref())
            .any(|weight| weight.starts_with('-'));
        let affected = AffectedKeys::of(relation, types, &rows);
        Ok(affected.map(|affected| AffectedKeys {
            has_shrunk,
            may_remove,
            ..affected
        }))
    }

    /// Collects the keys in `rows`, as lists if all have exact literals. Returns `None` without
    /// rows.
    fn of(relation: &Sql, types: Vec<Sql>, rows: &[TextRow]) -> Option<AffectedKeys> {
        if rows.is_empty() {
            return None;
        }
        let can_be_listed = rows.len() <= MAX_LISTED
            && types.iter().all(|data_type| round_trips(data_type))
            && !rows
                .iter()
                .flatten()
                .flatten()
                .any(|text| text.contains('\0'));
        let lists = can_be_listed.then(|| {
            types
                .iter()
                .enumerate()
                .map(|(index, data_type)| ValueList::of_column(rows, index, data_type))
                .collect()
        });
        Some(AffectedKeys {
            lists,
            ..AffectedKeys::by_join(relation, types)
        })
    }

    /// Restricts conditions to the first column, so that DuckDB can use its index.
    pub(crate) fn by_first_column(mut self) -> AffectedKeys {
        if let Some(lists) = &mut self.lists {
            lists.truncate(1);
        }
        self
    }

    /// Adds a filter that DuckLake pushes into its scan, if that is faster than a list.
    pub(crate) fn for_lake(
        mut self,
        register: impl FnOnce(Vec<i64>) -> Option<KeyFilter>,
    ) -> AffectedKeys {
        self.filter = match self.first_column_integers() {
            Some(numbers) if KeyFilter::pays_in_lake(numbers.iter().copied()) => register(numbers),
            _ => None,
        };
        self
    }

    /// Returns the listed values of the first column, if it is a BIGINT without NULL.
    fn first_column_integers(&self) -> Option<Vec<i64>> {
        let first = self.lists.as_ref()?.first()?;
        if self.types[0] != "BIGINT" || first.has_null {
            return None;
        }
        numbers(&first.literals)
    }

    /// Returns a cheap condition on the key expressions `texts` that matches at least these keys.
    pub fn pruning(&self, texts: &[Sql]) -> Sql {
        if let Some(filter) = &self.filter
            && let Some(first) = texts.first()
        {
            return filter.condition(first);
        }
        self.by_columns(texts, &|values| {
            range(values).unwrap_or_else(|| list(values))
        })
    }

    /// Returns a condition on each column's values, or `true` if they are not listed. `among` turns
    /// values into a predicate such as `IN (...)`.
    fn by_columns(&self, texts: &[Sql], among: &dyn Fn(&[Sql]) -> Sql) -> Sql {
        let Some(lists) = &self.lists else {
            return Sql::new("true");
        };
        let conditions = texts.iter().zip(lists).map(|(text, values)| {
            if values.literals.is_empty() {
                sql!("{text} IS NULL")
            } else if values.has_null {
                sql!("({text} {} OR {text} IS NULL)", among(&values.literals))
            } else {
                sql!("{text} {}", among(&values.literals))
            }
        });
        all(conditions)
    }

    /// Returns a condition that matches at least these keys, and the same keys in every relation.
    /// `texts` are the expressions of the key columns.
    pub fn condition(&self, texts: &[Sql]) -> Sql {
        if self.lists.is_some() {
            return self.by_columns(texts, &list);
        }
        // The prefix keeps an unqualified name, as in a lambda, from resolving to these columns.
        let names: Vec<Sql> = (0..self.types.len())
            .map(|index| sql!("_maniac_r{index}"))
            .collect();
        let renamed = names
            .iter()
            .enumerate()
            .map(|(index, name)| sql!(", r{index} AS {name}"));
        let rows = sql!(
            "SELECT 1 AS _maniac_one{} FROM {}",
            renamed.collect::<Sql>(),
            self.relation
        );
        let exists = sql!(
            "EXISTS (SELECT 1 FROM ({rows}) WHERE {})",
            same(&names, texts)
        );
        match self.bounds {
            Some((min, max)) => sql!("{} BETWEEN {min} AND {max} AND {exists}", texts[0]),
            None => exists,
        }
    }
}

fn list(values: &[Sql]) -> Sql {
    sql!("IN ({})", values.iter().joined(", "))
}

fn numbers(values: &[Sql]) -> Option<Vec<i64>> {
    values.iter().map(|value| value.parse().ok()).collect()
}

/// Returns a BETWEEN predicate if the values are densely spaced integers.
fn range(values: &[Sql]) -> Option<Sql> {
    let numbers = numbers(values)?;
    let min = *numbers.iter().min()?;
    let max = *numbers.iter().max()?;
    let are_close = min.abs_diff(max) < (numbers.len() as u64 - 1) * MAX_AVERAGE_GAP;
    are_close.then(|| sql!("BETWEEN {min} AND {max}"))
}

/// Returns the select list that reads the keys as text.
fn texts(types: &[Sql]) -> Sql {
    let texts = (0..types.len())
        .map(|index| sql!("CAST(r{index} AS VARCHAR)"))
        .collect::<Vec<_>>();
    if texts.is_empty() {
        // A select list cannot be empty, so a query without keys selects a constant.
        Sql::new("'all'")
    } else {
        texts.iter().joined(", ")
    }
}

/// Returns true if a value of this type can be cast to text and back without a change.
pub(crate) fn round_trips(data_type: &str) -> bool {
    ROUND_TRIP_TYPES.contains(&data_type) || data_type.starts_with("DECIMAL(")
}

/// Returns the literal for a value that DuckDB has cast to text.
pub(crate) fn value_literal(value: &str, data_type: &Sql) -> Sql {
    match data_type.as_str() {
        "BIGINT" | "INTEGER" | "SMALLINT" | "TINYINT" if let Ok(number) = value.parse::<i64>() => {
            sql!("{number}")
        }
        "VARCHAR" => literal(value),
        _ => sql!("CAST({} AS {data_type})", literal(value)),
    }
}

/// Returns the conjunction of the conditions.
pub(crate) fn all(conditions: impl Iterator<Item = Sql>) -> Sql {
    let conditions: Vec<Sql> = conditions.collect();
    if conditions.is_empty() {
        Sql::new("true")
    } else {
        conditions.iter().joined(" AND ")
    }
}

/// Returns the condition that two rows are equal, where NULL equals NULL.
pub(crate) fn same(a: &[Sql], b: &[Sql]) -> Sql {
    all(a
        .iter()
        .zip(b)
        .map(|(a, b)| sql!("{a} IS NOT DISTINCT FROM {b}")))
}
