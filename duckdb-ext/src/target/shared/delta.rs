//! Tables of rows that differ from another table's: `GONE`, then the columns of that one. Each row hides those of its key below.

use crate::error::Result;
use crate::host::{Session, TableWriter};
use crate::schema::{Cell, MirrorTable, quote};
use crate::target::Target;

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
