//! The content of a configuration file: options, mappings and materialized views.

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
    /// Each section `[tables.NAME]` has the mapping of the source's table of that name. A table
    /// without a section is shown as it is.
    #[serde(default, skip_serializing_if = "Mappings::is_empty")]
    pub tables: Mappings,
    /// Each section `[views.NAME]` defines a materialized view, which may read only the views
    /// before it. Existing views that have no section stay.
    #[serde(default, skip_serializing_if = "Pairs::is_empty")]
    pub views: Pairs<ViewConfig>,
}

/// A `[views.NAME]` section.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct ViewConfig {
    /// The view's query over the mirror's tables.
    pub query: String,
    /// The interval at which a query that is not incremental is recomputed in the background, such
    /// as `1 minute`. It must be at least one second. With `always`, the view keeps no rows, and
    /// every read runs its query. By default, a query that needs an interval is refused.
    pub refresh: Option<String>,
    /// Whether the view is recomputed in the background, every second or at its `refresh` interval,
    /// and never in the mirror's transaction. Views that read it must be deferred too. The default
    /// is `false`.
    #[serde(skip_serializing_if = "is_default")]
    pub deferred: bool,
    /// The partition keys of the view's table in a lake, in the same form as for a mapping.
    #[serde(skip_serializing_if = "is_default")]
    pub partition_by: Vec<String>,
}

impl Config {
    /// Returns the view with this name, ignoring ASCII case.
    pub fn view(&self, name: &str) -> Option<&ViewConfig> {
        let mut views = self.views.0.iter();
        let (_, view) = views.find(|(other, _)| other.eq_ignore_ascii_case(name))?;
        Some(view)
    }

    /// Returns true if there is a mapping for a table, or a view, with this name.
    pub fn declares(&self, name: &str) -> bool {
        self.tables.get(name).is_some() || self.view(name).is_some()
    }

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
