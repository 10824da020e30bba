//! The histories of mapped tables, as tables that views read. The key of one is that of its mapped
//! table: all versions of a row change together.

use std::sync::Arc;

use crate::host::columns;
use crate::schema::{MirrorColumn, MirrorTable, Tables};
use crate::target::Connection;

/// The mirror's tables, and their histories.
pub fn with_histories(connection: &Connection, tables: &Tables) -> Vec<Arc<MirrorTable>> {
    let histories = tables.iter().filter_map(|table| history_of(connection, table)).map(Arc::new);
    tables.iter().cloned().chain(histories).collect()
}

/// Its columns are those that it has in the target, where earlier mappings may have left some.
pub fn history_of(Connection { session, target, .. }: &Connection, table: &MirrorTable) -> Option<MirrorTable> {
    let name = table.history()?.name.clone();
    let found = columns(session, &target.catalog, &target.schema, &name)?;
    let column = |(name, _)| MirrorColumn { name, ..MirrorColumn::default() };
    let (mut columns, mut key): (Vec<MirrorColumn>, _) = (found.into_iter().map(column).collect(), Vec::new());
    for of_key in table.key_columns() {
        let place = columns.iter().position(|column| column.name.eq_ignore_ascii_case(&of_key.name))?;
        columns[place].column_type = of_key.column_type;
        key.push(place);
    }
    Some(MirrorTable { source: table.source.clone(), name, columns, key, key_is_rowid: false, projection: None })
}
