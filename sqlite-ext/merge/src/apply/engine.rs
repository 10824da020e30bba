//! Applies the changes of a changeset one at a time.
//!
//! A change whose row does not have the expected values is a conflict, and the policy decides its
//! outcome. A change that violates a constraint is retried at the end, because later changes may
//! make it valid, as when two rows swap a unique value.
//!
//! Two keys are *spellings* of one key if SQLite finds them equal although their bytes differ, as
//! 'a' and 'A' under NOCASE.

use std::rc::Rc;

use maniac_changeset::{Change, Item, Op, Reader, Record, TableHeader, Writer};
use maniac_history::row;
use maniac_sql::{Name, sql};
use maniac_sqlite_format::quote_identifier;
use maniac_sqlite_host::{Connection, HostError, is_constraint};

use super::table::{CheckedUpdates, OnDuplicate, RemovedRow, Statements, TargetTable};
use crate::conflict::{Conflict, Kind, Policy, Resolution};
use crate::error::Result;
use crate::planner::{PreferredRowid, Rowids};
use crate::spool::Spool;

/// If each row waits for the unique value of the next, a pass applies only one. After this many
/// passes, the rows are tried together, and then in alternating directions.
const SLOW_PASSES: u32 = 4;

/// Applies changesets to one database, and collects the conflicts.
pub(crate) struct Engine<'c> {
    statements: Statements<'c>,
    schema: &'c str,
    policy: Policy,
    /// Changes that violated a constraint, and wait to be retried.
    deferred: Vec<Deferred>,
    /// Inserts whose key exists in another spelling. A later change of the table may delete that
    /// row, so they wait until the table's other changes are applied.
    respelled: Vec<Deferred>,
    /// The number of rows that were written.
    pub rows: u64,
    pub conflicts: Vec<Conflict>,
    /// Tables that were rebuilt with other columns. Their old values are not compared, because a
    /// new column affinity may have converted them.
    pub reshaped: Vec<Name>,
    /// Unique indexes that may be dropped if they reject a row. The merge recreates them at the
    /// end.
    pub our_unique_indexes: &'c [Name],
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

/// The key that an inserted row gets.
#[derive(Clone, Copy, PartialEq)]
enum InsertKey {
    /// The one in its change.
    Given,
    /// A new rowid, which appends the row to a keyless table.
    NewRowid,
}

/// What an insert does if its key exists in another spelling.
#[derive(Clone, Copy, PartialEq)]
enum OnRespelling {
    /// It waits in [`Engine::respelled`].
    Wait,
    Conflict,
}

/// A change and its target table.
struct TableChange<'c> {
    table: Rc<TargetTable>,
    header: TableHeader<'c>,
    change: Change<'c>,
    insert_key: InsertKey,
    /// The rowid that the inserted row gets if it is free. Only an undo has one.
    rowid: Option<PreferredRowid>,
    /// The row that was removed to make room for this insert.
    replaced: Option<ReplacedRow>,
}

/// A row that was removed so that a conflicting insert can replace it.
#[derive(Clone)]
struct ReplacedRow {
    row: RemovedRow,
    /// The index of the conflict in [`Engine::conflicts`].
    conflict: usize,
}

/// A [`TableChange`] that owns its bytes, so that it can outlive its piece of the changeset.
struct Deferred {
    table: Rc<TargetTable>,
    /// The header and the change.
    changeset: Vec<u8>,
    insert_key: InsertKey,
    rowid: Option<PreferredRowid>,
    replaced: Option<ReplacedRow>,
}

impl Deferred {
    fn new(step: TableChange<'_>) -> Deferred {
        let mut writer = Writer::new();
        writer.table(&step.header);
        writer.change(&step.change);
        Deferred {
            table: step.table,
            changeset: writer.take(),
            insert_key: step.insert_key,
            rowid: step.rowid,
            replaced: step.replaced,
        }
    }

