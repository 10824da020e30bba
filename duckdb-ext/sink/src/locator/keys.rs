//! Encodes keys in SQL, and passes them to the extension through `_maniac_locate`.
//!
//! Key columns of any types become one BLOB, which the extension can hash and compare. The
//! function's arguments are a rowid, that BLOB, and the number of a registered object that receives
//! them.

use std::sync::Arc;

use maniac_duckdb_host::{FilterFunction, RowFilter, Session};
use maniac_model::error::Result;
use maniac_model::schema::MirrorTable;
use maniac_model::source::Value;
use maniac_model::sql::{Joined, Sql, ident, sql};

use super::lake_scan::LakeScan;
use super::native_scan::{KeyCollector, NativeScan, WantedKeys};
use crate::rows_job::register_rows;

/// The SQL function that evaluates a `NativeScan`, a `LakeScan` or a `KeyCollector`.
pub static ROW_FILTER: FilterFunction<dyn RowFilter> = FilterFunction {
    name: "_maniac_locate",
    filter: |handles, number| {
        if let Some(native_scan) = handles.get::<NativeScan>(number) {
            return Some(native_scan);
        }
        if let Some(scan) = handles.get::<LakeScan>(number) {
            return Some(scan);
        }
        Some(handles.get::<KeyCollector>(number)?)
    },
};

/// Returns an expression that encodes the key of alias `t` as a BLOB. Equal keys have equal BLOBs.
pub(crate) fn encoded_key(table: &MirrorTable) -> Sql {
    encoded(
        table
            .key_columns()
            .map(|column| sql!("t.{}", ident(&column.name))),
    )
}

/// Like [`encoded_key`], for the expressions of a key's columns.
pub(crate) fn encoded(key_columns: impl Iterator<Item = Sql>) -> Sql {
    let parts = key_columns.map(|column| sql!("{column}, 'ASC NULLS LAST'"));
    // Without the empty string, DuckDB would encode a short key of fixed length as a BIGINT.
    sql!(
        "create_sort_key({}, '', 'ASC NULLS LAST')",
        parts.joined(", ")
    )
}

/// Lets DuckDB encode the keys to look for.
pub(crate) fn encode_keys(
    session: &Session,
    table: &MirrorTable,
    keys: &[&[Value]],
) -> Result<WantedKeys> {
    let (_rows, from) = register_rows(
        session,
        table.key_table(),
        keys.iter().map(|key| key.to_vec()).collect(),
    )?;
    let collector = Arc::new(KeyCollector::default());
    let handle = session.register_reusable(collector.clone());
    // The statement only feeds the collector, which ignores the rowid 0.
    session.run_recurring(&sql!(
        "SELECT {}(0, {}, {}) FROM {from} AS t",
        ROW_FILTER.name,
        encoded_key(table),
        handle.number
    ))?;
    Ok(collector.finish())
}
