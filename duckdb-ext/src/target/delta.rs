//! Tables of rows that differ from another table's: `GONE`, then the columns of that one. Each row hides those of its key below.

use super::Target;
use super::key_filter::KeyFilter;
use super::netting::{Net, NetTable};
use super::upsert::{Outcome, fitted};
use crate::error::Result;
use crate::host::{Session, TableWriter};
use crate::schema::{Cell, ColumnType, Fitted, MirrorTable, quote};
use crate::source::{Row, Value};

/// The row only hides others.
pub const GONE: &str = "_maniac_gone";
const HIDDEN: &str = "_maniac_hidden";

pub fn create(session: &Session, target: &Target, table: &MirrorTable, name: &str) -> Result<()> {
    let typed: Vec<String> = table.shown().iter().map(|(name, kind)| format!("{} {kind}", quote(name))).collect();
    session.run(&format!("CREATE TABLE {} ({GONE} BOOLEAN, {})", target.table(name), typed.join(", "))).map(drop)
}

/// Adds a row for each key that only hides others.
pub fn hide(session: &Session, target: &Target, table: &MirrorTable, name: &str, keys: &[i64]) -> Result<()> {
    if keys.is_empty() {
        return Ok(());
    }
    session.run(&format!("CREATE OR REPLACE TEMP TABLE {HIDDEN} (key BIGINT)"))?;
    let mut writer = TableWriter::open(session, "temp", "main", HIDDEN)?;
    keys.iter().try_for_each(|key| writer.push(std::iter::once(Cell::Integer(*key))))?;
    writer.finish()?;
    let (name, key) = (target.table(name), key_of(table));
    session.run(&format!("INSERT INTO {name} ({GONE}, {key}) SELECT true, key FROM temp.main.{HIDDEN}")).map(drop)
}

/// Whether a key that the source has may have no row in the table.
pub fn lacks_rows(table: &MirrorTable) -> bool {
    table.projection.as_ref().is_some_and(|projection| projection.condition.is_some())
}

/// The name of the one column of a table's key.
pub fn key_of(table: &MirrorTable) -> String {
    table.key.first().map_or_else(String::new, |place| quote(&table.columns[*place].name))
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
    let keys: Vec<&[Value]> = changes.changes.iter().map(|(key, _)| key.as_slice()).collect();
    let Some(filter) = KeyFilter::new(session, &keys) else { return Ok(Outcome::Applied) };
    // The source's pages had no row for it.
    if changes.changes.iter().any(|(_, net)| matches!(net, Net::Patch(_))) {
        return Ok(Outcome::Diverged);
    }
    session.run(&format!("DELETE FROM {} WHERE {}", target.table(name), filter.condition(&key_of(table))))?;
    if table.projection.is_some() {
        let hidden = changes.changes.iter().filter(|(_, net)| matches!(net, Net::Delete) || lacks_rows(table));
        let hidden: Vec<i64> = hidden.filter_map(|(key, _)| key.first()?.as_integer()).collect();
        hide(session, target, table, name, &hidden)?;
        if let Some(rows) = &changes.mapped {
            session.run(&format!("INSERT INTO {} SELECT false, * FROM {rows}", target.table(name)))?;
        }
        return Ok(Outcome::Applied);
    }
    let rows = changes.changes.iter().filter_map(|(key, net)| {
        let row = match net {
            Net::Insert(row) | Net::Replace(row) => Some(row),
            Net::Patch(_) | Net::Delete => None,
        };
        Some((key.first()?.clone(), row))
    });
    append(session, target, table, name, rows)?;
    Ok(Outcome::Applied)
}

/// Adds rows, or keys that have none.
fn append<'r>(
    session: &Session,
    target: &Target,
    table: &MirrorTable,
    name: &str,
    rows: impl Iterator<Item = (Value, Option<&'r Row>)>,
) -> Result<()> {
    let types: Vec<ColumnType> = table.types();
    let mut writer = TableWriter::open(session, &target.catalog, &target.schema, name)?;
    for (key, row) in rows {
        let value = |place: usize| match row {
            Some(row) => row.get(place),
            None => table.in_key(place).then_some(&key),
        };
        let cells = fitted(table, (0..types.len()).map(value), &types)?;
        writer.push(std::iter::once(Cell::Bool(row.is_none())).chain(cells.iter().map(Fitted::cell)))?;
    }
    writer.finish()
}
