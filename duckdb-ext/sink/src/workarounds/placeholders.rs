//! Finds the texts that meet [`Fault::PlaceholdersInValues`].
//!
//! If such a text is the minimum or the maximum of a file, the commit fails, or the file gets wrong
//! statistics, by which queries then skip it. A mirror therefore stops the table.

use maniac_duckdb_host::Fault;
use maniac_model::source::BorrowedValue as Value;

use crate::Target;

/// Statistics have only this many bytes of a text.
const STATISTICS_BYTES: usize = 256;

const PLACEHOLDERS: [&str; 13] = [
    "{AUTHOR}",
    "{COMMIT_EXTRA_INFO}",
    "{COMMIT_MESSAGE}",
    "{DATA_PATH}",
    "{METADATA_CATALOG}",
    "{METADATA_CATALOG_NAME_IDENTIFIER}",
    "{METADATA_CATALOG_NAME_LITERAL}",
    "{METADATA_PATH}",
    "{METADATA_SCHEMA_",
    "{NEXT_CATALOG_ID}",
    "{NEXT_FILE_ID}",
    "{SCHEMA_VERSION}",
    "{SNAPSHOT_ID}",
];

/// Returns true if the target's host would replace placeholders.
pub fn are_replaced_in(target: &Target) -> bool {
    target.is_lake() && Fault::PlaceholdersInValues.is_present()
}

/// Returns true if a value is a text whose statistics would have a placeholder.
pub fn has_placeholder(value: &Value<'_>) -> bool {
    let Value::Text(text) = value else {
        return false;
    };
    let start = &text[..text.len().min(STATISTICS_BYTES)];
    let begins_placeholder = |at: usize| {
        let mut placeholders = PLACEHOLDERS.iter();
        placeholders.any(|placeholder| start[at..].starts_with(placeholder.as_bytes()))
    };
    start.contains(&b'{') && (0..start.len()).any(begins_placeholder)
}
