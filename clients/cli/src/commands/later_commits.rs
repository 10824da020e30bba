//! Names the commits that may depend on what a revert takes back.
//!
//! A revert sees what later commits have written, but not what they have read. Only a person can
//! judge that, so the preview lists those that wrote the same tables.

use serde::Deserialize;
use serde_json::json;

use crate::context::{Context, Session};
use crate::failure::Result;
use crate::output::escaped;

const MAX_LISTED: usize = 10;

/// Selects the commits after `?2` that wrote a table which one from after `?1` up to `?2` wrote.
const LATER_COMMITS: &str = "\
    WITH reverted(name) AS MATERIALIZED (
        SELECT key FROM maniac_log(NULL, NULL, NULL, NULL, ?1, ?2), json_each(operations))
    SELECT version, group_concat(key, ', ') AS tables
    FROM maniac_log(NULL, NULL, NULL, NULL, ?2), json_each(operations)
    WHERE key IN reverted GROUP BY version ORDER BY version";

#[derive(Deserialize)]
struct LaterCommit {
    version: i64,
    tables: String,
}

/// Prints those commits on standard error. `versions` is a version or a range.
pub(super) fn print(context: &Context, session: &Session, versions: &str) -> Result {
    let (after, until) = match (versions.split_once(".."), versions.parse::<i64>()) {
        // A range without an end reaches the head.
        (Some((_, "")), _) | (None, Err(_)) => return Ok(()),
        (Some((after, until)), _) => (after.to_owned(), until),
        (None, Ok(version)) => ((version - 1).to_string(), versions),
    };
    let commits: Vec<LaterCommit> = session.rows(LATER_COMMITS, (after, until))?;
    if commits.is_empty() {
        return Ok(());
    }

    if context.output.json {
        let versions = Vec::from_iter(commits.iter().map(|commit| commit.version));
        eprintln!("{}", json!({"later_versions": versions}));
        return Ok(());
    }
    eprintln!("Later commits wrote the same tables, and may rely on what is undone:");
    for LaterCommit { version, tables } in commits.iter().take(MAX_LISTED) {
        eprintln!("  {version}  {}", escaped(tables));
    }
    if commits.len() > MAX_LISTED {
        eprintln!("  and {} more", commits.len() - MAX_LISTED);
    }
    Ok(())
}
