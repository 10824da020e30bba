//! Applies the changes of a changeset one at a time.
//!
//! A change whose row does not have the expected values is a conflict, and the policy decides its
//! outcome. A change that violates a constraint is retried at the end, because later changes may
//! make it valid, as when two rows swap a unique value.

use std::rc::Rc;

use maniac_changeset::{Change, Item, Op, Reader, Record, TableHeader, Writer};
use maniac_history::row;
use maniac_sqlite_format::quote_identifier;
use maniac_sqlite_host::{HostError, is_constraint};
use rusqlite::Connection;

use super::table::{CheckedUpdates, RemovedRow, Statements, TargetTable};
use crate::conflict::{Conflict, Kind, Policy, Resolution};
use crate::error::Result;
use crate::planner::{PreferredRowid, Rowids};
use crate::spool::Spool;

/// If each row waits for the unique value of the next, a pass applies only one. After this many
/// passes, the rows are tried together, and then in alternating directions.
const SLOW_PASSES: u32 = 4;

pub(crate) struct Engine<'c> {
    statements: Statements<'c>,
    schema: &'c str,
    policy: Policy,
    deferred: Vec<Deferred>,
    /// Inserts whose key exists in another spelling. A later change of the table may delete that
    /// row.
    respelled: Vec<Deferred>,
    pub rows: u64,
    pub conflicts: Vec<Conflict>,
    /// Tables that were rebuilt with other columns. Their old values are not compared, because a
    /// new column affinity may have converted them.
    pub reshaped: Vec<String>,
    /// Unique indexes that may be dropped if they reject a row. The merge recreates them at the
    /// end.
    pub our_unique_indexes: &'c [String],
    /// Changes in the format for NULL keys may address any row by its rowid.
    pub by_hidden_rowid: bool,
    /// Supplies the rowids of inserted rows.
    pub rowids: Option<&'c Rowids>,
    /// If present, it collects the changes of ordinary tables that violate a constraint.
    pub rejected: Option<&'c mut Rejected>,
}

/// The changes that constraints have rejected.
#[derive(Default)]
pub(crate) struct Rejected {
    pub changes: Spool,
    /// Inserts that need new rowids.
    pub appended: Spool,
}

/// A change and its target table.
struct Step<'c> {
    table: Rc<TargetTable>,
    header: TableHeader<'c>,
    change: Change<'c>,
    /// True if the change inserts a row of a keyless table under a new rowid.
    appends: bool,
    rowid: Option<PreferredRowid>,
    /// The row that was removed to replace it, and the index of that conflict in the list.
    replaced: Option<(RemovedRow, usize)>,
}

/// A step that outlives its piece of the changeset.
struct Deferred {
    table: Rc<TargetTable>,
    /// The header and the change.
    changeset: Vec<u8>,
    appends: bool,
    rowid: Option<PreferredRowid>,
    replaced: Option<(RemovedRow, usize)>,
}

impl Deferred {
    fn new(
        Step {
            table,
            header,
            change,
            appends,
            rowid,
            replaced,
        }: Step<'_>,
    ) -> Deferred {
        let mut writer = Writer::new();
        writer.table(&header);
        writer.change(&change);
        Deferred {
            table,
            changeset: writer.take(),
            appends,
            rowid,
            replaced,
        }
    }

    fn step(&self) -> Step<'_> {
        let mut items = Reader::new(&self.changeset);
        let (Some(Ok(Item::Table(header))), Some(Ok(Item::Change(change)))) =
            (items.next(), items.next())
        else {
            unreachable!("both items have been parsed before");
        };
        Step {
            table: self.table.clone(),
            header,
            change,
            appends: self.appends,
            rowid: self.rowid,
            replaced: self.replaced.clone(),
        }
    }
}

