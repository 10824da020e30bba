//! Turns the keys that a delta affects into conditions with literals. DuckDB skips row groups for
//! such a condition, but not for a join.

use std::collections::HashMap;

use maniac_duckdb_host::{Executor, TextRow};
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

/// The distinct values of the key columns `r0`, `r1`, ... of a relation.
pub struct AffectedKeys {
    relation: Sql,
    types: Vec<Sql>,
    /// For each column, its literals and whether it has NULL. `None` if there are too many values,
    /// or if they have no exact literal.
    lists: Option<Vec<(Vec<Sql>, bool)>>,
    /// The values of the first column. If set, `pruning` uses it instead of `lists`.
    filter: Option<KeyFilter>,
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

    /// Like `find`, for weighted rows. Also sets `has_shrunk` and `may_remove` if there are few rows.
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
        let mut grown: HashMap<&[Option<String>], i64> = HashMap::new();
        for (weight, keys) in rows.iter().filter_map(|row| row.split_last()) {
            *grown.entry(keys).or_default() += weight
                .as_ref()
                .and_then(|weight| weight.parse().ok())
                .unwrap_or(0);
        }
        let has_shrunk = Some(grown.values().any(|grown| *grown < 0));
        let may_remove = rows
            .iter()
            .filter_map(|row| row.last()?.as_ref())
            .any(|weight| weight.starts_with('-'));
        Ok(
            AffectedKeys::of(relation, types, &rows).map(|affected| AffectedKeys {
                has_shrunk,
                may_remove,
                ..affected
            }),
        )
    }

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
            let of_column = |(index, data_type): (usize, &Sql)| {
                let mut values: Vec<&str> = rows
                    .iter()
                    .filter_map(|row| row[index].as_deref())
                    .collect();
                values.sort_unstable();
                values.dedup();
                let values = values
                    .into_iter()
                    .map(|value| value_literal(value, data_type));
                (
                    values.collect(),
                    rows.iter().any(|row| row[index].is_none()),
                )
            };
            types.iter().enumerate().map(of_column).collect()
        });
        Some(AffectedKeys {
            lists,
            ..AffectedKeys::by_join(relation, types)
        })
    }

    /// Restricts conditions to the first column, so that DuckDB can use its index.
    pub(crate) fn by_first_column(mut self) -> AffectedKeys {
        for lists in self.lists.iter_mut() {
            lists.truncate(1);
        }
        self
    }

    /// Adds a filter that DuckLake pushes into its scan, if that is faster than a list.
    pub(crate) fn for_lake(
        self,
        register: impl FnOnce(Vec<i64>) -> Option<KeyFilter>,
    ) -> AffectedKeys {
        let filter = || {
            let (values, has_null) = self.lists.as_ref()?.first()?;
            let numbers = numbers(values).filter(|_| self.types[0] == "BIGINT" && !has_null)?;
            KeyFilter::pays_in_lake(numbers.iter().copied()).then(|| register(numbers))?
        };
        AffectedKeys {
            filter: filter(),
            ..self
        }
    }

    /// Returns a cheap condition on the key expressions `texts` that matches at least these keys.
    pub fn pruning(&self, texts: &[Sql]) -> Sql {
        match self.filter.as_ref().zip(texts.first()) {
            Some((filter, first)) => filter.condition(first),
            None => self.by_columns(texts, &|values| {
                range(values).unwrap_or_else(|| list(values))
            }),
        }
    }

    /// `among` turns values into a predicate such as `IN (...)`.
    fn by_columns(&self, texts: &[Sql], among: &dyn Fn(&[Sql]) -> Sql) -> Sql {
        let Some(lists) = &self.lists else {
            return Sql::new("true");
        };
        let conditions = texts.iter().zip(lists).map(|(text, (values, has_null))| {
            match (values.as_slice(), has_null) {
                ([], _) => sql!("{text} IS NULL"),
                (values, false) => sql!("{text} {}", among(values)),
                (values, true) => sql!("({text} {} OR {text} IS NULL)", among(values)),
            }
        });
        all(conditions)
    }

    /// Returns a condition that matches at least these keys, and the same keys in every relation.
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
        sql!(
            "EXISTS (SELECT 1 FROM ({rows}) WHERE {})",
            same(&names, texts)
        )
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
        Sql::new("'all'")
    } else {
        texts.iter().joined(", ")
    }
}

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
