//! Describes history tables so that views can read them. A history table uses the key of its mapped
//! table, because all versions of a row change together.

use std::sync::Arc;

use maniac_model::schema::{MirrorColumn, MirrorTable, Tables};
use maniac_sink::Connection;

/// Returns the mirror's tables and their history tables.
pub(crate) fn with_histories(connection: &Connection, tables: &Tables) -> Vec<Arc<MirrorTable>> {
    let histories = tables
        .iter()
        .filter_map(|table| history_of(connection, table))
        .map(Arc::new);
    tables.iter().cloned().chain(histories).collect()
}

/// Describes the history table of `table`. The columns are read from the target, because earlier
/// mappings may have left additional ones. Returns `None` if there is no such table, or if it lacks
/// a key column.
pub(crate) fn history_of(connection: &Connection, table: &MirrorTable) -> Option<MirrorTable> {
    let name = table.history()?.name.clone();
    let stored_columns = connection.target.columns(&connection.session, &name)?;
    let column = |(name, _)| MirrorColumn {
        name,
        ..MirrorColumn::default()
    };
    let mut columns: Vec<MirrorColumn> = stored_columns.into_iter().map(column).collect();
    let mut key = Vec::new();
    for key_column in table.key_columns() {
        let position = columns
            .iter()
            .position(|column| column.name == key_column.name)?;
        columns[position].column_type = key_column.column_type;
        key.push(position);
    }
    Some(MirrorTable {
        source: table.source.clone(),
        name,
        columns,
        key,
        key_is_rowid: false,
        projection: None,
    })
}
