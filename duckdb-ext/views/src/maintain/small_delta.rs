//! The fast path for small deltas of counts and sums: one query, and one UPDATE per group.
//!
//! The general path needs two temporary tables and a MERGE, which take longer just to plan.
//!
//! The tables have the columns that [`aggregation`](crate::plan::aggregation) describes. A term is
//! what one joined row adds to an accumulator.

use std::collections::BTreeMap;

use super::table::ViewTable;
use crate::plan::affected_keys::{all, round_trips, value_literal};
use crate::plan::aggregation::{Accumulator, Aggregate, Aggregation};
use crate::plan::delta::TableDelta;
use crate::plan::step_plan::Shape;
use maniac_duckdb_host::TextRow;
use maniac_model::error::Result;
use maniac_model::sql::{Joined, Sql, sql};

/// The fast path handles at most this many changed rows, and `MAX_JOINED` joined rows.
pub(crate) const MAX_CHANGED: usize = 4;
const MAX_JOINED: usize = 12;

/// The net weight of each value that is added to an accumulator.
type Terms<'r> = BTreeMap<&'r str, i64>;

impl ViewTable<'_> {
    /// Applies a delta directly to the view, which must have no pending changes. Returns false
    /// without changing anything if the general path is needed.
    pub(crate) fn apply_small_delta(
        &self,
        changed: &TableDelta<'_>,
        has_index: bool,
    ) -> Result<bool> {
        // In a lake every statement reads files, so one statement per group would be slower.
        if self.statements.target.is_lake() {
            return Ok(false);
        }
        let Shape::Aggregation(aggregation) = &self.statements.plan.shape else {
            return Ok(false);
        };
        // This is `None` if the changed table is on the right of a LEFT JOIN.
        let joined = self
            .statements
            .plan
            .joined
            .iter()
            .map(|joined| changed.queries(joined))
            .collect::<Option<Vec<_>>>();
        // A removed minimum or maximum needs a recomputation, and the keys must survive as
        // literals.
        let is_eligible = !aggregation.parts.iter().any(Aggregate::is_extreme)
            && aggregation
                .keys
                .iter()
                .all(|data_type| round_trips(data_type));
        let joined = match joined {
            Some(joined) if is_eligible => joined,
            _ => return Ok(false),
        };

        // Fetch the delta of the joined rows: their keys, their terms and their weights.
        let added: Vec<Accumulator> = aggregation
            .accumulators(self.statements.target)
            .into_iter()
            .filter(|state| state.term.is_some())
            .collect();
        let keys = (0..aggregation.keys.len()).map(|index| sql!("r{index}"));
        let columns = keys
            .chain(added.iter().filter_map(|state| state.term.clone()))
            .chain([Sql::new("w")]);
        let rows = self.session.query(&sql!(
            "SELECT {} FROM ({}) LIMIT {}",
            columns
                .map(|column| sql!("CAST({column} AS VARCHAR)"))
                .joined(", "),
            joined.concat().iter().joined(" UNION ALL "),
            MAX_JOINED + 1
        ))?;

        // Extreme floating-point values cannot be subtracted exactly, and a literal cannot contain
        // NUL.
        let is_irreversible = |row: &TextRow| {
            added
                .iter()
                .zip(&row[aggregation.keys.len()..])
                .any(|(state, term)| !state.is_reversible && term.is_some())
        };
        let has_nul = |row: &TextRow| row.iter().flatten().any(|text| text.contains('\0'));
        if rows.len() > MAX_JOINED || rows.iter().any(is_irreversible) || rows.iter().any(has_nul) {
            return Ok(false);
        }

        for (keys, terms) in groups(&rows, aggregation.keys.len()) {
            let changes: Vec<_> = added.iter().zip(terms).collect();
            self.add_to_group(aggregation, keys, &changes, has_index)?;
        }
        Ok(true)
    }

    /// Updates, inserts or deletes one group. The first entry of `added` is the row count.
    fn add_to_group(
        &self,
        aggregation: &Aggregation,
        keys: &[Option<String>],
        added: &[(&Accumulator, Terms<'_>)],
        has_index: bool,
    ) -> Result<()> {
        let change_of = |name: &str| {
            let (state, terms) = added.iter().find(|(state, _)| state.name == name)?;
            total(terms, &state.data_type)
        };
        // Nothing is written if all changes cancel.
        if added
            .iter()
            .all(|(state, _)| change_of(&state.name).is_none())
        {
            return Ok(());
        }

        let state = aggregation.accumulators_with(self.statements.target, &|name| {
            change_of(name).unwrap_or(Sql::new("0"))
        });
        let value = |(key, data_type): (&Option<String>, &Sql)| {
            key.as_ref().map(|key| value_literal(key, data_type))
        };
        let keys: Vec<Option<Sql>> = keys.iter().zip(&aggregation.keys).map(value).collect();
        let backing_table = self.statements.backing_table();
        let is_group = is_group(&keys, has_index);

        // An accumulator without a term, such as an average, is derived from the others.
        let changing = state
            .iter()
            .filter(|state| state.term.is_none() || change_of(&state.name).is_some());
        let set: Vec<Sql> = changing
            .map(|state| sql!("{} = {}", state.name, state.merged))
            .collect();
        let updated_rows = self.session.run(&sql!(
            "UPDATE {backing_table} AS v SET {} WHERE {is_group}",
            set.iter().joined(", ")
        ))?;

        let (_, row_count_terms) = &added[0];
        let has_shrunk = row_count_terms.values().sum::<i64>() < 0;
        if updated_rows == 0 {
            // The group is new. Compute its state by adding the changes to a state of zeroes.
            let values = keys
                .iter()
                .map(|key| key.clone().unwrap_or(Sql::new("NULL")));
            let values: Vec<Sql> = values
                .chain(state.iter().map(|state| state.merged.clone()))
                .collect();
            let zeroes = added
                .iter()
                .map(|(state, _)| sql!("CAST(0 AS {}) AS {}", state.data_type, state.name));
            let values = values.iter().joined(", ");
            let zeroes = zeroes.joined(", ");
            self.session.run(&sql!(
                "INSERT INTO {backing_table} SELECT {values} FROM (SELECT {zeroes}) AS v"
            ))?;
        } else if !keys.is_empty() && has_shrunk {
            // Delete the group if it has no rows left. A plain `n = 0` would stop DuckDB from using
            // the index on the key, so compare rows instead.
            let is_empty = "row(v.n, v.k0) IS NOT DISTINCT FROM row(0, v.k0)";
            self.delete(&sql!(
                "DELETE FROM {backing_table} AS v WHERE {is_group} AND {is_empty}"
            ))?;
        }
        Ok(())
    }
}

/// Groups rows that consist of `key_count` key columns, the terms and a weight.
fn groups(rows: &[TextRow], key_count: usize) -> BTreeMap<&[Option<String>], Vec<Terms<'_>>> {
    let mut groups = BTreeMap::new();
    for (weight, row) in rows.iter().filter_map(|row| row.split_last()) {
        let (keys, values) = row.split_at(key_count);
        // Each row of this delta has the weight 1 or -1.
        let weight = if weight.as_deref() == Some("1") {
            1
        } else {
            -1
        };
        let columns = groups
            .entry(keys)
            .or_insert_with(|| vec![Terms::new(); values.len()]);
        for (terms, value) in columns.iter_mut().zip(values) {
            if let Some(value) = value {
                *terms.entry(value).or_default() += weight;
            }
        }
    }
    groups
}

