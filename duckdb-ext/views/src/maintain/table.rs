//! Runs the statements that apply a delta to the backing table of a view.

use crate::plan::affected_keys::AffectedKeys;
use crate::plan::delta::{append_delta, net_change};
use crate::plan::statements::{LOST_EXTREMES, NET, NET_EXPANDED, Statements};
use crate::plan::step_plan::Shape;
use maniac_host::Session;
use maniac_model::error::Result;
use maniac_model::sql::{Sql, sql};
use maniac_sink::KeyFilter;

/// A backing table and the session that writes it.
pub struct ViewTable<'v> {
    pub session: &'v Session,
    pub statements: Statements<'v>,
}

impl ViewTable<'_> {
    /// Applies the delta in `changes`, and returns false if it turned out to be empty.
    /// `has_removed` is true if it may remove rows. With `has_dependents`, the view's own delta is
    /// left in `DELTA`.
    pub fn update(&self, changes: &Sql, has_removed: bool, has_dependents: bool, has_index: bool) -> Result<bool> {
        let (session, statements) = (self.session, &self.statements);
        let run = |list: Vec<Sql>| list.iter().try_for_each(|sql| session.run(sql).map(drop));
        if let Some(top) = statements.top() {
            let Some(is_removed) = session.value(&top.effect(changes))? else { return Ok(false) };
            let capture = |weight, is_new| {
                Vec::from_iter(
                    has_dependents.then(|| append_delta(&statements.target.table(statements.name), weight, is_new)),
                )
            };
            let update = if is_removed == "true" { top.recompute() } else { top.add(changes) };
            return run([capture(-1, true), update, capture(1, false)].concat()).map(|()| true);
        }
        let changes = match &statements.plan.shape {
            Shape::Rows if !has_removed && !has_dependents => {
                return run(vec![statements.insert_rows(changes)]).map(|()| true);
            }
            Shape::Rows | Shape::Whole => {
                run(vec![statements.net(changes)])?;
                NET
            }
            // A row that the batch both added and removed must not become a minimum or maximum.
            Shape::Aggregation(aggregation) if has_removed && aggregation.has_extremes() => {
                run(vec![statements.net(changes)])?;
                NET_EXPANDED
            }
            _ => changes,
        };
        let Some(affected) = AffectedKeys::find_changed(session, changes, statements.key_types())? else {
            return Ok(false);
        };
        let affected = if statements.target.lake {
            affected.for_lake(|keys| KeyFilter::of_numbers(session, keys))
        } else {
            affected
        };
        let output = statements.affected_rows(&affected);
        run(if has_dependents { vec![append_delta(&output, -1, true)] } else { Vec::new() })?;
        match &statements.plan.shape {
            Shape::Rows | Shape::Whole => run(vec![statements.delete_rows(&affected), statements.insert_rows(NET)])?,
            Shape::Groups { .. } | Shape::Top { .. } => run(statements.recompute_groups(&affected))?,
            Shape::Aggregation(aggregation) => {
                let lost = match aggregation.lost_extremes(&statements.backing_table(), changes).filter(|_| has_removed)
                {
                    Some(lost) => {
                        run(vec![sql!("CREATE OR REPLACE TEMP TABLE {LOST_EXTREMES} AS {lost}")])?;
                        AffectedKeys::find(session, LOST_EXTREMES, statements.key_types())?
                    }
                    None => None,
                };
                let affected = if has_index { affected.by_first_column() } else { affected };
                statements.target.change(
                    session,
                    &aggregation.merge(statements.target, &statements.backing_table(), changes, &affected),
                )?;
                run(lost.map_or(Vec::new(), |lost| statements.recompute_groups(&lost)))?;
                let find_shrunk = || session.query(&statements.shrunk_groups(changes)).map(|rows| !rows.is_empty());
                let has_shrunk = has_removed && affected.has_shrunk.map_or_else(find_shrunk, Ok)?;
                for delete_rows in if has_shrunk { statements.delete_empty_groups(&affected) } else { Vec::new() } {
                    statements.target.change(session, &delete_rows)?;
                }
            }
        }
        if !has_dependents {
            return Ok(true);
        }
        run(vec![append_delta(&output, 1, false)])?;
        // A change of a group's state often leaves its row as it is, such as under DISTINCT.
        Ok(changes == NET || session.value(&net_change())?.is_some())
    }
}
