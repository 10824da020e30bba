//! A view that is filled a slice at a time. Its joined rows are cut by a column of their first table. Until it has all, it is the
//! view of the slices that it has, and is maintained as that.

use super::plan::{Joined, Plan};
use super::touched::can_be_read_back;
use crate::error::Result;
use crate::schema::{MirrorTable, quote, quote_text};
use crate::target::Connection;

/// Rows of the first table in a slice.
const ROWS: u64 = 100_000;
/// Small tables are cut too, so that there is one way for all.
const FEWEST: u64 = 3;

#[derive(Clone, Debug, Default)]
pub struct Slices {
    /// For each part of a union; none before the first slice.
    cuts: Vec<Cut>,
    done: usize,
    rows: u64,
}

/// A slice ends with each bound. The last one has what is greater, and NULL.
#[derive(Clone, Debug, Default)]
struct Cut {
    column: String,
    bounds: Vec<String>,
}

impl Slices {
    /// `table` finds what a plan reads.
    pub fn cut(connection: &Connection, plan: &Plan, table: &dyn Fn(&str) -> Option<MirrorTable>) -> Result<Slices> {
        let (Connection { session, target, .. }, mut slices) = (connection, Slices::default());
        for joined in &plan.joined {
            let first = joined.sources.first().and_then(|source| {
                let table = table(&source.table)?;
                Some((source, quote(&table.columns[*table.key.first()?].name)))
            });
            let mut cut = Cut::default();
            if let Some((source, column)) = first {
                let from = target.table(&source.table);
                let rows = session.value(&format!("SELECT count(*)::VARCHAR FROM {from}"))?;
                let rows: u64 = rows.and_then(|rows| rows.parse().ok()).unwrap_or(0);
                let count = rows.div_ceil(ROWS).max(FEWEST);
                let shares: Vec<f64> = (1..count).map(|n| n as f64 / count as f64).collect();
                let bounds = session.query(&format!(
                    "SELECT bound::VARCHAR, typeof(bound) FROM (SELECT unnest(quantile_disc({column}, {shares:?})) \
                     AS bound FROM {from} USING SAMPLE {ROWS} ROWS) ORDER BY bound"
                ))?;
                let bounds = bounds.iter().filter_map(|row| match row.as_slice() {
                    [Some(text), Some(kind)] if can_be_read_back(kind) && !text.contains('\0') => {
                        Some(quote_text(text))
                    }
                    _ => None,
                });
                cut = Cut { column: format!("{}.{column}", quote(&source.alias)), bounds: bounds.collect() };
                slices.rows += rows;
            }
            slices.cuts.push(cut);
        }
        Ok(slices)
    }

    pub fn has_begun(&self) -> bool {
        self.done > 0
    }

    /// With one more slice; `None` if that was the last.
    pub fn further(self) -> Option<Slices> {
        (self.done + 1 < self.count()).then_some(Slices { done: self.done + 1, ..self })
    }

    /// About how many rows of the first tables it has.
    pub fn rows_read(&self) -> u64 {
        self.rows * self.done as u64 / self.count() as u64
    }

    fn count(&self) -> usize {
        self.cuts.iter().map(|cut| cut.bounds.len()).max().unwrap_or(0) + 1
    }

    /// The plan of the slices that it has. Its query, by which it is made, has no rows.
    pub fn done_of(&self, plan: &Plan) -> Plan {
        let done = self.narrowed(plan, &|cut| cut.up_to(self.done));
        Plan { query: format!("SELECT * FROM ({}) LIMIT 0", plan.query), ..done }
    }

    /// The plan of the next slice.
    pub fn next_of(&self, plan: &Plan) -> Plan {
        self.narrowed(plan, &|cut| {
            let (column, upper) = (&cut.column, cut.up_to(self.done + 1));
            match self.done.checked_sub(1).map(|last| cut.bounds.get(last)) {
                None => upper,
                Some(None) => "false".to_string(),
                Some(Some(bound)) if self.done < cut.bounds.len() => format!("{column} > {bound} AND {upper}"),
                Some(Some(bound)) => format!("({column} > {bound} OR {column} IS NULL)"),
            }
        })
    }

    fn narrowed(&self, plan: &Plan, condition: &dyn Fn(&Cut) -> String) -> Plan {
        let narrowed = plan.joined.iter().enumerate().map(|(at, joined)| {
            let (own, more) = (joined.filter.as_deref().unwrap_or("true"), self.cuts.get(at).map(condition));
            Joined { filter: Some(format!("({own}) AND {}", more.as_deref().unwrap_or("false"))), ..joined.clone() }
        });
        Plan { joined: narrowed.collect(), ..plan.clone() }
    }
}

impl Cut {
    /// The condition that a row is in the first so many slices.
    fn up_to(&self, slices: usize) -> String {
        match slices.checked_sub(1).map(|last| self.bounds.get(last)) {
            None => "false".to_string(),
            Some(None) => "true".to_string(),
            Some(Some(bound)) => format!("{} <= {bound}", self.column),
        }
    }
}
