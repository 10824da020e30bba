//! Applies the [policy](maniac_model::schema::OnMismatch) to values that do not fit their column's
//! type, and maintains the [rejects](maniac_model::schema) in `_maniac_rejects`.
//!
//! That table is written in the same transactions as the data. A value stays in it only as long as
//! the source row has the value, so the mirror and its rejects together equal the source. Rejects
//! from an earlier policy are kept up to date too. The table is created when it is needed.

use std::collections::{HashMap, HashSet};

use maniac_base::Version;
use maniac_duckdb_host::{Row, Session, TableWriter};
use maniac_model::error::{Error, Result};
use maniac_model::schema::{
    Cell, ColumnType, MirrorColumn, MirrorTable, OnMismatch, REJECTS_TABLE, Step, Tables, class,
    fit, reason, show,
};
use maniac_model::source::{BorrowedValue, TableChanges, Value};
use maniac_model::sql::{Sql, ident, literal, sql};
use maniac_sink::netting::{Net, NetTable};
use maniac_sink::{Connection, Target, state};

/// The temporary table that lists the keys and columns whose rejects are to be deleted.
const RESOLVED_TABLE: &str = "_maniac_settled";

/// The mirror tables that may have rejects; other tables need no statements. Names are never
/// removed, because a transaction that deletes rejects may roll back.
#[derive(Debug, Default)]
pub(crate) struct Rejects {
    tables: HashSet<String>,
    /// The columns of each table that had rejected values at the last refresh.
    columns: HashMap<String, HashSet<String>>,
    /// True if `columns` may differ from the table, and must be read again.
    is_stale: std::cell::Cell<bool>,
    /// True if the table was created since the last call of `take_created`.
    is_created: bool,
}

/// The position of a value that does not fit its column's type.
#[derive(Clone, Copy)]
struct Mismatch {
    /// The index in the table's net changes.
    change: usize,
    /// The index in the table's columns.
    column: usize,
}

/// The result of applying the mismatch policy to a table's changes.
pub(crate) enum Resolution {
    /// All values fit their columns' types now. The fields count the rounded and rejected values.
    Fitting { rounded: u64, rejected: u64 },
    /// These columns must be widened. Nothing was written.
    Widen(Vec<usize>),
}

impl Rejects {
    /// Creates the rejects table, unless it exists.
    pub(crate) fn create_table(&mut self, session: &Session, target: &Target) -> Result<()> {
        if exists(session, target)? {
            return Ok(());
        }
        session.run(&sql!(
            "CREATE TABLE {} (version BIGINT, table_name VARCHAR, column_name VARCHAR, key JSON, value VARCHAR, \
             value_type VARCHAR, reason VARCHAR)",
            target.table(REJECTS_TABLE)
        ))?;
        self.is_created = true;
        Ok(())
    }

    /// Returns true once after the table was created, which a batch must treat as a schema change.
    pub(crate) fn take_created(&mut self) -> bool {
        std::mem::take(&mut self.is_created)
    }

    /// Reads which tables have rejects.
    pub(crate) fn open(session: &Session, target: &Target) -> Result<Rejects> {
        if !exists(session, target)? {
            return Ok(Rejects::default());
        }
        let names = session.query(&sql!(
            "SELECT DISTINCT table_name FROM {}",
            target.table(REJECTS_TABLE)
        ));
        let names = names.map_err(|error| state::unreadable(session, target, &error))?;
        let tables: HashSet<String> = names.into_iter().flatten().flatten().collect();
        Ok(Rejects {
            is_stale: (!tables.is_empty()).into(),
            tables,
            ..Rejects::default()
        })
    }

    /// Reads which columns have rejected values, between transactions. Returns true if they differ.
    pub(crate) fn refresh(
        &mut self,
        Connection {
            session, target, ..
        }: &Connection,
    ) -> Result<bool> {
        if !self.is_stale.get() {
            return Ok(false);
        }
        let mut columns = HashMap::<String, HashSet<String>>::new();
        let rejects = target.table(REJECTS_TABLE);
        // The failure of an expression has no value, and so no `value_type`.
        let query = sql!(
            "SELECT DISTINCT table_name, column_name FROM {rejects} WHERE value_type IS NOT NULL"
        );
        let rows = if exists(session, target)? {
            session.query(&query)?
        } else {
            Vec::new()
        };
        for mut row in rows.into_iter().map(Row::from) {
            let table = row.optional()?;
            let column = row.optional::<String>()?;
            if let Some(table) = table {
                columns.entry(table).or_default().extend(column);
            }
        }

        self.is_stale.set(false);
        let has_changed = columns != self.columns;
        self.columns = columns;
        Ok(has_changed)
    }

