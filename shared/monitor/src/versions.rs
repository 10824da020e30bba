//! Reads a branch's recent versions and their changes, within limits that suit a page.

use maniac_base::Kind;
use serde_json::{Value, json};

use crate::observation::{Failure, Query, StoreReader};

const MAX_VERSIONS: usize = 15;
/// The search for a branch's versions ends this many versions before its head.
const MAX_SPAN: i64 = 100_000;
const MAX_CHANGES: u32 = 50;
const MAX_VALUE_BYTES: usize = 1_000;

/// Returns the last rows of `maniac_log`, newest first.
pub fn recent(store: &dyn StoreReader, branch: &str) -> Result<Value, Failure> {
    let branches = store.rows(&Query::Branches)?;
    let head = branches.iter().find(|row| row["name"] == branch).and_then(|row| row["head_version"].as_i64());
    let head = head.ok_or_else(|| Failure::new(Kind::NotFound, format!("the store has no branch {branch}")))?;
    // Other branches have versions in between, so ever longer ranges are read backwards.
    let (mut versions, mut up_to, mut span) = (Vec::new(), head, MAX_VERSIONS as i64);
    while versions.len() < MAX_VERSIONS && up_to > (head - MAX_SPAN).max(0) {
        let after = (up_to - span).max(0);
        versions.extend(store.rows(&Query::Log { branch, after, up_to })?.into_iter().rev());
        (up_to, span) = (after, span * 2);
    }
    versions.truncate(MAX_VERSIONS);
    Ok(versions.into())
}

/// Returns the first rows of `maniac_changes` for a version, and whether it has more.
pub fn changes(store: &dyn StoreReader, branch: &str, version: i64) -> Result<Value, Failure> {
    let mut rows = store.rows(&Query::Changes { branch, version, limit: MAX_CHANGES + 1 })?;
    let has_more = rows.len() > MAX_CHANGES as usize;
    rows.truncate(MAX_CHANGES as usize);
    for value in rows.iter_mut().filter_map(Value::as_object_mut).flat_map(|row| row.values_mut()) {
        if let Value::String(text) = value
            && text.len() > MAX_VALUE_BYTES
        {
            text.replace_range(text.floor_char_boundary(MAX_VALUE_BYTES).., "…");
        }
    }
    Ok(json!({"rows": rows, "has_more": has_more}))
}