impl<'c> Engine<'c> {
    pub(crate) fn new(db: &'c Connection, schema: &'c str, policy: Policy) -> Engine<'c> {
        let statements = Statements::new(db);
        Engine {
            statements,
            schema,
            policy,
            deferred: Vec::new(),
            respelled: Vec::new(),
            rows: 0,
            conflicts: Vec::new(),
            reshaped: Vec::new(),
            our_unique_indexes: &[],
            by_hidden_rowid: false,
            rowids: None,
            rejected: None,
        }
    }

    pub(crate) fn run(&mut self, changeset: &Spool) -> Result<()> {
        self.apply(changeset, false)
    }

    /// Inserts rows into keyless tables under new rowids.
    pub(crate) fn append(&mut self, changeset: &Spool) -> Result<()> {
        self.apply(changeset, true)
    }

    fn apply(&mut self, changeset: &Spool, appends: bool) -> Result<()> {
        changeset
            .pieces()
            .try_for_each(|piece| self.apply_piece(&changeset.read(piece)?, appends))?;
        self.insert_respelled()?;
        Ok(self.retry_deferred()?)
    }

    fn apply_piece(&mut self, changeset: &[u8], appends: bool) -> Result<()> {
        let mut at = None;
        let mut updates = CheckedUpdates::default();
        for item in Reader::new(changeset) {
            match item? {
                Item::Table(header) => {
                    self.insert_respelled()?;
                    let table = TargetTable::find(self.statements.db, self.schema, &header)?;
                    at = Some((Rc::new(table), header));
                    updates = CheckedUpdates::default();
                }
                Item::Change(change) => {
                    let Some((table, header)) = at.clone() else {
                        continue;
                    };
                    let refused =
                        |error| HostError::from(error).context(format!("table {}", table.name));
                    if updates
                        .run(self.statements.db, &table, &change)
                        .map_err(refused)?
                    {
                        self.rows += 1;
                        continue;
                    }
                    let rowids = self.rowids.filter(|_| change.op == Op::Insert);
                    let rowid =
                        rowids.map_or(Ok(None), |rowids| rowids.of(&header, change.keyed()))?;
                    let step = Step {
                        table: table.clone(),
                        header,
                        change,
                        appends,
                        rowid,
                        replaced: None,
                    };
                    if appends {
                        self.write_or_defer(step)
                    } else {
                        self.step(step, true)
                    }
                    .map_err(refused)?;
                }
            }
        }
        Ok(())
    }

    fn insert_respelled(&mut self) -> Result<()> {
        Ok(std::mem::take(&mut self.respelled)
            .into_iter()
            .try_for_each(|insert| self.step(insert.step(), false))?)
    }

    fn step(&mut self, mut step: Step<'_>, may_defer: bool) -> rusqlite::Result<()> {
        let mut current = step
            .table
            .current(&mut self.statements, step.change.keyed())?;
        if let (Some(declared), Some(record), false) =
            (&step.table.null_key, &current, self.by_hidden_rowid)
        {
            // The change is for a row with NULL in its key, but this rowid may now belong to a row
            // without.
            let record =
                Record::parse(record, step.header.columns()).unwrap_or(step.change.keyed());
            if !record
                .fields()
                .enumerate()
                .any(|(n, field)| declared.contains(&n) && field.is_null())
            {
                if step.change.op == Op::Insert {
                    step.table
                        .reassign_rowid(&mut self.statements, step.change.keyed())?;
                }
                current = None;
            }
        }
        let kind = match (step.change.op, &current) {
            (Op::Insert, None) => None,
            (Op::Insert, Some(now)) if may_defer && step.respells(now) => {
                self.respelled.push(Deferred::new(step));
                return Ok(());
            }
            (Op::Insert, Some(_)) => Some(Kind::Conflict),
            (_, None) => Some(Kind::NotFound),
            (_, Some(_)) if self.reshaped.contains(&step.table.name) => None,
            (_, Some(now)) if step.expects(now) => None,
            (_, Some(_)) => (!step
                .table
                .holds(&mut self.statements, step.change.keyed())?)
            .then_some(Kind::Data),
        };
        if let Some(kind) = kind {
            let resolution = match self.policy {
                Policy::Theirs if kind == Kind::NotFound => Resolution::Omitted,
                policy => policy.resolution(),
            };
            self.report(&step, kind, current.as_deref(), resolution);
            if resolution != Resolution::Replaced {
                return Ok(());
            }
            if kind == Kind::Conflict {
                let row = step
                    .table
                    .remove(&mut self.statements, step.change.keyed())?;
                step.replaced = row.map(|row| (row, self.conflicts.len() - 1));
            }
        }
        self.write_or_defer(step)
    }

    fn write_or_defer(&mut self, step: Step<'_>) -> rusqlite::Result<()> {
        match self.write(&step, false) {
            Err(error) if is_constraint(&error) => self.deferred.push(Deferred::new(step)),
            other => other?,
        }
        Ok(())
    }

    fn write(&mut self, step: &Step<'_>, or_replace: bool) -> rusqlite::Result<()> {
        let table = &step.table;
        let statements = &mut self.statements;
        match (step.change.old, step.change.new) {
            (Some(old), Some(new)) => table.update(statements, old, new, or_replace)?,
            (None, Some(new)) if step.appends => table.append(statements, new, or_replace)?,
            (None, Some(new)) => table.insert(statements, new, step.rowid, or_replace)?,
            (old, None) => table.delete(statements, old.unwrap_or(step.change.keyed()))?,
        };
        self.rows += 1;
        Ok(())
    }

    /// Retries the changes that violated a constraint: one at a time while that makes progress,
    /// then all together. Those that still fail become conflicts.
    fn retry_deferred(&mut self) -> rusqlite::Result<()> {
        for pass in 1.. {
            let waiting = std::mem::take(&mut self.deferred);
            for step in waiting.iter().map(Deferred::step) {
                self.write_or_defer(step)?;
            }
            let is_stuck = self.deferred.len() == waiting.len();
            if self.deferred.is_empty()
                || ((is_stuck || pass == SLOW_PASSES) && self.write_together()?)
            {
                return Ok(());
            } else if is_stuck {
                break;
            } else if pass >= SLOW_PASSES {
                self.deferred.reverse();
            }
        }
        let db = self.statements.db;
        if !self.our_unique_indexes.is_empty() {
            for index in std::mem::take(&mut self.our_unique_indexes) {
                db.execute_batch(&format!(
                    "DROP INDEX IF EXISTS {}.{}",
                    quote_identifier(self.schema),
                    quote_identifier(index)
                ))?;
            }
            return self.retry_deferred();
        }
        for step in std::mem::take(&mut self.deferred)
            .iter()
            .map(Deferred::step)
        {
            if let Some(rejected) = self.rejected.as_mut().filter(|_| !step.table.is_virtual) {
                if step.appends {
                    &mut rejected.appended
                } else {
                    &mut rejected.changes
                }
                .push(&step.header, &step.change);
                continue;
            }
            let current = step
                .table
                .current(&mut self.statements, step.change.keyed())?
                .filter(|_| !step.appends);
            let violation = match self.write(&step, false) {
                Err(error) if is_constraint(&error) => error.to_string(),
                written => {
                    written?;
                    continue;
                }
            };
            let resolution = match self.policy {
                Policy::Abort => Resolution::Aborted,
                Policy::Ours => Resolution::Omitted,
                Policy::Theirs => match self.write(&step, true) {
                    Ok(()) => Resolution::Replaced,
                    Err(error) if is_constraint(&error) => {
                        self.restore_replaced(&step)?;
                        Resolution::Omitted
                    }
                    Err(error) => return Err(error),
                },
            };
            self.report(&step, Kind::Constraint, current.as_deref(), resolution);
            self.conflicts.last_mut().expect("it was just added").reason = Some(violation);
        }
        Ok(())
    }

    /// Applies all deferred changes at once. Returns false, and keeps them, if a constraint fails.
    fn write_together(&mut self) -> rusqlite::Result<bool> {
        let db = self.statements.db;
        let deferred = std::mem::take(&mut self.deferred);
        db.execute_batch("SAVEPOINT maniac_settle")?;
        let together = self.together(&Vec::from_iter(deferred.iter().map(Deferred::step)));
        if together.is_err() {
            db.execute_batch("ROLLBACK TO maniac_settle")?;
            self.deferred = deferred;
        }
        db.execute_batch("RELEASE maniac_settle")?;
        together.map(|()| true).or_else(|error| {
            if is_constraint(&error) {
                Ok(false)
            } else {
                Err(error)
            }
        })
    }

    /// Restores the row that an insert was to replace, unless another row has since taken its
    /// unique values.
    fn restore_replaced(&mut self, step: &Step<'_>) -> rusqlite::Result<()> {
        let Some((row, conflict)) = &step.replaced else {
            return Ok(());
        };
        match step.table.restore(&mut self.statements, row) {
            Ok(_) => self.conflicts[*conflict].resolution = Resolution::Omitted,
            Err(error) if is_constraint(&error) => {}
            Err(error) => return Err(error),
        }
        Ok(())
    }

    /// Removes all rows that the steps update, then inserts the final form of every row.
    fn together(&mut self, steps: &[Step<'_>]) -> rusqlite::Result<()> {
        let mut rows = Vec::new();
        for step in steps {
            let (Some(old), Some(new)) = (step.change.old, step.change.new) else {
                continue;
            };
            if let Some(mut row) = step.table.remove(&mut self.statements, old)? {
                row.known = step.overlaid(&row.known, new);
                rows.push((&step.table, row));
            }
        }
        for (table, row) in &rows {
            table.restore(&mut self.statements, row)?;
        }
        let before = self.rows;
        let mut inserts = steps.iter().filter(|step| step.change.op == Op::Insert);
        let inserted = inserts.try_for_each(|step| self.write(step, false));
        self.rows = if inserted.is_ok() {
            self.rows + rows.len() as u64
        } else {
            before
        };
        inserted
    }

    fn report(
        &mut self,
        step: &Step<'_>,
        kind: Kind,
        current: Option<&[u8]>,
        resolution: Resolution,
    ) {
        let decoded = row(
            &step.table.name,
            &step.table.names,
            &step.header,
            &step.change,
        );
        let current = current.map(|record| step.table.json(record));
        self.conflicts.push(Conflict {
            resolution,
            ..Conflict::of_change(kind, decoded, current)
        });
    }
}