    /// Returns true if a column had rejected values at the last refresh.
    pub(crate) fn has(&self, table: &str, column: &str) -> bool {
        self.columns
            .get(table)
            .is_some_and(|columns| columns.contains(column))
    }

    pub(crate) fn may_have(&self, table: &str) -> bool {
        self.tables.contains(table)
    }

    /// Records that a table may have rejects.
    pub(crate) fn mark(&mut self, table: &str) {
        self.tables.insert(table.to_string());
        self.is_stale.set(true);
    }

    /// Deletes the rejects of a table that is dropped or reloaded.
    pub(crate) fn delete(
        &self,
        Connection {
            session, target, ..
        }: &Connection,
        table: &str,
    ) -> Result<()> {
        if self.may_have(table) && exists(session, target)? {
            self.is_stale.set(true);
            let name = literal(table);
            session.run(&sql!(
                "DELETE FROM {} WHERE table_name = {name}",
                target.table(REJECTS_TABLE)
            ))?;
        }
        Ok(())
    }

    /// Moves the rejects of a renamed table to its new name.
    pub(crate) fn rename(
        &mut self,
        Connection {
            session, target, ..
        }: &Connection,
        from: &str,
        to: &str,
    ) -> Result<()> {
        if self.may_have(from) && exists(session, target)? {
            let rejects = target.table(REJECTS_TABLE);
            let old = literal(from);
            let new = literal(to);
            session.run(&sql!(
                "UPDATE {rejects} SET table_name = {new} WHERE table_name = {old}"
            ))?;
            self.mark(to);
        }
        Ok(())
    }

    /// Keeps the rejects consistent with a step that changes their table. The step must not rename
    /// a column of the key.
    pub(crate) fn follow(&mut self, connection: &Connection, step: &Step) -> Result<()> {
        let Connection {
            session, target, ..
        } = connection;
        let rejects = target.table(REJECTS_TABLE);
        let table = step.table();
        let is_of = |column| {
            sql!(
                "table_name = {} AND column_name = {}",
                literal(table),
                literal(column)
            )
        };
        let statement = match step {
            Step::AddColumn { .. } => return Ok(()),
            Step::Drop { .. } => return self.delete(connection, table),
            Step::RenameTable { to, .. } => return self.rename(connection, table, to),
            Step::DropColumn { column, .. } => {
                sql!("DELETE FROM {rejects} WHERE {}", is_of(column))
            }
            Step::RenameColumn { from, to, .. } => {
                sql!(
                    "UPDATE {rejects} SET column_name = {} WHERE {}",
                    literal(to),
                    is_of(from)
                )
            }
        };
        if self.may_have(table) && exists(session, target)? {
            self.is_stale.set(true);
            session.run(&statement)?;
        }
        Ok(())
    }

