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

/// Returns a call with the fields of `named`. Their names must be identifiers.
pub(crate) fn call(function: &str, first: Option<&str>, named: &Value) -> String {
    let named = named.as_object().into_iter().flatten();
    let named = named.map(|(name, value)| format!("\"{name}\" := {}", expression(value)));
    format!(
        "CALL {function}({})",
        first
            .map(|text| literal(text).into())
            .into_iter()
            .chain(named)
            .collect::<Vec<_>>()
            .join(", ")
    )
}
