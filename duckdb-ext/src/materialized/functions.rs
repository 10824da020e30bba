//! What DuckDB's functions are to a view that maintains itself: some make one value of many rows, and some give another value
//! at another time.

use std::collections::HashMap;

use serde_json::Value as Json;

use super::tree::{Outcome, Refusal, arguments, columns, items, text};
use crate::error::Result;
use crate::host::Session;

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum FunctionKind {
    Scalar,
    /// A scalar one whose argument in this place is a lambda.
    WithLambda(usize),
    Aggregate,
    /// It gives another value at another time, or in another session.
    Volatile,
    Macro,
}

/// Macros of DuckDB's own that are no more than a short form.
const SHORT_FORMS: [&str; 3] = ["nullif", "split_part", "fdiv"];
/// Functions whose rows come of their arguments, while others read files or the database's state.
const OF_ITS_ARGUMENTS: [&str; 3] = ["json_each", "json_tree", "unnest"];
/// What depends on the session, though DuckDB 1.5 calls it consistent.
const OF_THE_SESSION: [&str; 6] =
    ["getvariable", "current_setting", "version", "current_localtime", "current_localtimestamp", "getenv"];
/// What SQL calls by its name alone, for which DuckDB's list has other names.
const BY_NAME_ALONE: [&str; 4] = ["current_time", "current_timestamp", "localtime", "localtimestamp"];

/// The functions of a database by their names in lower case.
#[derive(Debug, Default)]
pub struct Functions(HashMap<String, FunctionKind>);

impl Functions {
    /// Looks into all databases.
    pub fn read(session: &Session) -> Result<Functions> {
        let rows = session.query(
            "SELECT lower(function_name), CASE WHEN bool_or(function_type = 'aggregate') THEN 'aggregate' \
             WHEN bool_or(function_type = 'scalar' AND stability = 'CONSISTENT') THEN 'scalar' \
             WHEN bool_or(function_type IN ('scalar', 'table')) THEN 'volatile' ELSE 'macro' END, \
             (max(list_position(parameter_types, 'LAMBDA')) - 1)::VARCHAR FROM duckdb_functions() WHERE function_type <> 'pragma' GROUP BY 1",
        )?;
        let known = rows.into_iter().filter_map(|row| match <[Option<String>; 3]>::try_from(row) {
            Ok([Some(name), Some(kind), lambda]) => {
                let kind = match kind.as_str() {
                    "aggregate" => FunctionKind::Aggregate,
                    "macro" if !SHORT_FORMS.contains(&name.as_str()) => FunctionKind::Macro,
                    "volatile" if !OF_ITS_ARGUMENTS.contains(&name.as_str()) => FunctionKind::Volatile,
                    _ if OF_THE_SESSION.contains(&name.as_str()) => FunctionKind::Volatile,
                    _ => lambda.and_then(|at| at.parse().ok()).map_or(FunctionKind::Scalar, FunctionKind::WithLambda),
                };
                Some((name, kind))
            }
            _ => None,
        });
        let by_name = BY_NAME_ALONE.iter().map(|name| (name.to_string(), FunctionKind::Volatile));
        Ok(Functions(known.chain(by_name).collect()))
    }

    /// A call with so many arguments; `None` for what DuckDB does not list.
    pub fn kind(&self, name: &str, arguments: usize) -> Option<FunctionKind> {
        let name = name.to_lowercase();
        // The time since then. In `born.age()` the value is no argument.
        if name == "age" && arguments < 2 {
            return Some(FunctionKind::Volatile);
        }
        self.0.get(&name).copied()
    }

    pub fn place_of_lambda(&self, name: &str) -> Option<usize> {
        match self.kind(name, 0)? {
            FunctionKind::WithLambda(at) => Some(at),
            _ => None,
        }
    }

    pub fn is_aggregate(&self, name: &str) -> bool {
        self.kind(name, 0) == Some(FunctionKind::Aggregate)
    }
}

/// Refuses functions that give another value at another time, wherever the query calls them. SQL calls some by their names
/// alone, which are columns in a table that has such ones.
pub fn check_functions(functions: &Functions, is_column: &dyn Fn(&str) -> bool, tree: &Json) -> Outcome<()> {
    let refuse = |name: &str, node: &Json| match functions.kind(name, arguments(node).len()) {
        Some(FunctionKind::Volatile) => {
            Err(Refusal::last(format!("{name} gives another value at another time, or to another client"), node))
        }
        Some(FunctionKind::Macro) => Err(Refusal::last(format!("{name} is a macro: write out what it does"), node)),
        _ => Ok(()),
    };
    calls(tree).try_for_each(|call| refuse(text(call, "function_name"), call))?;
    let mut outcome = Ok(());
    columns(tree, &mut |node| {
        if let [name] = items(node, "column_names")
            && let Some(name) = name.as_str().filter(|name| !is_column(name))
            && outcome.is_ok()
        {
            outcome = refuse(name, node);
        }
    });
    outcome
}

/// The calls of functions in a tree.
pub fn calls(tree: &Json) -> Box<dyn Iterator<Item = &Json> + '_> {
    let own = (text(tree, "class") == "FUNCTION").then_some(tree);
    match tree {
        Json::Array(items) => Box::new(items.iter().flat_map(calls)),
        Json::Object(fields) => Box::new(own.into_iter().chain(fields.values().flat_map(calls))),
        _ => Box::new(std::iter::empty()),
    }
}
