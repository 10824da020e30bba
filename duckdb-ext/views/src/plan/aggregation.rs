//! Additive aggregation: the delta of each group is merged into its stored state.
//!
//! ```text
//!   k0, k1 ..   the group keys
//!   n           the number of joined rows; the group is deleted at 0
//!   c1          the number of non-NULL values; their sum is NULL at 0
//!   s1          their sum
//!   q1          their average, stored so that readers do not need the extension
//!   h3, s3, l3  the parts of a sum of floating-point numbers, and in o3 its outliers
//!   m2          a minimum or maximum, recomputed when its row is removed
//! ```
//!
//! These are the columns of the backing table, and the numbers are indexes of aggregates. The
//! columns `r0`, `r1`, ... of the joined rows are the keys and then the arguments. See
//! [`float_sum`] for outliers.

use super::affected_keys::{AffectedKeys, same};
use super::average::average_expression;
use super::column::{Column, stored_type};
use super::float_sum;
use maniac_model::sql::{Joined, Sql, sql};
use maniac_sink::Target;

/// The aggregates that can be maintained from a delta. `Rows` is `count(*)`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AggregateKind {
    Rows,
    Count,
    Sum,
    Average,
    Min,
    Max,
}

/// An aggregate call.
#[derive(Clone, Debug, PartialEq)]
pub struct Aggregate {
    pub kind: AggregateKind,
    /// The index of the argument in a joined row.
    pub value: Option<usize>,
    /// The index of the FILTER condition in a joined row.
    pub filter: Option<usize>,
    /// The type of the value.
    pub data_type: Sql,
}

/// The plan of a grouped query whose aggregates are all *additive*: their stored state can be
/// updated from a delta. A minimum or maximum, an *extreme*, counts as additive, although its group
/// is recomputed if it is removed.
#[derive(Clone, Debug, PartialEq)]
pub struct Aggregation {
    /// The types of the keys.
    pub keys: Vec<Sql>,
    /// The indexes of the keys among the view's columns.
    pub positions: Vec<usize>,
    pub parts: Vec<Aggregate>,
    /// The view's columns, as expressions over the select list that `values` returns.
    pub output: Vec<Sql>,
    pub having: Option<Sql>,
    /// True if the joined rows are the two parts of a `split`. `n` then counts the rows of both.
    pub is_split: bool,
}

/// A column of the backing table that holds the state of an aggregate.
pub(crate) struct Accumulator {
    pub name: Sql,
    pub data_type: Sql,
    /// The contribution of one joined row to a count or a sum. NULL contributes nothing.
    pub term: Option<Sql>,
    /// False if a contribution cannot be subtracted again.
    pub is_reversible: bool,
    /// The aggregate over weighted joined rows.
    total: Sql,
    /// The new value, from the stored row `v` and the delta.
    pub merged: Sql,
    /// The condition that a delta leaves this column unchanged.
    is_unchanged: Sql,
}

/// The SQL with which a minimum or a maximum is maintained.
struct ExtremeSql {
    /// The aggregate over rows.
    aggregate: &'static str,
    /// The function that combines two values.
    function: &'static str,
    /// The comparison that is true if its left side is at least as extreme as its right side.
    reaches: &'static str,
}

impl Aggregate {
    /// Returns the argument with its FILTER applied.
    fn value(&self) -> Sql {
        // `count(*)` has no argument, and counts a constant.
        let value = self.value.map_or(Sql::new("1"), |index| sql!("r{index}"));
        match self.filter {
            Some(filter) => sql!("CASE WHEN r{filter} THEN {value} END"),
            None => value,
        }
    }

    pub fn is_summed(&self) -> bool {
        matches!(self.kind, AggregateKind::Sum | AggregateKind::Average)
    }

    pub(crate) fn is_float_sum(&self) -> bool {
        self.is_summed() && float_sum::is_float(&self.data_type)
    }

    fn as_double(&self) -> Sql {
        if self.data_type == "DOUBLE" {
            sql!("({})", self.value())
        } else {
            sql!("CAST({} AS DOUBLE)", self.value())
        }
    }

    pub fn is_extreme(&self) -> bool {
        matches!(self.kind, AggregateKind::Min | AggregateKind::Max)
    }

    fn extreme(&self) -> ExtremeSql {
        match self.kind {
            AggregateKind::Min => ExtremeSql {
                aggregate: "min",
                function: "least",
                reaches: "<=",
            },
            _ => ExtremeSql {
                aggregate: "max",
                function: "greatest",
                reaches: ">=",
            },
        }
    }
}

