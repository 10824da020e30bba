//! Tables of rows that differ from another table's: `GONE`, then the columns of that one. Each row hides those of its key below.

use super::Target;
use super::key_filter::KeyFilter;
use super::netting::{Net, NetTable};
use super::upsert::{self, Outcome, fitted};
use crate::error::Result;
use crate::host::{Session, TableWriter};
use crate::schema::{Cell, ColumnType, Fitted, MirrorTable, quote};
use crate::source::Value;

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
    add_keys(session, table, &target.table(name), keys, "true", "")
}

/// The same for those of the keys that have no row yet.
pub fn hide_new(session: &Session, target: &Target, table: &MirrorTable, name: &str, keys: &[&[Value]]) -> Result<()> {
    let name = target.table(name);
    add_keys(session, table, &name, keys, "true", &format!("ANTI JOIN {name} USING ({})", table.key_list()))
}

/// Adds a row with a value for `GONE` for each key that a join leaves. `into` is the table's whole name.
pub fn add_keys(
    session: &Session,
    table: &MirrorTable,
    into: &str,
    keys: &[&[Value]],
    gone: &str,
    join: &str,
) -> Result<()> {
    if keys.is_empty() {
        return Ok(());
    }
    let (key, keys) = (table.key_list(), upsert::keys_as_rows(session, table, keys)?);
    session.run(&format!("INSERT INTO {into} ({GONE}, {key}) SELECT {gone}, {key} FROM {keys} {join}")).map(drop)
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
    match table.key_is_rowid.then(|| KeyFilter::new(session, &keys)).flatten() {
        Some(filter) => {
            session.run(&format!("DELETE FROM {} WHERE {}", target.table(name), filter.condition(&table.key_list())))?
        }
        None => upsert::delete(session, target, &MirrorTable { name: name.to_string(), ..table.clone() }, &keys)?,
    };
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
    let types: Vec<ColumnType> = table.types();
    let mut writer = TableWriter::open(session, &target.catalog, &target.schema, name)?;
    for (key, net) in &changes.changes {
        let value = |place: usize| match net.row() {
            Some(row) => row.get(place),
            None => key.get(table.key.iter().position(|part| *part == place)?),
        };
        let cells = fitted(table, (0..types.len()).map(value), &types)?;
        writer.push(std::iter::once(Cell::Bool(net.row().is_none())).chain(cells.iter().map(Fitted::cell)))?;
    }
    writer.finish()
}
