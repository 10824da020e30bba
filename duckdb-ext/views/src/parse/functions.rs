//! Classifies DuckDB's functions as scalar, aggregate, volatile or macro.
//!
//! An incremental view must give the same result for the same rows, so it may call no volatile
//! function. Macros are refused too, unless they are among the known built-in ones.

use std::collections::HashMap;

use super::error::{PlanError, PlanResult};
use super::syntax::{
    Expression, ExpressionKind, FunctionCall, Ordinality, Statement, TableKind, TableRef,
};
use super::tree::columns;
use super::walk::Tree;
use maniac_duckdb_host::{Executor, Row, Session};
use maniac_model::error::Result;
use maniac_model::sql::{Name, Sql};

#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum FunctionKind {
    Scalar,
    /// A scalar function whose argument at this index is a lambda.
    WithLambda(usize),
    Aggregate,
    /// The result depends on the time or the session.
    Volatile,
    Macro,
}

/// Built-in macros that compute one value from their arguments alone.
const SCALAR_MACROS: &str = "array_append array_pop_back array_pop_front array_prepend array_push_back array_push_front \
    array_reverse array_to_string array_to_string_comma_default date_add days_in_month fdiv fmod json list_append \
    list_avg list_bool_and list_bool_or list_count list_first list_last list_max list_median list_min list_prepend \
    list_reverse list_string_agg list_sum map_contains_entry map_contains_value md5_number_lower md5_number_upper \
    nullif round_even roundbankers split_part";
/// Built-in macros that aggregate their arguments.
const AGGREGATE_MACROS: &str =
    "geomean geometric_mean json_group_array json_group_object wavg weighted_avg";
/// Functions that depend on the start of the transaction. `age` does so with one argument.
const CLOCK_FUNCTIONS: &str = "age ago current_date current_localtime current_localtimestamp current_time \
    current_timestamp get_current_time get_current_timestamp localtime localtimestamp now today transaction_timestamp";
/// Table functions that depend only on their arguments.
const PURE_TABLE_FUNCTIONS: [&str; 3] = ["json_each", "json_tree", "unnest"];
/// Functions that depend on the session, although DuckDB 1.5 lists them as consistent.
const SESSION_FUNCTIONS: [&str; 6] = [
    "getvariable",
    "current_setting",
    "version",
    "current_localtime",
    "current_localtimestamp",
    "getenv",
];
/// Functions that are called without parentheses. All of them depend on the time or the session.
const KEYWORD_FUNCTIONS: [&str; 11] = [
    "current_catalog",
    "current_date",
    "current_role",
    "current_schema",
    "current_time",
    "current_timestamp",
    "current_user",
    "localtime",
    "localtimestamp",
    "session_user",
    "user",
];

/// The functions of a database by their names in lower case.
#[derive(Debug, Default)]
pub struct Functions(HashMap<String, FunctionKind>);

impl Functions {
    /// Reads the function list. This scans the catalogs of all attached databases.
    ///
    /// # Errors
    /// Fails if the query fails.
    pub fn read(session: &Session) -> Result<Functions> {
        Functions::query(session)
    }

    pub(crate) fn query(executor: &dyn Executor) -> Result<Functions> {
        let rows = executor.query(&Sql::new(
            "SELECT lower(function_name), CASE WHEN bool_or(function_type = 'aggregate') THEN 'aggregate' \
             WHEN bool_or(function_type = 'scalar' AND stability = 'CONSISTENT') THEN 'scalar' \
             WHEN bool_or(function_type IN ('scalar', 'table')) THEN 'volatile' ELSE 'macro' END, \
             (max(list_position(parameter_types, 'LAMBDA')) - 1)::VARCHAR FROM duckdb_functions() WHERE function_type <> 'pragma' GROUP BY 1"))?;
        let mut kinds = HashMap::new();
        for row in rows {
            let mut row = Row::from(row);
            let Some(name) = row.optional::<String>()? else {
                continue;
            };
            let category: String = row.get()?;
            // A negative index means that the function takes no lambda, as NULL does.
            let lambda_index = row
                .optional::<i64>()?
                .and_then(|index| usize::try_from(index).ok());
            let kind = classify(&name, &category, lambda_index);
            kinds.insert(name, kind);
        }
        for name in KEYWORD_FUNCTIONS {
            kinds.insert(name.to_string(), FunctionKind::Volatile);
        }
        Ok(Functions(kinds))
    }

    /// Classifies a call with this number of arguments. Returns `None` for an unknown function.
    pub(crate) fn kind(&self, name: &str, arguments: usize) -> Option<FunctionKind> {
        let name = name.to_lowercase();
        // With one value, `age` uses the current date. `born.age()` has no argument in the tree, so
        // count that as volatile too.
        if name == "age" && arguments < 2 {
            return Some(FunctionKind::Volatile);
        }
        self.0.get(&name).copied()
    }