    /// Rounds or rejects the mismatched values in `changes`, as the policy says, and deletes the
    /// earlier rejects of the changed rows.
    pub(crate) fn resolve_mismatches(
        &mut self,
        Connection {
            session, target, ..
        }: &Connection,
        table: &MirrorTable,
        changes: &mut NetTable,
        on_mismatch: OnMismatch,
        at: Version,
    ) -> Result<Resolution> {
        let rounded = round(table, changes, on_mismatch);
        let mismatches = mismatches(table, changes);

        // Before writing anything, find out whether the policy stops the mirror or widens a column.
        let mut widened = Vec::new();
        for &Mismatch { change, column } in &mismatches {
            let (key, net) = &changes.changes[change];
            let value = value_of(net, column);
            if on_mismatch.of(&table.columns[column]) == OnMismatch::Error {
                return Err(mismatch_error(table, column, value, key.iter().cloned()));
            }
            if !on_mismatch.rejects(table, column, value) {
                widened.push(column);
            }
        }
        widened.sort_unstable();
        widened.dedup();
        if !widened.is_empty() {
            return Ok(Resolution::Widen(widened));
        }

        // Delete the rejects that the changes make obsolete, and add the new ones. An inserted key
        // has no earlier rejects.
        let replaces_values = || {
            changes
                .changes
                .iter()
                .any(|(_, net)| !matches!(net, Net::Insert(_)))
        };
        if self.may_have(&table.name) && replaces_values() && exists(session, target)? {
            let removed = remove(session, target, table, changes)?;
            if removed > 0 {
                self.is_stale.set(true);
            }
        }
        if !mismatches.is_empty() {
            self.create_table(session, target)?;
            add(session, target, table, changes, &mismatches, at)?;
        }
        // Only the first reject of a column makes the cached list of columns stale.
        let has_new_column = mismatches
            .iter()
            .any(|mismatch| !self.has(&table.name, &table.columns[mismatch.column].name));
        if has_new_column {
            self.mark(&table.name);
        }
        Ok(Resolution::Fitting {
            rounded,
            rejected: mismatches.len() as u64,
        })
    }
}

/// Returns true if the rejects table exists. A table may be marked as having rejects although the
/// transaction that created the rejects table was rolled back.
fn exists(session: &Session, target: &Target) -> Result<bool> {
    state::has_table(session, target, REJECTS_TABLE)
}

/// Converts inserted rows to the values that the table would store, without writing rejects.
pub(crate) fn make_fit(table: &MirrorTable, rows: &mut NetTable, on_mismatch: OnMismatch) {
    round(table, rows, on_mismatch);
    for Mismatch { change, column } in mismatches(table, rows) {
        if let (_, Net::Insert(row)) = &mut rows.changes[change] {
            row[column] = Value::Null;
        }
    }
}

/// Returns the statement that inserts the mismatches in `from` into the rejects table.
pub(crate) fn fill(target: &Target, table: &MirrorTable, at: Version, from: &Sql) -> Sql {
    sql!(
        "INSERT INTO {} SELECT {at}, {}, * FROM {from}",
        target.table(REJECTS_TABLE),
        literal(&table.name)
    )
}

/// Returns the error for a mismatched value under the policy `error`.
pub(crate) fn mismatch_error<'v>(
    table: &MirrorTable,
    column: usize,
    value: &BorrowedValue<'_>,
    key: impl IntoIterator<Item = BorrowedValue<'v>>,
) -> Error {
    let shape = &table.columns[column];
    Error::TypeMismatch {
        table: table.source.to_string(),
        column: shape.source.to_string(),
        key: table.key_text(key),
        value: if table.conceals(column) {
            format!("a concealed {}", class(value))
        } else {
            show(value)
        },
        wanted: shape.column_type.to_string(),
    }
}

/// Returns true if the changes contain a value that does not fit its column in the mirror.
/// `counts` selects the columns.
pub(crate) fn has_mismatch(
    tables: &Tables,
    changes: &TableChanges,
    counts: fn(&MirrorColumn) -> bool,
) -> bool {
    let Some(table) = tables.position(&changes.table).map(|index| &tables[index]) else {
        return false;
    };
    let is_counted = |index: usize, value: &Value| {
        is_mismatch(table, index, value) && counts(&table.columns[index])
    };
    changes.rows.iter().any(|change| {
        (0..table.columns.len()).any(|index| {
            change
                .new_value(index)
                .is_some_and(|value| is_counted(index, value))
        })
    })
}

fn is_mismatch(table: &MirrorTable, index: usize, value: &BorrowedValue<'_>) -> bool {
    table
        .columns
        .get(index)
        .is_some_and(|column| fit(value, column.column_type).is_none())
}

/// Rounds the values that do not fit, where the policy wants it, and returns how many there were.
fn round(table: &MirrorTable, changes: &mut NetTable, on_mismatch: OnMismatch) -> u64 {
    let rounds = |index: &usize| {
        on_mismatch
            .rounds(&table.columns[*index], table.in_key(*index))
            .is_some()
    };
    let indexes: Vec<usize> = (0..table.columns.len()).filter(rounds).collect();
    let mut count = 0;
    for (_, net) in &mut changes.changes {
        for index in &indexes {
            let column = &table.columns[*index];
            let value =
                value_in(net, *index).filter(|value| fit(value, column.column_type).is_none());
            let Some(value) = value else { continue };
            // The `false` says that the column is not in the key. Key columns were left out above.
            if let Some(rounded) = on_mismatch.rounded(column, false, value) {
                *value = rounded;
                count += 1;
            }
        }
    }
    count
}

