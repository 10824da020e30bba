//! `maniac_functions`: a row per function of the loaded extension.

use super::{Field, Relation, Rows, Type};

/// The declaration of `maniac_functions`.
pub const FUNCTIONS: Relation = Relation {
    name: "maniac_functions",
    description: "Lists the functions of this extension.",
    columns: &[
        ("name", Type::Text),
        ("kind", Type::Text),
        ("parameters", Type::Text),
        ("result_columns", Type::Text),
        ("description", Type::Text),
    ],
};

/// A host's declaration of one function.
#[derive(Default)]
pub struct FunctionInfo {
    /// The SQL name.
    pub name: &'static str,
    /// A summary for users.
    pub description: &'static str,
    /// True for a table function, false for a scalar function.
    pub is_table: bool,
    /// Each parameter as `name`, `[name]` if it is optional, or `name := type` if it is named.
    pub parameters: Vec<String>,
    /// The result columns. Empty for a scalar function, or if they depend on the arguments.
    pub columns: Vec<&'static str>,
}

/// Returns the rows of `maniac_functions`, sorted by name. Internal functions, whose names begin
/// with an underscore, are omitted.
pub fn functions(mut functions: Vec<FunctionInfo>) -> Rows {
    functions.retain(|function| !function.name.starts_with('_'));
    functions.sort_by_key(|function| (function.name, function.is_table));
    let null_if_empty = |text: String| Field::from((!text.is_empty()).then_some(text));
    Box::new(functions.into_iter().map(move |function| {
        Ok(vec![
            Field::text(function.name),
            Field::text(if function.is_table { "table" } else { "scalar" }),
            null_if_empty(function.parameters.join(", ")),
            null_if_empty(function.columns.join(", ")),
            Field::text(function.description),
        ])
    }))
}
