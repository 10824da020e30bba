//! Works around [`Fault::PlaceholdersInValues`].

use maniac_duckdb_host::Fault;
use maniac_model::source::Value;

use crate::netting::NetTable;

/// Returns true if a commit may fail because one of the new values is the minimum or the maximum of
/// a file. Its table then counts as not intact, and a reload gives it other bounds.
pub(crate) fn may_break_commit(changes: &NetTable) -> bool {
    Fault::PlaceholdersInValues.is_present() && changes.rows().flatten().any(has_placeholder)
}

fn has_placeholder(value: &Value) -> bool {
    let Value::Text(text) = value else {
        return false;
    };
    let is_name = |rest: &[u8]| {
        ["AUTHOR}", "COMMIT_", "DATA_PATH}", "METADATA_"]
            .iter()
            .any(|name| rest.starts_with(name.as_bytes()))
    };
    text.contains(&b'{') && text.split(|byte| *byte == b'{').skip(1).any(is_name)
}