impl Aggregation {
    /// Returns the aggregation that removes duplicate rows.
    pub fn of_rows(columns: &[Column]) -> Aggregation {
        let positions = 0..columns.len();
        Aggregation {
            keys: columns
                .iter()
                .map(|column| column.data_type.clone())
                .collect(),
            output: positions.clone().map(|index| sql!("k{index}")).collect(),
            positions: positions.collect(),
            parts: Vec::new(),
            having: None,
            is_split: false,
        }
    }

    pub fn key_names(&self) -> Vec<Sql> {
        (0..self.keys.len()).map(|index| sql!("k{index}")).collect()
    }

    /// Returns the key columns of the relation with this alias.
    fn keys_of(&self, alias: &'static str) -> Vec<Sql> {
        self.key_names()
            .iter()
            .map(|key| sql!("{alias}.{key}"))
            .collect()
    }

    /// Returns the accumulators, for a delta with the alias `d`.
    pub(crate) fn accumulators(&self, target: &Target) -> Vec<Accumulator> {
        self.accumulators_with(target, &|name| sql!("d.{name}"))
    }

    /// Returns the accumulators in the order of their columns. `change_of` maps the name of one to
    /// the expression for its change.
    pub(crate) fn accumulators_with(
        &self,
        target: &Target,
        change_of: &dyn Fn(&Sql) -> Sql,
    ) -> Vec<Accumulator> {
        // Describes an accumulator to which changes are added: a count or a sum.
        let added = |name: Sql, term: Sql, total: Sql, data_type: &Sql| Accumulator {
            term: Some(term),
            is_reversible: true,
            data_type: stored_type(target, data_type).clone(),
            total: sql!(
                "CAST(coalesce({total}, 0) AS {})",
                stored_type(target, data_type)
            ),
            merged: sql!("v.{name} + {}", change_of(&name)),
            is_unchanged: sql!("{name} = 0"),
            name,
        };

        let mut state = vec![added(
            Sql::new("n"),
            Sql::new("1"),
            Sql::new("sum(w)"),
            &Sql::new("BIGINT"),
        )];
        for (index, part) in self.parts.iter().enumerate() {
            let value = part.value();

            // The number of values that are not NULL.
            if part.kind == AggregateKind::Count
                || part.is_summed()
                || (part.kind == AggregateKind::Rows && part.filter.is_some())
            {
                let counts = sql!("({value}) IS NOT NULL");
                let term = sql!("CASE WHEN {counts} THEN 1 END");
                let total = sql!("sum(w) FILTER (WHERE {counts})");
                state.push(added(sql!("c{index}"), term, total, &Sql::new("BIGINT")));
            }

            // An exact sum.
            if part.is_summed()
                && let Some(data_type) = sum_type(&part.data_type)
            {
                let value = if data_type == "HUGEINT" {
                    sql!("CAST({value} AS HUGEINT)")
                } else {
                    value.clone()
                };
                let total = sql!("sum(CASE WHEN w > 0 THEN {value} ELSE -({value}) END)");
                state.push(added(sql!("s{index}"), value, total, &data_type));
            }

            // The parts of a floating-point sum, an exact average, or an extreme.
            if part.is_float_sum() {
                for (name, term) in ["h", "s", "l"]
                    .into_iter()
                    .zip(float_sum::parts(&part.as_double()))
                {
                    state.push(added(
                        sql!("{name}{index}"),
                        term.clone(),
                        sql!("sum({term} * w)"),
                        &Sql::new("HUGEINT"),
                    ));
                }
                let outlier = float_sum::outlier(&part.as_double());
                let total = sql!("sum({outlier}) FILTER (WHERE w > 0)");
                state.push(Accumulator {
                    is_reversible: false,
                    ..added(sql!("o{index}"), outlier, total, &Sql::new("DOUBLE"))
                });
            } else if let (AggregateKind::Average, [.., count, sum]) = (part.kind, &state[..]) {
                // The average is derived from the count and the sum that were just added to
                // `state`.
                state.push(Accumulator {
                    name: sql!("q{index}"),
                    data_type: Sql::new("DOUBLE"),
                    term: None,
                    is_reversible: true,
                    total: average_expression(&part.data_type, &sum.total, &count.total),
                    merged: average_expression(&part.data_type, &sum.merged, &count.merged),
                    is_unchanged: Sql::new("true"),
                });
            } else if part.is_extreme() {
                let ExtremeSql {
                    aggregate,
                    function,
                    ..
                } = part.extreme();
                state.push(Accumulator {
                    name: sql!("m{index}"),
                    data_type: stored_type(target, &part.data_type).clone(),
                    term: None,
                    is_reversible: false,
                    total: sql!("{aggregate}({value}) FILTER (WHERE w > 0)"),
                    merged: sql!("{function}(v.m{index}, {})", change_of(&sql!("m{index}"))),
                    is_unchanged: sql!("m{index} IS NULL"),
                });
            }
        }
        state
    }

