//! Tables of rows that differ from another table's: `GONE`, then the columns of that one. Each row hides those of its key below.

use std::iter::once;

use super::Target;
use super::netting::{Net, NetTable};
use super::upsert::{self, Outcome, Search};
use crate::error::Result;
use crate::host::Session;
use crate::schema::{ColumnType, MirrorColumn, MirrorTable, quote};
use crate::source::{Row, Value};

/// The row only hides others.
pub const GONE: &str = "_maniac_gone";

/// Whether a table's columns leave room for `GONE`.
pub fn is_possible(table: &MirrorTable) -> bool {
    !table.shown().iter().any(|(name, _)| name.eq_ignore_ascii_case(GONE))
}

pub fn create(session: &Session, target: &Target, table: &MirrorTable, name: &str) -> Result<()> {
    create_with(session, target, table, name, ColumnType::Boolean)
}

/// The same with another type for `GONE`.
pub fn create_with(
    session: &Session,
    target: &Target,
    table: &MirrorTable,
    name: &str,
    gone: ColumnType,
) -> Result<()> {
    let typed: Vec<String> = table.shown().iter().map(|(name, kind)| format!("{} {kind}", quote(name))).collect();
    session.run(&format!("CREATE TABLE {} ({GONE} {gone}, {})", target.table(name), typed.join(", "))).map(drop)
}

/// Adds a row for each key that only hides others.
pub fn hide(session: &Session, target: &Target, table: &MirrorTable, name: &str, keys: &[&[Value]]) -> Result<()> {
    add_keys(session, target, table, name, keys, (ColumnType::Boolean, 1), "")
}

/// The same for those of the keys that have no row yet.
pub fn hide_new(session: &Session, target: &Target, table: &MirrorTable, name: &str, keys: &[&[Value]]) -> Result<()> {
    let join = format!("ANTI JOIN {} USING ({})", target.table(name), table.key_list());
    add_keys(session, target, table, name, keys, (ColumnType::Boolean, 1), &join)
}

/// Adds a row with a value for `GONE` for each key that a join leaves.
pub fn add_keys(
    session: &Session,
    target: &Target,
    table: &MirrorTable,
    name: &str,
    keys: &[&[Value]],
    (kind, gone): (ColumnType, i64),
    join: &str,
) -> Result<()> {
    if keys.is_empty() {
        return Ok(());
    }
    let rows = keys.iter().map(|key| once(Value::Integer(gone)).chain(key.iter().cloned()).collect()).collect();
    let (_lent, from) = upsert::lend(session, behind_gone(table, name, kind, table.key_columns()), rows)?;
    let insert = format!("INSERT INTO {} ({GONE}, {}) FROM {from} {join}", target.table(name), table.key_list());
    if target.lake || !join.is_empty() { session.run(&insert) } else { session.run_recurring(&insert) }.map(drop)
}

/// The table `name`, which has `GONE` and some columns of another one, and no key.
fn behind_gone<'t>(
    table: &MirrorTable,
    name: &str,
    column_type: ColumnType,
    columns: impl Iterator<Item = &'t MirrorColumn>,
) -> MirrorTable {
    let gone = MirrorColumn { name: GONE.to_string(), column_type, ..MirrorColumn::default() };
    let (source, columns) = (table.source.clone(), once(gone).chain(columns.cloned()).collect());
    MirrorTable { source, name: name.to_string(), columns, key: Vec::new(), key_is_rowid: false, projection: None }
}

/// Whether a key that the source has may have no row in the table.
pub fn lacks_rows(table: &MirrorTable) -> bool {
    table.projection.as_ref().is_some_and(|projection| projection.condition.is_some())
}

pub fn columns_of(table: &MirrorTable) -> String {
    table.shown().iter().map(|(name, _)| quote(name)).collect::<Vec<_>>().join(", ")
}

/// Applies a table's changes to its delta.
pub fn write(
    session: &Session,
    target: &Target,
    table: &MirrorTable,
    name: &str,
    search: Search,
    changes: &NetTable,
) -> Result<Outcome> {
    // The source's pages had no row for it.
    if changes.has_patches() {
        return Ok(Outcome::Diverged);
    }
    let keys = changes.keys(|_| true);
    if keys.is_empty() {
        return Ok(Outcome::Applied);
    }
    upsert::delete_by(session, target, &MirrorTable { name: name.to_string(), ..table.clone() }, search, &keys)?;
    if table.projection.is_none() {
        return append(session, target, table, name, changes).map(|()| Outcome::Applied);
    }
    hide(session, target, table, name, &changes.keys(|net| matches!(net, Net::Delete) || lacks_rows(table)))?;
    if let Some(rows) = &changes.mapped {
        session.run(&format!("INSERT INTO {} SELECT false, * FROM {rows}", target.table(name)))?;
    }
    Ok(Outcome::Applied)
}

/// Adds the rows of changes, or their keys if they have none.
fn append(session: &Session, target: &Target, table: &MirrorTable, name: &str, changes: &NetTable) -> Result<()> {
    let row = |(key, net): &(Row, Net)| -> Row {
        let value = |place: usize| match net.row() {
            Some(row) => row.get(place),
            None => key.get(table.key.iter().position(|part| *part == place)?),
        };
        let values = (0..table.columns.len()).map(|place| value(place).cloned().unwrap_or(Value::Null));
        once(Value::Integer(net.row().is_none().into())).chain(values).collect()
    };
    let rows: Vec<Row> = changes.changes.iter().map(row).collect();
    upsert::append(session, target, &behind_gone(table, name, ColumnType::Boolean, table.columns.iter()), rows.iter())
}