/// Returns the position of each mismatched value.
fn mismatches(table: &MirrorTable, changes: &NetTable) -> Vec<Mismatch> {
    let mut mismatches = Vec::new();
    for (change, (_, net)) in changes.changes.iter().enumerate() {
        for column in 0..table.columns.len() {
            if let Some(value) = net.value(column)
                && is_mismatch(table, column, value)
            {
                mismatches.push(Mismatch { change, column });
            }
        }
    }
    mismatches
}

fn value_of(net: &Net, column: usize) -> &Value {
    net.value(column).unwrap_or(&Value::Null)
}

fn value_in(net: &mut Net, column: usize) -> Option<&mut Value> {
    match net {
        Net::Insert(row) | Net::Replace(row) => row.get_mut(column),
        Net::Patch(values) => values.get_mut(column).and_then(Option::as_mut),
        Net::Delete => None,
    }
}

/// Deletes the rejects of deleted rows, replaced rows and updated values. Returns their number.
fn remove(
    session: &Session,
    target: &Target,
    table: &MirrorTable,
    changes: &NetTable,
) -> Result<u64> {
    session.run(&sql!(
        "CREATE OR REPLACE TEMP TABLE {} (key VARCHAR, column_name VARCHAR)",
        ident(RESOLVED_TABLE)
    ))?;
    let mut writer = TableWriter::open(session, "temp", "main", RESOLVED_TABLE)?;
    for (key, net) in &changes.changes {
        let key = table.key_text(key.iter().cloned());
        let key = || Cell::Bytes(key.as_bytes());
        match net {
            Net::Insert(_) => {}
            // A NULL column name stands for all columns of the row.
            Net::Replace(_) | Net::Delete => writer.push([key(), Cell::Null])?,
            Net::Patch(values) => {
                for (column, value) in table.columns.iter().zip(values) {
                    if value.is_some() {
                        writer.push([key(), Cell::Bytes(column.name.as_bytes())])?;
                    }
                }
            }
        }
    }
    writer.finish()?;
    session.run(&sql!(
        "DELETE FROM {} AS r USING temp.main.{} AS s WHERE r.table_name = {} AND r.key::VARCHAR = s.key AND \
         (s.column_name IS NULL OR s.column_name = r.column_name)",
        target.table(REJECTS_TABLE),
        ident(RESOLVED_TABLE),
        literal(&table.name)
    ))
}

/// Writes the mismatched values to the rejects table, and replaces them with NULL.
fn add(
    session: &Session,
    target: &Target,
    table: &MirrorTable,
    changes: &mut NetTable,
    mismatches: &[Mismatch],
    at: Version,
) -> Result<()> {
    let mut writer = TableWriter::open(session, &target.catalog, &target.schema, REJECTS_TABLE)?;
    for Mismatch { change, column } in mismatches {
        let (key, net) = &mut changes.changes[*change];
        let shape = &table.columns[*column];
        let Some(slot) = value_in(net, *column) else {
            continue;
        };
        // Taking the value leaves NULL in the change.
        let value = std::mem::take(slot);
        let key = table.key_text(key.iter().cloned());
        let reason = reason(&value, shape.column_type);
        // Every value has a form as text, but that of a concealed column must not appear.
        let text = if table.conceals(*column) {
            None
        } else {
            fit(&value, ColumnType::Varchar)
        };
        writer.push([
            Cell::Integer(at.0 as i64),
            Cell::Bytes(table.name.as_bytes()),
            Cell::Bytes(shape.name.as_bytes()),
            Cell::Bytes(key.as_bytes()),
            text.as_ref().map_or(Cell::Null, |text| text.cell()),
            Cell::Bytes(class(&value).as_bytes()),
            Cell::Bytes(reason.as_bytes()),
        ])?;
    }
    writer.finish()
}
