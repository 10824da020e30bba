//! Runs the statements that change the backing table of a view.
//!
//! `NET` is a temporary table with a delta in which equal rows have been summed. Through `DELTA`,
//! the later steps and other views that read a step learn of its change.

use std::cell::Cell;

use crate::plan::affected_keys::AffectedKeys;
use crate::plan::aggregation::{Aggregate, Aggregation};
use crate::plan::delta::{Fill, RowAge, append_delta, net_change};
use crate::plan::statements::{COMPUTED, LOST_EXTREMES, NET, NET_EXPANDED, Statements};
use crate::plan::step_plan::Shape;
use maniac_duckdb_host::{Row, Session};
use maniac_model::error::Result;
use maniac_model::sql::{Sql, ident, sql};
use maniac_sink::KeyFilter;
use maniac_sink::tiered::TieredSink;

/// With fewer rows, the number of statements determines the cost of an update.
pub(crate) const MIN_ROWS: u64 = 10_000;
/// A temporary table with more rows is dropped after use. Others stay until they are replaced.
const MAX_KEPT_ROWS: u64 = 1_000;

/// What a change of a step must leave in `DELTA` for its readers.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Demand {
    Nothing,
    /// At least the rows that differ.
    Difference,
    /// All old and all new rows of each changed key.
    Keys,
}

/// A backing table and the session that writes it. Its methods return false if the view's rows are
/// known to be unchanged.
pub(crate) struct ViewTable<'v> {
    pub session: &'v Session,
    pub statements: Statements<'v>,
    demand: Demand,
    /// True if most rows of a large recomputation differ. If it is set beforehand, recomputed rows
    /// are written without a comparison.
    pub is_mostly_changed: Cell<bool>,
    /// The rows that were deleted or overwritten, and that still occupy space.
    pub dead_rows: Cell<u64>,
}

