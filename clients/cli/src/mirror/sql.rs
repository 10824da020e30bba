//! Spells values in DuckDB's dialect.

pub(crate) use maniac_model::sql::literal;
use serde_json::Value;

/// Returns an array as a list, and an object as a struct.
fn expression(value: &Value) -> String {
    let field =
        |(name, value): (&String, &Value)| format!("{}: {}", literal(name), expression(value));
    match value {
        Value::String(text) => literal(text).into(),
        Value::Array(items) => format!(
            "[{}]",
            items.iter().map(expression).collect::<Vec<_>>().join(", ")
        ),
        Value::Object(fields) => format!(
            "{{{}}}",
            fields.iter().map(field).collect::<Vec<_>>().join(", ")
        ),
        other => other.to_string(),
    }
}

/// Returns a CALL statement for an [`invocation`].
pub(crate) fn call(function: &str, first: Option<&str>, named: &Value) -> String {
    format!("CALL {}", invocation(function, first, named))
}

/// Returns a function with the fields of `named` as arguments. Their names must be identifiers.
pub(crate) fn invocation(function: &str, first: Option<&str>, named: &Value) -> String {
    let mut arguments: Vec<String> = Vec::new();
    if let Some(text) = first {
        arguments.push(literal(text).into());
    }
    if let Some(fields) = named.as_object() {
        for (name, value) in fields {
            arguments.push(format!("\"{name}\" := {}", expression(value)));
        }
    }
    format!("{function}({})", arguments.join(", "))
}
