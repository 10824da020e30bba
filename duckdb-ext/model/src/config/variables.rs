//! Replaces environment variables in the options of a configuration file: `"${LAKE:-lake}"`.

use std::env;

use toml::Value;

use super::schema::OptionKind;

/// Replaces the variables in a text or in a list of texts. The result has the option's kind.
///
/// # Errors
/// Fails with a message if a variable is not set, or its value is not of that kind.
pub(super) fn expand_value(value: Value, kind: OptionKind) -> Result<Value, String> {
    let text = match value {
        Value::String(text) if text.contains("${") => text,
        Value::Array(items) => {
            let expanded = items
                .into_iter()
                .map(|item| expand_value(item, OptionKind::Text));
            return expanded.collect::<Result<_, _>>().map(Value::Array);
        }
        other => return Ok(other),
    };
    let expanded = expand(&text, &|name| env::var(name).ok())?;
    // A variable can only be written inside a string, so convert the result if the option takes a
    // number or a switch.
    let typed = match kind {
        OptionKind::Integer => expanded.parse().ok().map(Value::Integer),
        OptionKind::Boolean => expanded.parse().ok().map(Value::Boolean),
        _ => return Ok(Value::String(expanded)),
    };
    typed.ok_or_else(|| format!("{text} expands to the invalid value '{expanded}'"))
}

/// Replaces each variable with its value or its default. `${NAME:-text}` has the default `text`,
/// and `variable` looks a name up.
fn expand(text: &str, variable: &dyn Fn(&str) -> Option<String>) -> Result<String, String> {
    let mut expanded = String::new();
    let mut rest = text;
    while let Some((before, after)) = rest.split_once("${") {
        let Some((name, remainder)) = after.split_once('}') else {
            return Err(format!("{text} has a ${{ without a }}"));
        };
        let (name, default) = match name.split_once(":-") {
            Some((name, default)) => (name, Some(default)),
            None => (name, None),
        };
        let value = variable(name).or(default.map(str::to_string));
        let value = value.ok_or_else(|| {
            format!(
                "the environment has no variable {name}: set it, or write ${{{name}:-...}} with a value for that case"
            )
        })?;
        expanded += before;
        expanded += &value;
        rest = remainder;
    }
    Ok(expanded + rest)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn variables_have_values_or_defaults() {
        let expand = |text: &str| expand(text, &|name| (name == "A").then(|| "x}${A}".to_string()));
        assert_eq!(expand("a${A}b${B:-}c${B:-d}").unwrap(), "ax}${A}bcd");
        assert!(expand("${B}").unwrap_err().contains("no variable B"));
        assert!(expand("${A").is_err());
    }
}