impl<'v> ViewTable<'v> {
    pub(crate) fn new(
        session: &'v Session,
        statements: Statements<'v>,
        demand: Demand,
    ) -> ViewTable<'v> {
        ViewTable {
            session,
            statements,
            demand,
            is_mostly_changed: Cell::new(false),
            dead_rows: Cell::new(0),
        }
    }

    /// Applies the delta in `changes`. `has_removed` is true if it may remove rows.
    pub(crate) fn update(&self, changes: &Sql, has_removed: bool, has_index: bool) -> Result<bool> {
        let session = self.session;
        let statements = &self.statements;
        if let Some(top) = statements.top() {
            let Some(is_removed) = session.value(&top.effect(changes))? else {
                return Ok(false);
            };
            // The successor of a removed row can come only from the inputs, so recompute the rows.
            let rows = if is_removed == "true" {
                top.recomputed()
            } else {
                top.merged(changes)
            };
            return self.rewrite(&rows, None);
        }
        match &statements.plan.shape {
            Shape::Aggregation(aggregation) => {
                self.merge(aggregation, changes, has_removed, has_index)
            }
            // The groups with changed rows are recomputed.
            Shape::Groups { .. } => match self.affected(changes, statements.key_types())? {
                Some(groups) => self.rewrite(&statements.group_rows(&groups), Some(&groups)),
                None => Ok(false),
            },
            // Without removals or readers, the rows can simply be appended.
            _ if !has_removed && self.demand == Demand::Nothing => {
                Ok(session.run(&statements.insert_rows(changes))? > 0)
            }
            _ => {
                session.run(&statements.net(changes))?;
                self.apply_net()
            }
        }
    }

    /// Makes the query `rows` the content of `groups`, or of the whole table. It writes only the
    /// rows that differ, unless most of them do.
    pub(crate) fn rewrite(&self, rows: &Sql, groups: Option<&AffectedKeys>) -> Result<bool> {
        let session = self.session;
        let statements = &self.statements;
        let replace = |rows: &Sql| {
            let output = match groups {
                Some(groups) => statements.affected_rows(groups, &statements.plan.keys()),
                None => statements.target.table(statements.name),
            };
            self.capturing(&output, || self.replace_groups(rows, groups))
        };
        if self.is_mostly_changed.get() {
            replace(rows)?;
            return Ok(true);
        }

        // Compute the rows into `COMPUTED`, and their difference from the stored ones into `NET`.
        for statement in statements.difference(rows, groups) {
            session.run(&statement)?;
        }
        let computed = count(session, COMPUTED)?;
        let mut net = single_row(
            session,
            &sql!("SELECT count(*)::VARCHAR, greatest(-min(w), 0)::VARCHAR FROM {NET}"),
        )?;
        let different: u64 = net.get()?;
        let removed_copies: u64 = net.optional()?.unwrap_or(0);

        // Write whichever is smaller: all computed rows, or only those that differ.
        if different > computed {
            self.is_mostly_changed.set(computed >= MIN_ROWS);
            replace(&sql!("FROM {COMPUTED}"))?;
        } else if different > 0 {
            // The comparison has noted the rowid of only one stored copy of each row. Deleting by
            // that is the shortcut for a native table whose delta need not be captured.
            if removed_copies > 1 || self.needs_capture() || statements.target.is_lake() {
                self.apply_net()?;
            } else {
                let deletion = (removed_copies > 0).then(|| statements.delete_by_rowid());
                self.write_net(deletion)?;
            }
        }

        if computed.max(different) > MAX_KEPT_ROWS {
            for table in [COMPUTED, NET] {
                session.run(&sql!("DROP TABLE {table}"))?;
            }
        }
        Ok(different > 0)
    }

    /// Computes the rows of a [keyed](crate::plan::keyed) step again for the keys in `changes`.
    pub(crate) fn replace_keys(&self, tier: Option<&TieredSink>, changes: &Sql) -> Result<bool> {
        let statements = &self.statements;
        let Some(keys) = AffectedKeys::find_rowids(self.session, changes)? else {
            return Ok(false);
        };
        let positions = statements.plan.keys();
        let key = ident(&statements.plan.columns[positions[0]].name);
        self.capturing(&statements.affected_rows(&keys, &positions), || {
            // The new rows of a view that reads the lake go to its hot table.
            let hot = match tier {
                Some(tier) => tier.hide_keys(&statements.name.into(), changes)?,
                None => None,
            };
            let table = hot.unwrap_or_else(|| statements.backing_table());
            let condition = keys.condition(&[sql!("v.{key}")]);
            self.delete(&sql!("DELETE FROM {table} AS v WHERE {condition}"))?;
            let rows = statements.group_rows(&keys);
            self.session.run(&sql!("INSERT INTO {table} {rows}"))?;
            Ok(())
        })?;
        Ok(true)
    }

    /// Runs a DELETE, and counts its rows as dead.
    pub(crate) fn delete(&self, statement: &Sql) -> Result<()> {
        let deleted_rows = self.session.run(statement)?;
        self.add_dead(deleted_rows);
        Ok(())
    }

    fn add_dead(&self, rows: u64) {
        self.dead_rows.set(self.dead_rows.get() + rows);
    }

    fn replace_groups(&self, rows: &Sql, groups: Option<&AffectedKeys>) -> Result<()> {
        self.delete(&sql!(
            "DELETE FROM {}",
            self.statements.stored_groups(groups)
        ))?;
        self.session.run(&sql!(
            "INSERT INTO {} {rows}",
            self.statements.backing_table()
        ))?;
        Ok(())
    }

    /// Deletes and inserts the stored rows in `NET`.
    fn apply_net(&self) -> Result<bool> {
        let statements = &self.statements;
        let columns = &self.statements.plan.columns;
        // Rows are looked up by their group keys, or else by all of their columns.
        let (positions, types): (Vec<usize>, Vec<Sql>) = match &statements.plan.shape {
            Shape::Aggregation(aggregation) => {
                (aggregation.positions.clone(), aggregation.keys.clone())
            }
            _ => columns
                .iter()
                .map(|column| column.data_type.clone())
                .enumerate()
                .unzip(),
        };
        let Some(affected) = self.affected(NET, types)? else {
            return Ok(false);
        };
        let write = || {
            let deletion = affected
                .may_remove
                .then(|| statements.delete_rows(&affected));
            self.write_net(deletion)
        };
        if self.needs_capture() {
            self.capturing(&statements.affected_rows(&affected, &positions), write)?
        } else {
            write()?
        }
        Ok(true)
    }

    /// Runs `deletion`, inserts the rows that `NET` adds, and derives the readers' delta from it.
    fn write_net(&self, deletion: Option<Sql>) -> Result<()> {
        if let Some(statement) = &deletion {
            self.delete(statement)?;
        }
        self.session.run(&self.statements.insert_rows(NET))?;
        if self.demand != Demand::Nothing && !self.needs_capture() {
            self.session.run(&self.statements.net_delta())?;
        }
        Ok(())
    }

    /// Returns true if the readers need a delta that cannot be derived from `NET`.
    fn needs_capture(&self) -> bool {
        // The stored rows of an aggregation hold its state, and not the columns that readers see.
        let has_state = matches!(self.statements.plan.shape, Shape::Aggregation(_));
        self.demand == Demand::Keys || (self.demand == Demand::Difference && has_state)
    }

    /// Adds the delta to the state of each group.
    fn merge(
        &self,
        aggregation: &Aggregation,
        changes: &Sql,
        has_removed: bool,
        has_index: bool,
    ) -> Result<bool> {
        let session = self.session;
        let statements = &self.statements;
        // A row that the batch both added and removed must not become a minimum or maximum, so
        // cancel such pairs first.
        let changes = if has_removed && aggregation.has_extremes() {
            session.run(&statements.net(changes))?;
            NET_EXPANDED
        } else {
            changes
        };
        let Some(affected) = self.affected(changes, statements.key_types())? else {
            return Ok(false);
        };
        let has_removed = has_removed && affected.may_remove;
        // `capturing` reads these rows before and after the merge, to give the readers a delta.
        let output = statements.affected_rows(&affected, &aggregation.positions);
        self.capturing(&output, || {
            self.merge_groups(aggregation, changes, affected, has_removed, has_index)
        })?;

        // A change of a group's state often leaves its row as it is, such as under DISTINCT. Check
        // for that, so that the readers can be skipped.
        Ok(self.demand == Demand::Nothing || session.value(&net_change())?.is_some())
    }

    /// Runs the statements of [`Self::merge`] that change the `affected` groups.
    fn merge_groups(
        &self,
        aggregation: &Aggregation,
        changes: &Sql,
        mut affected: AffectedKeys,
        has_removed: bool,
        has_index: bool,
    ) -> Result<()> {
        let session = self.session;
        let statements = &self.statements;
        let target = statements.target;
        let table = statements.backing_table();

        // Before the merge, find the groups that lose their minimum or maximum.
        let mut lost_groups = None;
        if has_removed && let Some(lost) = aggregation.lost_extremes(&table, changes) {
            session.run(&sql!(
                "CREATE OR REPLACE TEMP TABLE {LOST_EXTREMES} AS {lost}"
            ))?;
            lost_groups = AffectedKeys::find(session, LOST_EXTREMES, statements.key_types())?;
        }

        if has_index {
            // DuckDB uses the index only if no other column has a condition.
            affected = affected.by_first_column();
        }
        let merged = target.change(
            session,
            &aggregation.merge(target, &table, changes, &affected),
        )?;
        // A minimum or maximum may be a text or a list, which is not overwritten in place. Count
        // the old rows as dead.
        if aggregation.parts.iter().any(Aggregate::is_extreme) {
            self.add_dead(merged);
        }

        // A lost extreme cannot be derived from the delta, so recompute its group.
        if let Some(groups) = lost_groups {
            self.replace_groups(&statements.group_rows(&groups), Some(&groups))?;
        }

        // Delete the groups that have no rows left.
        if !has_removed {
            return Ok(());
        }
        // This is already known if the delta was small enough to be read.
        let has_shrunk = match affected.has_shrunk {
            Some(has_shrunk) => has_shrunk,
            None => !session
                .query(&statements.shrunk_groups(changes))?
                .is_empty(),
        };
        if has_shrunk {
            for deletion in statements.delete_empty_groups(&affected) {
                self.add_dead(target.change(session, &deletion)?);
            }
        }
        Ok(())
    }

    /// Returns the keys in `changes`, or `None` if there are none.
    fn affected(&self, changes: &Sql, types: Vec<Sql>) -> Result<Option<AffectedKeys>> {
        let Some(mut affected) = AffectedKeys::find_changed(self.session, changes, types)? else {
            return Ok(None);
        };
        if self.statements.target.is_lake() {
            affected = affected.for_lake(|keys| KeyFilter::of_numbers(self.session, keys));
        }
        Ok(Some(affected))
    }

    /// Runs `change`. For dependents, it captures the FROM item `output` before and after.
    fn capturing(&self, output: &Sql, change: impl FnOnce() -> Result<()>) -> Result<()> {
        if self.demand == Demand::Nothing {
            return change();
        }
        self.session
            .run(&append_delta(output, RowAge::Old, Fill::Create))?;
        change()?;
        self.session
            .run(&append_delta(output, RowAge::New, Fill::Append))?;
        Ok(())
    }
}

/// Counts the rows of a FROM item, which may have a WHERE clause.
pub(crate) fn count(session: &Session, rows: &Sql) -> Result<u64> {
    single_row(session, &sql!("SELECT count(*)::VARCHAR FROM {rows}"))?.get()
}

/// Runs a query whose result is one row of texts.
pub(crate) fn single_row(session: &Session, query: &Sql) -> Result<Row> {
    Ok(Row::from(session.query(query)?.concat()))
}
