//! Rewrites a condition so that it is evaluated at another time.
//!
//! A rule that keeps rows in the hot tier may take effect ahead of its season. Its condition is
//! then evaluated as of the season's start, with constants in place of `now()` and the like.

use maniac_duckdb_host::{Session, parse_queries, print_query};
use maniac_model::error::Result;
use maniac_model::sql::Sql;
use serde_json::Value as Json;

/// The functions and keywords that read the clock, by their result type.
const CLOCKS: [(&str, &[&str]); 3] = [
    (
        "TIMESTAMPTZ",
        &[
            "now",
            "current_timestamp",
            "get_current_timestamp",
            "transaction_timestamp",
        ],
    ),
    ("TIMESTAMP", &["localtimestamp", "current_localtimestamp"]),
    ("DATE", &["today", "current_date"]),
];

/// Replaces each reading of the clock with a Unix time in milliseconds. A condition with a syntax
/// error is returned unchanged, so that its execution reports the error.
pub(crate) fn condition_at(session: &Session, condition: &str, time_ms: i64) -> Result<Sql> {
    // Parse the replacement for each kind of clock along with the condition, to get their trees.
    let times = CLOCKS
        .map(|(data_type, _)| format!("epoch_ms({time_ms})::{data_type}"))
        .join(", ");
    let statements =
        parse_queries(session, &format!("SELECT {times}, ({condition}\n)"))?.unwrap_or_default();
    let mut tree = statements.into_iter().next().unwrap_or_default();
    let Some(Json::Array(list)) = tree.pointer_mut("/node/select_list") else {
        return Ok(Sql::unchecked(condition));
    };
    // Take the replacements out of the select list, which leaves only the condition.
    let times: Vec<Json> = list.drain(..CLOCKS.len()).collect();
    replace_clocks(&mut tree, &times);
    Ok(Sql::unchecked(
        print_query(session, &tree)?.trim_start_matches("SELECT "),
    ))
}

/// Replaces each node that reads a clock with the one of `times` that has the clock's type.
fn replace_clocks(node: &mut Json, times: &[Json]) {
    if let Some(clock) = clock_of(node) {
        node.clone_from(&times[clock]);
        return;
    }
    match node {
        Json::Array(items) => {
            for item in items {
                replace_clocks(item, times);
            }
        }
        Json::Object(fields) => {
            for field in fields.values_mut() {
                replace_clocks(field, times);
            }
        }
        _ => {}
    }
}

/// Returns the index in `CLOCKS`, if the node is a function or a keyword that reads the clock.
fn clock_of(node: &Json) -> Option<usize> {
    let name = match node.get("function_name") {
        Some(function) => function.as_str()?.to_ascii_lowercase(),
        // DuckDB parses a keyword such as `current_date` as a column reference.
        None => {
            let column = node
                .pointer("/column_names/0")?
                .as_str()?
                .to_ascii_lowercase();
            // `now` and `today` without parentheses are ordinary columns.
            if column == "now" || column == "today" {
                return None;
            }
            column
        }
    };
    CLOCKS
        .iter()
        .position(|(_, names)| names.contains(&name.as_str()))
}
