//! Translates `sum`, `total` and `avg`. A routed query gets SQLite's result to the last bit.
//!
//! Where its sum is uncertain, it fails at run time, and SQLite runs it. See
//! docs/design/routing.md#sums-of-reals.

use maniac_model::sql::{Sql, sql};

use crate::error::Outcome;
use crate::guard;
use crate::runtime::sum::{COMPENSATED, FIXED_POINT, IN_ORDER, PLAIN, RANKED};
use crate::value::{Class, Value};

/// The rows that an aggregate reads, and how SQLite adds them.
pub(crate) struct Aggregation {
    pub is_distinct: bool,
    /// The FILTER and OVER clauses.
    pub clauses: Sql,
    /// These clauses for the whole partition, if rows can leave the frame. SQLite subtracts such
    /// rows, so their rounding errors remain in its sum.
    pub partition: Option<Sql>,
    /// True if SQLite's version compensates for the rounding errors of a sum.
    pub is_compensated: bool,
    /// The rowid, if SQLite adds the rows in its order and without compensation.
    pub rowid: Option<Sql>,
}

impl Aggregation {
    /// Returns a call of an aggregate over these rows.
    pub(crate) fn call(&self, name: &Sql, arguments: &Sql) -> Sql {
        let distinct = if self.is_distinct { "DISTINCT " } else { "" };
        sql!("{name}({distinct}{arguments}){}", self.clauses)
    }

    /// Translates the function `name` of a number. `sum` is an integer if all its inputs are.
    pub(crate) fn sum(&self, name: &str, x: &Value) -> Outcome<Value> {
        let x = x.number()?;
        let total = if !x.is_routed {
            self.call(&"sum".into(), &x.real()?)
        } else if x.class == Class::Integer {
            self.of_integers(&x.sql)
        } else {
            self.of_reals(&x.sql)
        };
        let count = self.call(&"count".into(), &x.sql);
        Ok(match name {
            "total" => Value::new(Class::Real, sql!("coalesce({total}, 0)")),
            "avg" => Value::new(Class::Real, sql!("({total} / nullif({count}, 0))")),
            _ => {
                // The flag would be a second input to DISTINCT, so it is derived from the value
                // alone.
                let is_integer = if self.is_distinct {
                    x.clone().without_flag().is_integer()
                } else {
                    x.is_integer()
                };
                // A row ranks 0 for a real, 1 if its class is unknown, and 2 for an integer. The
                // lowest rank then makes the flag of the sum false, NULL or true.
                let rank = sql!(
                    "CASE WHEN {} IS NOT NULL THEN coalesce(2 * CAST({is_integer} AS INT), 1) END",
                    x.sql
                );
                let flag = || sql!("(nullif({}, 1) = 2)", self.call(&"min".into(), &rank));
                Value::new(x.class, sql!("CASE WHEN {count} > 0 THEN {total} END")).with_flag(flag)
            }
        })
    }

    /// Returns the sum of integers as a DOUBLE. SQLite's compensated sum adds them as integers
    /// until they overflow, and a plain one adds doubles. The result fails near those limits.
    fn of_integers(&self, x: &Sql) -> Sql {
        let exact_bits = if self.is_compensated { 62 } else { 53 };
        let limit = 1u64 << exact_bits;
        let is_large = sql!(
            "sum(abs({x})){} >= {limit}",
            self.partition.as_ref().unwrap_or(&self.clauses)
        );
        let total = sql!(
            "CAST(CAST({} AS BIGINT) AS DOUBLE)",
            self.call(&"sum".into(), x)
        );
        guard::unless(
            &is_large,
            "a sum is too large to compute as SQLite does",
            &total,
        )
    }

    /// Returns SQLite's sum of reals, through the extension's functions in `runtime::sum`.
    fn of_reals(&self, x: &Sql) -> Sql {
        // The order is known, so the terms are collected with their rowids, and added in that
        // order.
        if let Some(rowid) = &self.rowid {
            return sql!("{IN_ORDER}(list({RANKED}({rowid}, {x})){})", self.clauses);
        }
        // Otherwise, the terms are added exactly, as 128-bit fixed-point numbers. `rounded` returns
        // that sum if it can prove that SQLite gets the same in any order.
        let term = sql!("{FIXED_POINT}({x})");
        let rounded = if self.is_compensated {
            COMPENSATED
        } else {
            PLAIN
        };
        // A row that can leave the frame is added and later subtracted, which makes two steps.
        let (all, steps) = match &self.partition {
            Some(partition) => (partition, 2),
            None => (&self.clauses, 1),
        };
        let units = self.call(&"sum".into(), &term);
        let count = sql!("{steps} * count({x}){all}");
        let total = sql!(
            "{rounded}(coalesce({units}, 0), bit_or({term}){all}, sum(abs({x})){all}, {count})"
        );
        // An odd term has lost bits, so DISTINCT could take two different reals for one.
        if self.is_distinct {
            guard::unless(
                &sql!("(bit_or({term}){all} & 1) = 1"),
                "it adds distinct reals that are too small",
                &total,
            )
        } else {
            total
        }
    }
}
