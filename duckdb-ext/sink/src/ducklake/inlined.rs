//! Finds the rows that other clients have inlined in the catalog. A mirror writes only files.

use std::collections::BTreeSet;

use crate::Connection;
use maniac_host::columns;
use maniac_model::error::Result;
use maniac_model::sql::{ident, sql};

/// Returns the tables of the mirror's schema that have inlined rows or deletions in any snapshot.
/// They must be replaced, because a rewrite would corrupt their earlier snapshots.
///
/// # Errors
/// Fails if the lake's catalog cannot be read.
pub fn inlined_tables(Connection { session, target, .. }: &Connection) -> Result<BTreeSet<String>> {
    let (Some(location), mut inlined) = (&target.location, BTreeSet::new()) else { return Ok(BTreeSet::new()) };
    let catalog = location.prefix();
    let rows = session.query(&sql!(
        "SELECT DISTINCT t.table_name, unnest([i.table_name, 'ducklake_inlined_delete_' || table_id]) \
         FROM {catalog}.ducklake_table AS t LEFT JOIN {catalog}.ducklake_inlined_data_tables AS i USING (table_id) \
         WHERE end_snapshot IS NULL AND schema_id = {}",
        target.schema_id()
    ))?;
    for row in rows {
        let Ok([Some(table), Some(holder)]) = <[_; 2]>::try_from(row) else { continue };
        let first = sql!("SELECT 'a row' FROM {catalog}.{} LIMIT 1", ident(&holder));
        if columns(session, &location.catalog, &location.schema, &holder).is_some() && session.value(&first)?.is_some()
        {
            inlined.insert(table);
        }
    }
    Ok(inlined)
}
