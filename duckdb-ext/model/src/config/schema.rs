//! Derives the names and the kinds of options from the types that declare them.
//!
//! The derivation goes through the JSON schema of those types, in which each section is a property,
//! and each option a property of its section.

use std::sync::LazyLock;

use schemars::JsonSchema;
use schemars::generate::SchemaSettings;
use serde_json::Value as Json;

use super::interval;
use super::options::Options;

/// The kind of value that an option takes.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum OptionKind {
    /// A text, or one of several choices.
    Text,
    /// A whole number.
    Integer,
    /// True or false.
    Boolean,
    /// An [`Interval`](super::Interval).
    Duration,
    /// A list of texts.
    List,
    /// A struct in SQL, and a table in TOML.
    Struct,
}

/// The declaration of one option.
#[derive(Clone, Debug)]
pub struct OptionInfo {
    /// The section of a configuration file that has it.
    pub section: String,
    /// The key in that section, and the parameter in SQL.
    pub name: String,
    /// The kind of its value.
    pub kind: OptionKind,
}

/// Every field of every section of [`Options`].
pub(super) static OPTIONS: LazyLock<Vec<OptionInfo>> = LazyLock::new(|| {
    let schema = json_schema::<Options>();
    properties(&schema)
        .flat_map(|(section, fields)| describe(section, fields))
        .collect()
});

/// Returns the JSON schema of a type, without references.
pub(super) fn json_schema<T: JsonSchema>() -> Json {
    let settings =
        SchemaSettings::draft2020_12().with(|settings| settings.inline_subschemas = true);
    settings
        .into_generator()
        .into_root_schema_for::<T>()
        .to_value()
}

/// Lists the options in the JSON schema of one section, ordered by name.
pub(super) fn describe(section: &str, schema: &Json) -> Vec<OptionInfo> {
    let mut options = Vec::new();
    for (name, field) in properties(schema) {
        options.push(OptionInfo {
            section: section.into(),
            name: name.clone(),
            kind: kind_of(field),
        });
    }
    options.sort_by(|one, other| one.name.cmp(&other.name));
    options
}

fn properties(schema: &Json) -> impl Iterator<Item = (&String, &Json)> {
    schema["properties"].as_object().into_iter().flatten()
}

fn kind_of(field: &Json) -> OptionKind {
    if field["format"] == interval::FORMAT {
        return OptionKind::Duration;
    }
    // The type of an optional field is a list, such as `["integer", "null"]`. A choice has none.
    match field["type"][0].as_str() {
        Some("integer") => OptionKind::Integer,
        Some("boolean") => OptionKind::Boolean,
        Some("array") => OptionKind::List,
        Some("object") => OptionKind::Struct,
        _ => OptionKind::Text,
    }
}
