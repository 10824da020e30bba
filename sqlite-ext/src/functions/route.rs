//! Implements `maniac_route` and `maniac_route_sql`.
//!
//! The router chooses between SQLite and a mirror for a query. The first function explains its
//! choice, and the second returns a statement that makes the choice at each execution.

use maniac_route::protocol::Cell;
use serde_json::Value;

use super::call::Call;
use crate::connection::router_of;
use crate::errors::{VfsError, VfsResult};
use crate::routed_table as routed;

pub(crate) fn explain(call: &Call<'_>) -> VfsResult<String> {
    let invalid = || {
        VfsError::input(
            "the parameters of maniac_route are a JSON array of numbers, texts and nulls, such as json_array(7, 'ada')",
        )
    };
    let parameters = match call.optional(1)? {
        Some(json) => cells_of(&json).ok_or_else(invalid)?,
        None => Vec::new(),
    };
    let router = router_of(call.db)?;
    let sql: String = call.get(0)?;
    Ok(maniac_router::explain(&router, &sql, &parameters)?)
}

pub(crate) fn rewrite(call: &Call<'_>) -> VfsResult<Option<String>> {
    let db = call.db;
    // The new statement reads from a virtual table whose columns have the query's declared types.
    let table_for = |types| Ok(routed::for_types(db, types)?);
    Ok(maniac_router::rewrite(
        db,
        &call.get::<String>(0)?,
        || Ok(router_of(db)?),
        &table_for,
    ))
}

/// Parses a JSON array of numbers, texts and nulls. Returns `None` for any other text.
fn cells_of(json: &str) -> Option<Vec<Cell>> {
    let cell = |value| match value {
        Value::Null => Some(Cell::Null),
        Value::Number(number) => number
            .as_i64()
            .map(Cell::Integer)
            .or(number.as_f64().map(Cell::Real)),
        Value::String(text) => Some(Cell::Text(text.into())),
        _ => None,
    };
    serde_json::from_str::<Vec<Value>>(json)
        .ok()?
        .into_iter()
        .map(cell)
        .collect()
}