    /// Returns the column list of CREATE TABLE. 128-bit numbers are not compressed, because
    /// decompressing them would dominate the time of an update.
    pub fn definition(&self, target: &Target) -> Sql {
        let keys = self
            .keys
            .iter()
            .enumerate()
            .map(|(index, data_type)| sql!("k{index} {}", stored_type(target, data_type)));
        let state = self.accumulators(target).into_iter().map(|accumulator| {
            let Accumulator {
                name, data_type, ..
            } = accumulator;
            let is_large = data_type == "HUGEINT" || data_type.starts_with("DECIMAL(38,");
            let compression = if is_large {
                " USING COMPRESSION uncompressed"
            } else {
                ""
            };
            sql!("{name} {data_type}{compression}")
        });
        keys.chain(state).joined(", ")
    }

    /// Returns the query that aggregates the joined rows in `rows`.
    pub fn totals(&self, target: &Target, rows: &Sql) -> Sql {
        self.select(
            rows,
            self.accumulators(target)
                .iter()
                .map(|state| sql!("{} AS {}", state.total, state.name)),
        )
    }

    /// Returns a query that groups `rows` by the keys, and selects those and `columns`.
    fn select(&self, rows: &Sql, columns: impl Iterator<Item = Sql>) -> Sql {
        let keys: Vec<Sql> = (0..self.keys.len()).map(|index| sql!("r{index}")).collect();
        let listed = keys
            .iter()
            .enumerate()
            .map(|(index, key)| sql!("{key} AS k{index}"))
            .chain(columns);
        let groups = if keys.is_empty() {
            Sql::default()
        } else {
            sql!(" GROUP BY {}", keys.iter().joined(", "))
        };
        sql!("SELECT {} FROM {rows}{groups}", listed.joined(", "))
    }

    /// Returns the select list that derives keys `k0`, ... and results `a0`, ... from the state.
    pub fn values(&self) -> Sql {
        // A lake stores a HUGEINT as a DECIMAL, for which operators such as `//` differ. Cast it
        // back.
        let typed = |name: Sql, data_type: &Sql| {
            if data_type == "HUGEINT" {
                sql!("CAST({name} AS HUGEINT)")
            } else {
                name
            }
        };
        let aggregates = self
            .parts
            .iter()
            .enumerate()
            .map(|(index, part)| match part.kind {
                AggregateKind::Rows if part.filter.is_none() => sql!("n AS a{index}"),
                AggregateKind::Rows | AggregateKind::Count => sql!("c{index} AS a{index}"),
                AggregateKind::Sum | AggregateKind::Average if part.is_float_sum() => {
                    let sum = float_sum::total(
                        ["h", "s", "l"].map(|name| sql!("{name}{index}")),
                        &sql!("o{index}"),
                    );
                    let value = if part.kind == AggregateKind::Sum {
                        sum
                    } else {
                        sql!("{sum} / c{index}")
                    };
                    sql!("CASE WHEN c{index} > 0 THEN {value} END AS a{index}")
                }
                AggregateKind::Sum => {
                    let sum = typed(
                        sql!("s{index}"),
                        &sum_type(&part.data_type).unwrap_or_default(),
                    );
                    sql!("CASE WHEN c{index} > 0 THEN {sum} END AS a{index}")
                }
                AggregateKind::Average => sql!("q{index} AS a{index}"),
                AggregateKind::Min | AggregateKind::Max => {
                    sql!("{} AS a{index}", typed(sql!("m{index}"), &part.data_type))
                }
            });
        let keys =
            self.keys.iter().enumerate().map(|(index, data_type)| {
                sql!("{} AS k{index}", typed(sql!("k{index}"), data_type))
            });
        let values = keys.chain(aggregates).collect::<Vec<_>>();
        // A view may have no columns but constants. A select list cannot be empty, so select `n`.
        if values.is_empty() {
            Sql::new("n")
        } else {
            values.iter().joined(", ")
        }
    }

    /// Returns the statement that merges the delta in `changes` into the backing table.
    pub fn merge(
        &self,
        target: &Target,
        backing_table: &Sql,
        changes: &Sql,
        affected: &AffectedKeys,
    ) -> Sql {
        let keys = self.key_names();
        let stored_keys = self.keys_of("v");
        // The condition on the affected keys only lets DuckDB skip row groups.
        let same = sql!(
            "{} AND {}",
            same(&stored_keys, &self.keys_of("d")),
            affected.pruning(&stored_keys)
        );
        let state = self.accumulators(target);
        // A group whose changes cancel is not written.
        let idle = state
            .iter()
            .map(|state| &state.is_unchanged)
            .joined(" AND ");
        let set = state
            .iter()
            .map(|state| sql!("{} = {}", state.name, state.merged))
            .joined(", ");
        let names: Vec<&Sql> = keys
            .iter()
            .chain(state.iter().map(|state| &state.name))
            .collect();
        let new = names.iter().map(|name| sql!("d.{name}")).joined(", ");
        sql!(
            "MERGE INTO {backing_table} AS v USING (SELECT * FROM ({}) WHERE NOT ({idle})) AS d ON {same} \
             WHEN MATCHED THEN UPDATE SET {set} WHEN NOT MATCHED THEN INSERT ({}) VALUES ({new})",
            self.totals(target, changes),
            names.iter().joined(", ")
        )
    }

