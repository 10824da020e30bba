//! Rewrites a condition so that it is evaluated at another time.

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
    let times = CLOCKS
        .map(|(data_type, _)| format!("epoch_ms({time_ms})::{data_type}"))
        .join(", ");
    let statements =
        parse_queries(session, &format!("SELECT {times}, ({condition}\n)"))?.unwrap_or_default();
    let mut tree = statements.into_iter().next().unwrap_or_default();
    let Some(Json::Array(list)) = tree.pointer_mut("/node/select_list") else {
        return Ok(Sql::unchecked(condition));
    };
    let times: Vec<Json> = list.drain(..CLOCKS.len()).collect();
    replace_clocks(&mut tree, &times);
    Ok(Sql::unchecked(
        print_query(session, &tree)?.trim_start_matches("SELECT "),
    ))
}

fn replace_clocks(node: &mut Json, times: &[Json]) {
    let name = node.get("function_name").or_else(|| {
        // `now` and `today` without parentheses are ordinary columns.
        let is_column = |name: &str| {
            ["now", "today"]
                .iter()
                .any(|column| column.eq_ignore_ascii_case(name))
        };
        node.pointer("/column_names/0")
            .filter(|name| !name.as_str().is_some_and(is_column))
    });
    let name = name
        .and_then(Json::as_str)
        .unwrap_or_default()
        .to_ascii_lowercase();
    match (
        CLOCKS
            .iter()
            .position(|(_, names)| names.contains(&name.as_str())),
        node,
    ) {
        (Some(clock), node) => node.clone_from(&times[clock]),
        (None, Json::Array(items)) => items
            .iter_mut()
            .for_each(|item| replace_clocks(item, times)),
        (None, Json::Object(fields)) => fields
            .values_mut()
            .for_each(|field| replace_clocks(field, times)),
        _ => {}
    }
}