/// Returns an expression for the sum of the terms, or `None` if it is known to be zero.
fn total(terms: &Terms<'_>, data_type: &Sql) -> Option<Sql> {
    // Adding integers here leaves DuckDB fewer operators to bind.
    let add = |sum: i64, (value, times): (&&str, &i64)| {
        sum.checked_add(value.parse::<i64>().ok()?.checked_mul(*times)?)
    };
    if let Some(sum) = terms.iter().try_fold(0, add) {
        return (sum != 0).then(|| sql!("{sum}"));
    }
    // Other values, and sums that overflow, are left to DuckDB.
    let term = |(value, times): (&&str, &i64)| {
        let term = sql!(
            " {} {}",
            if *times < 0 { "-" } else { "+" },
            value_literal(value, data_type)
        );
        std::iter::repeat_n(term, times.unsigned_abs() as usize)
    };
    let total: Sql = terms.iter().flat_map(term).collect();
    (!total.is_empty()).then(|| sql!("(0{total})"))
}

/// Returns the condition that `v` has these keys. DuckDB uses an index only if no other column has
/// a condition of its own, so with an index the later keys are compared as rows.
fn is_group(keys: &[Option<Sql>], has_index: bool) -> Sql {
    all(keys.iter().enumerate().map(|(index, key)| match key {
        _ if has_index && index > 0 => {
            sql!(
                "row(v.k{index}, v.k0) IS NOT DISTINCT FROM row({}, v.k0)",
                key.clone().unwrap_or(Sql::new("NULL"))
            )
        }
        Some(key) => sql!("v.k{index} = {key}"),
        None => sql!("v.k{index} IS NULL"),
    }))
}
