//! Runs the [`Backfill`] of the steps of a shadow view, between the batches of the mirror.
//!
//! Between slices, the view is maintained as if its query selected only the completed ranges.

use super::table::count;
use crate::plan::affected_keys::round_trips;
use crate::plan::step_plan::{JoinedRows, StepPlan};
use maniac_model::error::Result;
use maniac_model::schema::MirrorTable;
use maniac_model::sql::{Joined, Sql, ident, literal, sql};
use maniac_sink::Connection;

/// Rows of the first table in a slice.
const SLICE_ROWS: u64 = 100_000;
/// Small tables are sliced too, so that all sizes use the same code.
const MIN_SLICES: u64 = 3;

/// The progress of a *backfill*, which computes the first rows of one step from the existing data.
/// Each transaction computes one *slice*, which is a key range of the step's first table.
#[derive(Clone, Debug, Default)]
pub(crate) struct Backfill {
    /// The ranges of each part of a union. Empty before the first slice.
    ranges: Vec<KeyRanges>,
    /// The number of completed slices.
    done: usize,
    /// The rows of the first tables of all parts, when the bounds were chosen.
    rows: u64,
}

/// The inclusive upper bound of each slice. A final slice has all greater values and NULL.
#[derive(Clone, Debug, Default)]
struct KeyRanges {
    column: Sql,
    bounds: Vec<Sql>,
}

impl Backfill {
    /// Chooses the slice bounds from a sample. `table` resolves the plan's inputs.
    pub(crate) fn sample(
        connection: &Connection,
        plan: &StepPlan,
        table: &dyn Fn(&str) -> Option<MirrorTable>,
    ) -> Result<Backfill> {
        let Connection {
            session, target, ..
        } = connection;
        let mut slices = Backfill::default();
        for joined in &plan.joined {
            // Slice by the first key column of the first table. Without one, there are no bounds.
            let first = joined.sources.first().and_then(|source| {
                let table = table(&source.table)?;
                let key_column = &table.columns[*table.key.first()?];
                Some((source, ident(&key_column.name)))
            });
            let mut part = KeyRanges::default();
            if let Some((source, column)) = first {
                let from = target.table(&source.table);
                let rows = count(session, &from)?;
                let slice_count = rows.div_ceil(SLICE_ROWS).max(MIN_SLICES);
                // The bounds are the quantiles that divide the sample into equal slices.
                let shares = (1..slice_count)
                    .map(|n| sql!("{:?}", n as f64 / slice_count as f64))
                    .joined(", ");
                let bounds = session.query(&sql!(
                    "SELECT bound::VARCHAR, typeof(bound) FROM (SELECT unnest(quantile_disc({column}, [{shares}])) \
                     AS bound FROM {from} USING SAMPLE {SLICE_ROWS} ROWS) ORDER BY bound"
                ))?;
                // A bound becomes a literal, so skip any that its text cannot represent exactly.
                let bounds = bounds.iter().filter_map(|row| match row.as_slice() {
                    [Some(text), Some(data_type)]
                        if round_trips(data_type) && !text.contains('\0') =>
                    {
                        Some(literal(text))
                    }
                    _ => None,
                });
                part = KeyRanges {
                    column: sql!("{}.{column}", ident(&source.alias)),
                    bounds: bounds.collect(),
                };
                slices.rows += rows;
            }
            slices.ranges.push(part);
        }
        Ok(slices)
    }

    pub(crate) fn has_begun(&self) -> bool {
        self.done > 0
    }

    /// Counts one more slice as done. Returns `None` after the last.
    pub(crate) fn advance(self) -> Option<Backfill> {
        let done = self.done + 1;
        if done >= self.count() {
            return None;
        }
        Some(Backfill { done, ..self })
    }

    /// Estimates how many rows of the first tables have been read.
    pub(crate) fn rows_read(&self) -> u64 {
        self.rows * self.done as u64 / self.count() as u64
    }

    /// Returns the number of slices, which is one more than the number of bounds.
    fn count(&self) -> usize {
        let max_bounds = self.ranges.iter().map(|part| part.bounds.len()).max();
        max_bounds.unwrap_or(0) + 1
    }

    /// Restricts a plan to the completed slices. Its `query`, which creates the table, is empty.
    pub(crate) fn completed_plan(&self, plan: &StepPlan) -> StepPlan {
        let done = self.narrowed(plan, &|part| part.up_to(self.done));
        StepPlan {
            query: sql!("SELECT * FROM ({}) LIMIT 0", plan.query),
            ..done
        }
    }

    /// Restricts a plan to the next slice.
    pub(crate) fn next_plan(&self, plan: &StepPlan) -> StepPlan {
        self.narrowed(plan, &|part| {
            let column = &part.column;
            let upper = part.up_to(self.done + 1);
            if self.done == 0 {
                return upper;
            }
            let Some(bound) = part.bounds.get(self.done - 1) else {
                // This part has fewer slices than another, and is already complete.
                return Sql::new("false");
            };
            if self.done < part.bounds.len() {
                sql!("{column} > {bound} AND {upper}")
            } else {
                sql!("({column} > {bound} OR {column} IS NULL)")
            }
        })
    }

    /// Adds `condition` to the filter of each part. Before the first slice, no row passes.
    fn narrowed(&self, plan: &StepPlan, condition: &dyn Fn(&KeyRanges) -> Sql) -> StepPlan {
        let narrowed = plan.joined.iter().enumerate().map(|(index, joined)| {
            let filter = joined.filter.clone().unwrap_or(Sql::new("true"));
            let in_range = self.ranges.get(index).map_or(Sql::new("false"), condition);
            JoinedRows {
                filter: Some(sql!("({filter}) AND {in_range}")),
                ..joined.clone()
            }
        });
        StepPlan {
            joined: narrowed.collect(),
            ..plan.clone()
        }
    }
}

impl KeyRanges {
    /// Returns the condition that a row is in one of the first `slices` slices.
    fn up_to(&self, slices: usize) -> Sql {
        if slices == 0 {
            return Sql::new("false");
        }
        match self.bounds.get(slices - 1) {
            Some(bound) => sql!("{} <= {bound}", self.column),
            None => Sql::new("true"),
        }
    }
}