impl Step<'_> {
    /// Returns true if the row has exactly the change's old values, compared bytewise.
    fn expects(&self, current: &[u8]) -> bool {
        let (Some(old), Ok(now)) = (
            self.change.old,
            Record::parse(current, self.header.columns()),
        ) else {
            return false;
        };
        old.fields()
            .zip(now.fields())
            .all(|(old, now)| !old.is_defined() || old == now)
    }

    /// Returns true if a row's key equals the change's key, but has other bytes.
    fn respells(&self, current: &[u8]) -> bool {
        let Ok(now) = Record::parse(current, self.header.columns()) else {
            return false;
        };
        now.fields()
            .zip(self.change.keyed().fields())
            .enumerate()
            .any(|(n, (now, new))| self.header.is_key(n) && now != new)
    }

    /// Returns the row with the change's new values applied.
    fn overlaid(&self, current: &[u8], new: Record<'_>) -> Vec<u8> {
        let Ok(current) = Record::parse(current, self.header.columns()) else {
            return new.bytes().to_vec();
        };
        let fields = current.fields().zip(new.fields());
        let chosen = fields.map(|(now, new)| {
            if new.is_defined() {
                new.bytes()
            } else {
                now.bytes()
            }
        });
        chosen.flatten().copied().collect()
    }
}
