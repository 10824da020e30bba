//! Reads a branch's recent versions and their changes, within limits that suit a page.

use maniac_base::Kind;
use maniac_status::{BranchRow, StoreRow};
use serde_json::{Value, json};

use crate::observation::{Failure, Query, StoreReader, read};

const MAX_VERSIONS: usize = 15;
/// The search for a branch's versions ends this many versions before its head.
const MAX_SPAN: i64 = 100_000;
/// The longest range of one request for the timeline.
const MAX_TIMELINE_SPAN: i64 = 2_000;
const MAX_CHANGES: u32 = 50;
const MAX_VALUE_BYTES: usize = 1_000;

/// Returns the version after which the history can be read without a download from the bucket.
fn local_start(store: &dyn StoreReader) -> Result<i64, Failure> {
    // Without a bucket, all retained history is local.
    if store.rows(&Query::Remote)?.is_empty() {
        return Ok(0);
    }
    let oldest = read::<StoreRow>(store, &Query::Store)?
        .first()
        .map(|row| row.oldest_version);
    // Reading a range of the log also checks the entry before it, so start one version later.
    Ok(match oldest {
        Some(oldest) if oldest > 0 => oldest + 1,
        _ => 0,
    })
}

/// Returns the last rows of `maniac_log`, newest first.
pub(crate) fn recent(store: &dyn StoreReader, branch: &str) -> Result<Value, Failure> {
    let branches = read::<BranchRow>(store, &Query::Branches)?;
    let head = branches
        .iter()
        .find(|row| row.name == branch)
        .map(|row| row.head_version);
    let head = head
        .ok_or_else(|| Failure::new(Kind::NotFound, format!("the store has no branch {branch}")))?;

    // Other branches have versions in between, so ever longer ranges are read backwards.
    let mut versions = Vec::new();
    let mut up_to = head;
    let mut span = MAX_VERSIONS as i64;
    let start = (head - MAX_SPAN).max(local_start(store)?);
    while versions.len() < MAX_VERSIONS && up_to > start {
        let after = (up_to - span).max(start);
        let rows = store.rows(&Query::Log {
            branch,
            after,
            up_to,
        })?;
        versions.extend(rows.into_iter().rev());
        up_to = after;
        span *= 2;
    }
    versions.truncate(MAX_VERSIONS);
    Ok(versions.into())
}

/// Returns the rows of `maniac_log` after `after`, up to and including `up_to`.
pub(crate) fn range(
    store: &dyn StoreReader,
    branch: &str,
    after: i64,
    up_to: i64,
) -> Result<Vec<Value>, Failure> {
    if up_to - after > MAX_TIMELINE_SPAN {
        return Err(Failure::new(
            Kind::Input,
            format!("ask for at most {MAX_TIMELINE_SPAN} versions"),
        ));
    }
    store.rows(&Query::Log {
        branch,
        after: after.max(local_start(store)?),
        up_to,
    })
}

/// Returns the first rows of `maniac_changes` for a version, and whether it has more.
pub(crate) fn changes(
    store: &dyn StoreReader,
    branch: &str,
    version: i64,
) -> Result<Value, Failure> {
    let rows = store.rows(&Query::Changes {
        branch,
        version,
        limit: MAX_CHANGES + 1,
    })?;
    Ok(excerpt(rows))
}

/// Returns the first rows of `maniac_row_history`, and whether it has more.
pub(crate) fn row_history(
    store: &dyn StoreReader,
    branch: &str,
    table: &str,
    key: &str,
) -> Result<Value, Failure> {
    let after = local_start(store)?;
    let rows = store.rows(&Query::RowHistory {
        branch,
        table,
        key,
        after,
        limit: MAX_CHANGES + 1,
    })?;
    Ok(excerpt(rows))
}

/// Limits the rows and the length of their values. The callers ask for one row more than the limit,
/// which shows whether there are more.
fn excerpt(mut rows: Vec<Value>) -> Value {
    let has_more = rows.len() > MAX_CHANGES as usize;
    rows.truncate(MAX_CHANGES as usize);
    for value in rows
        .iter_mut()
        .filter_map(Value::as_object_mut)
        .flat_map(|row| row.values_mut())
    {
        if let Value::String(text) = value
            && text.len() > MAX_VALUE_BYTES
        {
            text.replace_range(text.floor_char_boundary(MAX_VALUE_BYTES).., "…");
        }
    }
    json!({"rows": rows, "has_more": has_more})
}