    /// Returns the types of the input values that are stored: keys, minimums and maximums.
    pub(crate) fn stored_input_types(&self) -> impl Iterator<Item = &Sql> {
        self.keys.iter().chain(
            self.parts
                .iter()
                .filter(|part| part.is_extreme())
                .map(|part| &part.data_type),
        )
    }

    pub(crate) fn has_float_sums(&self) -> bool {
        self.parts.iter().any(Aggregate::is_float_sum)
    }

    /// Returns true if removing a row may require the recomputation of its group.
    pub(crate) fn has_extremes(&self) -> bool {
        self.parts.iter().any(Aggregate::is_extreme) || self.has_float_sums()
    }

    /// Returns a query for the keys of the groups from which the delta removes an outlier, or a
    /// minimum or maximum without replacing it. Returns `None` if there is no such aggregate.
    pub(crate) fn lost_extremes(&self, backing_table: &Sql, changes: &Sql) -> Option<Sql> {
        let mut columns = Vec::new();
        let mut lost = Vec::new();
        for (index, part) in self.parts.iter().enumerate() {
            if part.is_extreme() {
                let ExtremeSql {
                    aggregate, reaches, ..
                } = part.extreme();
                let value = part.value();
                // `m` is the extreme of the added rows, and `g` that of the removed ones. The
                // stored extreme is lost if `g` reaches it, and `m` does not reach `g`.
                columns.push(sql!(
                    "{aggregate}({value}) FILTER (WHERE w > 0) AS m{index}"
                ));
                columns.push(sql!(
                    "{aggregate}({value}) FILTER (WHERE w < 0) AS g{index}"
                ));
                lost.push(sql!(
                    "d.g{index} {reaches} v.m{index} AND NOT coalesce(d.m{index} {reaches} d.g{index}, false)"
                ));
            } else if part.is_float_sum() {
                columns.push(sql!(
                    "count({}) FILTER (WHERE w < 0) AS g{index}",
                    float_sum::outlier(&part.as_double())
                ));
                lost.push(sql!("d.g{index} > 0"));
            }
        }
        if lost.is_empty() {
            return None;
        }

        let delta_keys = self.keys_of("d");
        let same = same(&self.keys_of("v"), &delta_keys);
        let listed = delta_keys
            .iter()
            .enumerate()
            .map(|(index, key)| sql!("{key} AS r{index}"))
            .collect::<Vec<_>>();
        // Without keys, a constant stands for the only group.
        let listed = if listed.is_empty() {
            Sql::new("1")
        } else {
            listed.iter().joined(", ")
        };
        Some(sql!(
            "SELECT {listed} FROM {backing_table} AS v JOIN ({}) AS d ON {same} WHERE {}",
            self.select(changes, columns.into_iter()),
            lost.iter().joined(" OR ")
        ))
    }
}

/// Returns the type of a sum of this type, if the sum is exact.
pub(crate) fn sum_type(data_type: &str) -> Option<Sql> {
    const INTEGERS: [&str; 9] = [
        "BOOLEAN",
        "TINYINT",
        "SMALLINT",
        "INTEGER",
        "BIGINT",
        "HUGEINT",
        "UTINYINT",
        "USMALLINT",
        "UINTEGER",
    ];
    if let Some(parameters) = data_type.strip_prefix("DECIMAL(") {
        let (_, scale) = parameters.strip_suffix(')')?.split_once(',')?;
        let scale: u8 = scale.parse().ok()?;
        return Some(sql!("DECIMAL(38,{scale})"));
    }
    INTEGERS.contains(&data_type).then(|| Sql::new("HUGEINT"))
}

#[cfg(test)]
mod tests {
    use super::sum_type;

    #[test]
    fn exact_sums_have_duckdbs_types() {
        assert_eq!(sum_type("DECIMAL(10,2)").as_deref(), Some("DECIMAL(38,2)"));
        assert_eq!(sum_type("BIGINT").as_deref(), Some("HUGEINT"));
        assert_eq!(sum_type("DOUBLE"), None);
    }
}
