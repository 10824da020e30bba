//! Detects values such as `{AUTHOR}` that inlining would change, and that must go into files.
//!
//! DuckLake inlines rows as SQL text, and then substitutes its placeholders throughout that text.

use super::Faults;
use maniac_model::schema::MirrorTable;
use maniac_model::source::BorrowedValue;
use maniac_model::sql::{Joined, Sql, sql};

/// The prefixes of the placeholder names.
const NAMES: [&str; 7] = ["AUTHOR", "COMMIT_", "DATA_PATH", "METADATA_", "NEXT_", "SCHEMA_VERSION", "SNAPSHOT_ID"];

/// Returns true if a text or blob may contain a placeholder.
pub fn has_placeholder(faults: Faults, value: &BorrowedValue<'_>) -> bool {
    let (BorrowedValue::Text(bytes) | BorrowedValue::Blob(bytes)) = value else { return false };
    let is_name = |rest: &[u8]| NAMES.iter().any(|name| rest.starts_with(name.as_bytes()));
    faults.replaces_placeholders && bytes.contains(&b'{') && bytes.split(|byte| *byte == b'{').skip(1).any(is_name)
}

/// Returns predicates on the columns `c0`, `c1`, ... that match rows that may contain a
/// placeholder.
pub fn placeholder_conditions(faults: Faults, table: &MirrorTable) -> Vec<Sql> {
    let columns = table.output_columns().into_iter().enumerate().filter(|_| faults.replaces_placeholders);
    let texts = columns.filter(|(_, (_, kind))| ["VARCHAR", "BLOB", "JSON"].iter().any(|text| kind.contains(text)));
    texts.map(|(index, _)| sql!("regexp_matches(c{index}::VARCHAR, '[{{]({})')", NAMES.iter().joined("|"))).collect()
}
