//! The content of a configuration file: options, mappings and materialized views.
//!
//! A *mapping* is the user's rule that selects, renames or computes a table's columns, and filters
//! its rows.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::options::{Options, is_default};
use crate::error::{Error, Result};
use crate::schema::{Mappings, Pairs};

/// What `CALL maniac_attach(source, config := 'shop.toml')` reads. See docs/guides/mappings.md.
#[derive(Clone, Debug, Default, PartialEq, Serialize, JsonSchema)]
#[schemars(title = "Configuration of a Maniac mirror", deny_unknown_fields)]
pub struct Config {
    /// The sections that have options.
    #[serde(flatten)]
    pub options: Options,
    /// The tables that the mirror shows in another form, by their names in the source.
    #[serde(default, skip_serializing_if = "Mappings::is_empty")]
    pub tables: Mappings,
    /// The materialized views, by name. A view may read only the views before it.
    #[serde(default, skip_serializing_if = "Pairs::is_empty")]
    pub views: Pairs<ViewConfig>,
}

/// A `[views.NAME]` section.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct ViewConfig {
    /// The view's query over the mirror's tables.
    pub query: String,
    /// The interval between full refreshes, such as `1 minute`, or `always`.
    pub refresh: Option<String>,
    /// True if the view is recomputed in the background, and never in the mirror's transaction.
    #[serde(skip_serializing_if = "is_default")]
    pub deferred: bool,
    /// The partition keys of the view's table in a lake.
    #[serde(skip_serializing_if = "is_default")]
    pub partition_by: Vec<String>,
}

impl Config {
    /// Serializes the configuration as TOML.
    pub fn to_text(&self) -> String {
        toml::to_string(self).expect("a configuration consists of tables with plain values")
    }
}

/// Serializes mappings as a configuration that has nothing else, which is how a mirror stores them.
pub fn mappings_to_text(mappings: &Mappings) -> String {
    Config {
        tables: mappings.clone(),
        ..Config::default()
    }
    .to_text()
}

/// Reads the mappings that a mirror has stored. An earlier release stored options beside them,
/// which are ignored.
///
/// # Errors
/// Fails if the text is not TOML, or has an invalid mapping.
pub fn mappings_from_text(text: &str) -> Result<Mappings> {
    #[derive(Deserialize)]
    struct Stored {
        #[serde(default)]
        tables: Mappings,
    }
    match toml::from_str::<Stored>(text) {
        Ok(stored) => Ok(stored.tables),
        Err(error) => Err(Error::input(format!(
            "the mirror's mappings are invalid: {}",
            error.message()
        ))),
    }
}
