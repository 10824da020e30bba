//! Rows with texts such as `{AUTHOR}`, which had better be in files.
//!
//! DuckLake writes rows into its catalog as the text of a statement, and then replaces its own placeholders all over that text.

use super::Faults;
use crate::schema::MirrorTable;
use crate::source::BorrowedValue;

/// How the names between the braces begin.
const NAMES: [&str; 7] = ["AUTHOR", "COMMIT_", "DATA_PATH", "METADATA_", "NEXT_", "SCHEMA_VERSION", "SNAPSHOT_ID"];

/// Whether a text or a blob may not come through a statement's text as it is.
pub fn has_placeholder(faults: Faults, value: &BorrowedValue<'_>) -> bool {
    let (BorrowedValue::Text(bytes) | BorrowedValue::Blob(bytes)) = value else { return false };
    let is_name = |rest: &[u8]| NAMES.iter().any(|name| rest.starts_with(name.as_bytes()));
    faults.replaces_placeholders && bytes.contains(&b'{') && bytes.split(|byte| *byte == b'{').skip(1).any(is_name)
}

/// The conditions that a row, with the columns `c0`, `c1` and so on, has such a value.
pub fn placeholder_conditions(faults: Faults, table: &MirrorTable) -> Vec<String> {
    let columns = table.shown().into_iter().enumerate().filter(|_| faults.replaces_placeholders);
    let texts = columns.filter(|(_, (_, kind))| ["VARCHAR", "BLOB", "JSON"].iter().any(|text| kind.contains(text)));
    texts.map(|(place, _)| format!("regexp_matches(c{place}::VARCHAR, '[{{]({})')", NAMES.join("|"))).collect()
}