    /// Parses the stored change again.
    fn step(&self) -> TableChange<'_> {
        let mut items = Reader::new(&self.changeset);
        let (Some(Ok(Item::Table(header))), Some(Ok(Item::Change(change)))) =
            (items.next(), items.next())
        else {
            unreachable!("both items have been parsed before");
        };
        TableChange {
            table: self.table.clone(),
            header,
            change,
            insert_key: self.insert_key,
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

    /// Applies a changeset. Its conflicts are added to `conflicts`, and are not errors.
    pub(crate) fn run(&mut self, changeset: &Spool) -> Result<()> {
        self.apply(changeset, InsertKey::Given)
    }

    /// Inserts rows into keyless tables under new rowids.
    pub(crate) fn append(&mut self, changeset: &Spool) -> Result<()> {
        self.apply(changeset, InsertKey::NewRowid)
    }

    fn apply(&mut self, changeset: &Spool, insert_key: InsertKey) -> Result<()> {
        for piece in changeset.pieces() {
            self.apply_piece(&changeset.read(piece)?, insert_key)?;
        }
        self.insert_respelled()?;
        Ok(self.retry_deferred()?)
    }

    /// Applies a part of a changeset.
    fn apply_piece(&mut self, changeset: &[u8], insert_key: InsertKey) -> Result<()> {
        let mut current_table = None;
        let mut updates = CheckedUpdates::default();
        for item in Reader::new(changeset) {
            match item? {
                Item::Table(header) => {
                    // The previous table is complete, so its waiting inserts can be decided.
                    self.insert_respelled()?;
                    let table = TargetTable::find(self.statements.db, self.schema, &header)?;
                    current_table = Some((Rc::new(table), header));
                    updates = CheckedUpdates::default();
                }
                Item::Change(change) => {
                    let Some((table, header)) = current_table.clone() else {
                        continue;
                    };
                    let with_table_name =
                        |error| HostError::from(error).context(format!("table {}", table.name));
                    // Most updates have no conflict, and one statement both checks and applies
                    // them. Any other change is compared with its row below.
                    if updates
                        .run(self.statements.db, &table, &change)
                        .map_err(with_table_name)?
                    {
                        self.rows += 1;
                        continue;
                    }

                    // For an undo, `rowids` has the rowid that an inserted row had before.
                    let rowid = match self.rowids {
                        Some(rowids) if change.op == Op::Insert => {
                            rowids.of(&header, change.keyed())?
                        }
                        _ => None,
                    };
                    let step = TableChange {
                        table: table.clone(),
                        header,
                        change,
                        insert_key,
                        rowid,
                        replaced: None,
                    };
                    // An appended row has no key that could conflict, so it needs no comparison.
                    let outcome = match insert_key {
                        InsertKey::NewRowid => self.write_or_defer(step),
                        InsertKey::Given => self.apply_change(step, OnRespelling::Wait),
                    };
                    outcome.map_err(with_table_name)?;
                }
            }
        }
        Ok(())
    }

    /// Applies the inserts that have waited in `respelled`, without letting them wait again.
    fn insert_respelled(&mut self) -> Result<()> {
        for insert in std::mem::take(&mut self.respelled) {
            self.apply_change(insert.step(), OnRespelling::Conflict)?;
        }
        Ok(())
    }

    /// Compares a change with its current row, resolves a conflict by the policy, and writes the
    /// change if it is to be applied.
    fn apply_change(
        &mut self,
        mut step: TableChange<'_>,
        on_respelling: OnRespelling,
    ) -> rusqlite::Result<()> {
        let mut current = step
            .table
            .current(&mut self.statements, step.change.keyed())?;
        if let Some(declared) = &step.table.null_key
            && let Some(record) = &current
            && !self.by_hidden_rowid
        {
            // The change is for a row with NULL in its key, but this rowid may now belong to a row
            // without. Treat such a row as absent, and move it out of the way of an insert.
            let record =
                Record::parse(record, step.header.columns()).unwrap_or(step.change.keyed());
            let has_null_key = record
                .fields()
                .enumerate()
                .any(|(n, field)| declared.contains(&n) && field.is_null());
            if !has_null_key {
                if step.change.op == Op::Insert {
                    step.table
                        .reassign_rowid(&mut self.statements, step.change.keyed())?;
                }
                current = None;
            }
        }

        // Decide whether the change conflicts with the row.
        let kind = match (step.change.op, &current) {
            // `None` means that there is no conflict.
            (Op::Insert, None) => None,
            (Op::Insert, Some(now))
                if on_respelling == OnRespelling::Wait && step.respells(now) =>
            {
                self.respelled.push(Deferred::new(step));
                return Ok(());
            }
            // A row with the inserted key exists already.
            (Op::Insert, Some(_)) => Some(Kind::Conflict),
            (_, None) => Some(Kind::NotFound),
            // The rebuild may have converted the row's values, so they are not compared.
            (_, Some(_)) if self.reshaped.contains(&step.table.name) => None,
            (_, Some(now)) if step.expects(now) => None,
            // The bytes differ, but SQLite may still find the values equal, as 1 and 1.0.
            (_, Some(_))
                if step
                    .table
                    .holds(&mut self.statements, step.change.keyed())? =>
            {
                None
            }
            // The row has other values than the change expects.
            (_, Some(_)) => Some(Kind::Data),
        };

        if let Some(kind) = kind {
            let resolution = match self.policy {
                // There is no row to update or delete, so even the winning change is left out.
                Policy::Theirs if kind == Kind::NotFound => Resolution::Omitted,
                policy => policy.resolution(),
            };
            self.report(&step, kind, current.as_deref(), resolution);
            if resolution != Resolution::Replaced {
                return Ok(());
            }
            // The insert wins over the row with its key. Keep that row, so that it can be restored
            // if a constraint rejects the insert.
            if kind == Kind::Conflict {
                let row = step
                    .table
                    .remove(&mut self.statements, step.change.keyed())?;
                step.replaced = row.map(|row| ReplacedRow {
                    row,
                    conflict: self.conflicts.len() - 1,
                });
            }
        }
        self.write_or_defer(step)
    }

    /// Writes a change without REPLACE. If a constraint rejects it, keeps it for a retry.
    fn write_or_defer(&mut self, step: TableChange<'_>) -> rusqlite::Result<()> {
        match self.write(&step, OnDuplicate::Abort) {
            Err(error) if is_constraint(&error) => self.deferred.push(Deferred::new(step)),
            other => other?,
        }
        Ok(())
    }

    /// Runs the statement of a change.
    fn write(&mut self, step: &TableChange<'_>, on_duplicate: OnDuplicate) -> rusqlite::Result<()> {
        let table = &step.table;
        let statements = &mut self.statements;
        match (step.change.old, step.change.new) {
            (Some(old), Some(new)) => table.update(statements, old, new, on_duplicate)?,
            (None, Some(new)) if step.insert_key == InsertKey::NewRowid => {
                table.append(statements, new, on_duplicate)?
            }
            (None, Some(new)) => table.insert(statements, new, step.rowid, on_duplicate)?,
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
            if self.deferred.is_empty() {
                return Ok(());
            }
            if (is_stuck || pass == SLOW_PASSES) && self.write_together()? {
                return Ok(());
            }
            if is_stuck {
                break;
            }
            if pass >= SLOW_PASSES {
                self.deferred.reverse();
            }
        }

        // One of our unique indexes may be in the way, so drop them all and start again.
        let db = self.statements.db;
        if !self.our_unique_indexes.is_empty() {
            for index in std::mem::take(&mut self.our_unique_indexes) {
                db.execute_batch(&sql!(
                    "DROP INDEX IF EXISTS {}.{}",
                    quote_identifier(self.schema),
                    quote_identifier(index)
                ))?;
            }
            return self.retry_deferred();
        }

        for deferred in &std::mem::take(&mut self.deferred) {
            self.resolve_violation(deferred.step())?;
        }
        Ok(())
    }

    /// Handles a change that no retry could apply. It goes to `rejected` if that is present, and
    /// otherwise the policy decides.
    fn resolve_violation(&mut self, step: TableChange<'_>) -> rusqlite::Result<()> {
        if let Some(rejected) = &mut self.rejected
            && !step.table.is_virtual
        {
            let spool = match step.insert_key {
                InsertKey::Given => &mut rejected.changes,
                InsertKey::NewRowid => &mut rejected.appended,
            };
            spool.push(&step.header, &step.change);
            return Ok(());
        }

        let current = step
            .table
            .current(&mut self.statements, step.change.keyed())?;
        // An appended row gets a new rowid, so the row at its old rowid is unrelated.
        let current = match step.insert_key {
            InsertKey::Given => current,
            InsertKey::NewRowid => None,
        };
        // Try once more, without OR REPLACE, to get SQLite's message for the report.
        let violation = match self.write(&step, OnDuplicate::Abort) {
            Err(error) if is_constraint(&error) => error.to_string(),
            written => return written,
        };
        let resolution = match self.policy {
            Policy::Abort => Resolution::Aborted,
            Policy::Ours => Resolution::Omitted,
            // OR REPLACE still fails for a CHECK constraint.
            Policy::Theirs => match self.write(&step, OnDuplicate::Replace) {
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
        match together {
            Ok(()) => Ok(true),
            Err(error) if is_constraint(&error) => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// Restores the row that an insert was to replace, unless another row has since taken its
    /// unique values.
    fn restore_replaced(&mut self, step: &TableChange<'_>) -> rusqlite::Result<()> {
        let Some(ReplacedRow { row, conflict }) = &step.replaced else {
            return Ok(());
        };
        match step.table.restore(&mut self.statements, row) {
            // The row is back, so its conflict has not ended in a replacement after all.
            Ok(_) => self.conflicts[*conflict].resolution = Resolution::Omitted,
            Err(error) if is_constraint(&error) => {}
            Err(error) => return Err(error),
        }
        Ok(())
    }

    /// Removes all rows that the steps update, then inserts the final form of every row.
    fn together(&mut self, steps: &[TableChange<'_>]) -> rusqlite::Result<()> {
        let mut rows = Vec::new();
        for step in steps {
            // Only an update has both records.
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

        let rows_before = self.rows;
        for step in steps {
            if step.change.op == Op::Insert
                && let Err(error) = self.write(step, OnDuplicate::Abort)
            {
                // The caller rolls the inserts back, so they must not be counted.
                self.rows = rows_before;
                return Err(error);
            }
        }
        self.rows += rows.len() as u64;
        Ok(())
    }

    fn report(
        &mut self,
        step: &TableChange<'_>,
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

impl TableChange<'_> {
    /// Returns true if the row has exactly the change's old values, compared bytewise.
    fn expects(&self, current: &[u8]) -> bool {
        let Some(old) = self.change.old else {
            return false;
        };
        let Ok(now) = Record::parse(current, self.header.columns()) else {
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
