//! Checks whether keys are [plain](crate#terms), so that distinct SQLite keys stay distinct in the
//! mirror's column types.

use maniac_base::Version;
use maniac_model::error::Result;
use maniac_model::schema::{MirrorTable, is_plain};
use maniac_model::source::Source;

use crate::netting::NetTable;

/// Returns true if converting the SQLite keys to the mirror's column types keeps them distinct.
/// For example, 1 and '1' would collide in a VARCHAR column.
pub(crate) fn has_plain_keys(
    source: &dyn Source,
    table: &MirrorTable,
    at: Version,
) -> Result<bool> {
    // The key's column types keep all values distinct, so no row needs to be read.
    if !table.keys_may_clash() {
        return Ok(true);
    }
    let mut reader = source.scan(at, &table.source)?.reader(&table.key);
    let mut are_plain = true;
    reader.read_while(&mut |rows| {
        for (part, column) in table.key_columns().enumerate() {
            are_plain &=
                (0..rows.len()).all(|row| is_plain(&rows.value(row, part), column.column_type));
        }
        are_plain
    })?;
    Ok(are_plain)
}

/// Returns true if no changed key can collide with another key when it is converted from its SQLite
/// value to the mirror's column type. See `has_plain_keys`.
pub(crate) fn changes_plain_keys(table: &MirrorTable, changes: &NetTable) -> bool {
    // Transient keys were inserted and deleted again within the batch.
    let keys = changes
        .changes
        .iter()
        .map(|(key, _)| key)
        .chain(&changes.transient);
    let mut parts = keys.flat_map(|key| key.iter().zip(table.key_columns()));
    parts.all(|(part, column)| is_plain(part, column.column_type))
}
