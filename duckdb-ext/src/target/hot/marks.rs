//! The native tables of a merged table whose key is not its rowid.
//!
//! Its ranges are of times, so that a key does not tell where its row is. The hot table has the rows that are not in the ranges, and
//! every row that has changed since the lake's version. The delta has only *marks*: the keys that have changed, each with the
//! version of its batch in place of `GONE`. They hide the lake's rows, and keep the hot ones from leaving.

use maniac_base::Version;

use crate::error::Result;
use crate::schema::{ColumnType, MirrorTable, is_plain, quote};
use crate::source::Source;
use crate::target::Connection;
use crate::target::delta::{self, GONE};
use crate::target::netting::{Net, NetTable};
use crate::target::upsert::{self, Outcome};

/// Rows that a scan reads at once.
const ROWS_AT_ONCE: usize = 2048;

/// Whether a mark hides just one row. It would hide both 1 and '1' in a VARCHAR, so that every key has to be as the mirror shows it.
pub fn has_plain_keys(source: &dyn Source, table: &MirrorTable, at: Version) -> Result<bool> {
    if !table.keys_may_clash() {
        return Ok(true);
    }
    let (mut reader, mut are_plain) = (source.scan(at, &table.source)?.reader(&table.key), true);
    while are_plain {
        let read = reader.read(ROWS_AT_ONCE, &mut |_, rows| {
            for (part, column) in table.key_columns().enumerate() {
                are_plain &= (0..rows.len()).all(|row| is_plain(&rows.value(row, part), column.column_type));
            }
            Ok(())
        })?;
        if read == 0 {
            break;
        }
    }
    Ok(are_plain)
}

/// The same of the keys of changes.
pub fn changes_plain_keys(table: &MirrorTable, changes: &NetTable) -> bool {
    let keys = changes.changes.iter().map(|(key, _)| key).chain(&changes.transient);
    let mut parts = keys.flat_map(|key| key.iter().zip(table.key_columns()));
    parts.all(|(part, column)| is_plain(part, column.column_type))
}

pub fn create(Connection { session, target, .. }: &Connection, table: &MirrorTable, marks: &str) -> Result<()> {
    delta::create_with(session, target, table, marks, ColumnType::BigInt)
}

/// Applies the changes of a batch that ends with version `at`.
pub fn write(
    connection: &Connection,
    hot: &MirrorTable,
    marks: &str,
    changes: &NetTable,
    at: Version,
) -> Result<Outcome> {
    let Connection { session, target, .. } = connection;
    // The source's pages had no row for it.
    if changes.has_patches() {
        return Ok(Outcome::Diverged);
    }
    if !changes_plain_keys(hot, changes) {
        return Ok(Outcome::Clashed);
    }
    delta::add_keys(session, target, hot, marks, &changes.keys(|_| true), (ColumnType::BigInt, at.0 as i64), "")?;
    // Those that are in the lake alone are not found.
    let gone = changes.keys(Net::was_there);
    if !gone.is_empty() {
        upsert::delete(session, target, hot, &gone)?;
    }
    match &changes.mapped {
        Some(rows) => drop(session.run(&format!("INSERT INTO {} FROM {rows}", target.table(&hot.name)))?),
        None => upsert::append(session, target, hot, changes.rows())?,
    }
    Ok(Outcome::Applied)
}

/// Forgets the changes that the lake has at a version. A new table, since deleted rows keep their room.
pub fn forget_up_to(Connection { session, target, .. }: &Connection, marks: &str, version: Version) -> Result<()> {
    let marks = target.table(marks);
    session.run(&format!("CREATE OR REPLACE TABLE {marks} AS FROM {marks} WHERE {GONE} > {version}")).map(drop)
}

/// Deletes the hot rows that meet a condition and have no mark.
pub fn evict(Connection { session, target, .. }: &Connection, hot: &MirrorTable, marks: &str, old: &str) -> Result<()> {
    let same = hot.key_columns().map(|column| format!("m.{0} = t.{0}", quote(&column.name)));
    session.run(&format!(
        "DELETE FROM {} AS t WHERE {old} AND NOT EXISTS (FROM {} AS m WHERE {})",
        target.table(&hot.name),
        target.table(marks),
        same.collect::<Vec<_>>().join(" AND ")
    ))?;
    Ok(())
}