    /// Returns the argument of a call that is a lambda. JSON's `->` is also parsed as one, so an
    /// argument counts only if the function takes a lambda in that position.
    pub(crate) fn lambda_argument<'t>(&self, call: &'t Expression) -> Option<&'t Expression> {
        let call = call.as_call()?;
        // The number of arguments matters only for `age`.
        let FunctionKind::WithLambda(index) = self.kind(&call.function_name, 0)? else {
            return None;
        };
        let argument = *call.arguments().get(index)?;
        matches!(argument.kind, ExpressionKind::Lambda(_)).then_some(argument)
    }

    pub(crate) fn is_aggregate(&self, name: &str) -> bool {
        self.kind(name, 0) == Some(FunctionKind::Aggregate)
    }
}

/// Corrects the category that [`Functions::query`] has derived from DuckDB's catalog.
fn classify(name: &str, category: &str, lambda_index: Option<usize>) -> FunctionKind {
    match category {
        "aggregate" => FunctionKind::Aggregate,
        "macro" if is_among(name, AGGREGATE_MACROS) => FunctionKind::Aggregate,
        "macro" if !is_among(name, SCALAR_MACROS) => FunctionKind::Macro,
        "volatile" if !PURE_TABLE_FUNCTIONS.contains(&name) => FunctionKind::Volatile,
        _ if SESSION_FUNCTIONS.contains(&name) => FunctionKind::Volatile,
        _ => lambda_index.map_or(FunctionKind::Scalar, FunctionKind::WithLambda),
    }
}

/// Says whether a query may read the current time.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum ClockUse {
    Allowed,
    Refused,
}

/// Rejects calls of volatile functions and macros. A bare name such as `current_date` counts as a
/// call unless a table has a column of that name.
pub(crate) fn check_functions(
    functions: &Functions,
    is_column: &dyn Fn(&str) -> bool,
    clock: ClockUse,
    statement: &Statement,
) -> PlanResult<()> {
    let check =
        |name: &str, arguments: usize, node: &Expression| match functions.kind(name, arguments) {
            _ if clock == ClockUse::Allowed && is_clock(node) => Ok(()),
            Some(FunctionKind::Volatile) => Err(PlanError::not_incremental(
                format!("{name} is not deterministic"),
                node.location,
            )),
            Some(FunctionKind::Macro) => Err(PlanError::not_incremental(
                format!("{name} is a macro: replace it with its definition"),
                node.location,
            )),
            _ => Ok(()),
        };
    for node in statement.expressions() {
        if let Some(call) = node.as_call() {
            check(&call.function_name, call.arguments().len(), node)?;
        }
    }

    let is_function =
        |name: &str| KEYWORD_FUNCTIONS.contains(&name.to_lowercase().as_str()) && !is_column(name);
    for node in columns(statement) {
        if let [name] = node.column_names()
            && is_function(name)
        {
            check(name, 0, node)?;
        }
    }
    Ok(())
}

fn is_among(name: &str, names: &str) -> bool {
    names
        .split(' ')
        .any(|listed| listed.eq_ignore_ascii_case(name))
}

/// Returns true for a call that reads the current time, and for a bare name that may be one.
pub(crate) fn is_clock(node: &Expression) -> bool {
    if let [name] = node.column_names() {
        return KEYWORD_FUNCTIONS.contains(&name.to_lowercase().as_str())
            && is_among(name, CLOCK_FUNCTIONS);
    }
    node.as_call().is_some_and(|call| {
        is_among(&call.function_name, CLOCK_FUNCTIONS) && call.arguments().len() < 2
    })
}

/// Returns the call and the columns of a table function in FROM, if it can be joined to each row
/// before it. Versions of DuckDB name a single column differently, so that needs an alias.
pub(crate) fn lateral_function(item: &TableRef) -> Option<(&FunctionCall, Vec<Name>)> {
    const JSON_COLUMNS: [&str; 8] = [
        "key", "value", "type", "atom", "id", "parent", "fullkey", "path",
    ];
    let TableKind::Function(function) = &item.kind else {
        return None;
    };
    if function.with_ordinality == Ordinality::WithOrdinality || item.sample.is_some() {
        return None;
    }

    let call = function.function.as_call()?;
    let aliases = item.column_aliases();
    // Aliases rename the first columns, and the others keep their names.
    let unaliased: &[&str] = match call.function_name.as_str() {
        "json_each" | "json_tree" => JSON_COLUMNS.get(aliases.len()..)?,
        "unnest" if call.arguments().len() == 1 && aliases.len() == 1 => &[],
        "range" | "generate_series" if aliases.len() == 1 => &[],
        _ => return None,
    };
    let names = aliases
        .iter()
        .map(String::as_str)
        .chain(unaliased.iter().copied());
    Some((call, names.map(Name::from).collect()))
}
