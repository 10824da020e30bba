//! Configuration values that may refer to environment variables, such as `"${LAKE:-lake}"`.
//!
//! A mirror stores them unexpanded, so that each machine can supply its own values.

use std::env;
use std::str::FromStr;

use serde::de::Error as _;
use serde::{Deserialize, Deserializer, Serialize};

/// A value as the user wrote it.
#[derive(Clone, Debug, PartialEq, Serialize)]
#[serde(untagged)]
pub enum ConfigValue<T> {
    /// A literal value.
    Plain(T),
    /// Text that contains `${...}`.
    Variables(String),
}

impl<'de, T: Deserialize<'de>> Deserialize<'de> for ConfigValue<T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<ConfigValue<T>, D::Error> {
        match toml::Value::deserialize(deserializer)? {
            toml::Value::String(text) if text.contains("${") => Ok(ConfigValue::Variables(text)),
            value => T::deserialize(value)
                .map(ConfigValue::Plain)
                .map_err(|error| D::Error::custom(error.message())),
        }
    }
}

impl<T: Clone + FromStr> ConfigValue<T> {
    /// Returns the value with variables expanded.
    ///
    /// # Errors
    /// Fails with a message if a variable is not set, or the result does not parse as a `T`.
    pub fn resolve(&self) -> Result<T, String> {
        let text = match self {
            ConfigValue::Plain(value) => return Ok(value.clone()),
            ConfigValue::Variables(text) => text,
        };
        let value = expand(text, &|name| env::var(name).ok())?;
        value
            .parse()
            .map_err(|_| format!("{text} expands to the invalid value '{value}'"))
    }
}

/// Replaces each variable with its value or its default.
fn expand(text: &str, variable: &dyn Fn(&str) -> Option<String>) -> Result<String, String> {
    let mut expanded = String::new();
    let mut rest = text;
    while let Some((before, after)) = rest.split_once("${") {
        let Some((name, remainder)) = after.split_once('}') else {
            return Err(format!("{text} has a ${{ without a }}"));
        };
        let (name, default) = name
            .split_once(":-")
            .map_or((name, None), |(name, default)| (name, Some(default)));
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
