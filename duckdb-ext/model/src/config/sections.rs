//! The sections of a configuration. Keys are named like the options of the SQL functions.

use std::str::FromStr;
use std::time::Duration;

use maniac_base::duration;
use serde::{Deserialize, Serialize};

use super::value::ConfigValue;
use crate::field::Field;
use crate::schema::{Mappings, OnMismatch, Pairs};
use crate::source::Value;

/// A mirror's configuration. `docs/config.schema.json` describes every key.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Config {
    /// The source and target of the mirror.
    #[serde(skip_serializing_if = "is_default")]
    pub mirror: MirrorSection,
    /// Batching options.
    #[serde(skip_serializing_if = "is_default")]
    pub ingestion: Ingestion,
    /// Lake maintenance options.
    #[serde(skip_serializing_if = "is_default")]
    pub maintenance: Maintenance,
    /// Tiering options.
    #[serde(skip_serializing_if = "is_default")]
    pub tiers: Tiers,
    /// DuckDB's resource limits.
    #[serde(skip_serializing_if = "is_default")]
    pub duckdb: Limits,
    /// The mappings, by source table.
    #[serde(skip_serializing_if = "Mappings::is_empty")]
    pub tables: Mappings,
    /// The materialized views. A mirror stores them separately from the rest.
    #[serde(skip_serializing_if = "Pairs::is_empty")]
    pub views: Pairs<ViewConfig>,
}

/// A `[views.NAME]` section.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct ViewConfig {
    /// The view's SQL.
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

/// The `[mirror]` section.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct MirrorSection {
    /// The branch to mirror.
    pub branch: Option<ConfigValue<String>>,
    /// The mirror of another branch whose tables this one starts from.
    pub base_mirror: Option<ConfigValue<String>>,
    /// The path of the store's encryption key.
    pub keyfile: Option<ConfigValue<String>>,
    /// The target schema, which is also the mirror's name.
    pub schema: Option<ConfigValue<String>>,
    /// The DuckDB database for native tables.
    pub database: Option<ConfigValue<String>>,
    /// The attached DuckLake.
    pub lake: Option<ConfigValue<String>>,
    /// Names or patterns of the tables to mirror. Empty means all.
    #[serde(skip_serializing_if = "is_default")]
    pub tables: Vec<ConfigValue<String>>,
    /// Names or patterns of the tables to omit.
    #[serde(skip_serializing_if = "is_default")]
    pub exclude_tables: Vec<ConfigValue<String>>,
    /// The policy for values that do not fit their column's type.
    pub on_mismatch: Option<ConfigValue<OnMismatch>>,
}

/// The `[ingestion]` section.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Ingestion {
    /// Whether transactions accumulate between batches.
    pub mode: Option<ConfigValue<Mode>>,
    /// The maximum number of transactions per batch.
    pub batch_size: Option<ConfigValue<u32>>,
    /// The time between batches.
    pub batch_interval: Option<ConfigValue<String>>,
}

/// The ingestion mode.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Mode {
    /// Transactions accumulate for the batch interval.
    MicroBatch,
    /// Transactions are applied as soon as possible.
    Streaming,
}

impl FromStr for Mode {
    type Err = ();

    fn from_str(text: &str) -> Result<Mode, ()> {
        [Mode::MicroBatch, Mode::Streaming]
            .into_iter()
            .find(|mode| mode.name() == text)
            .ok_or(())
    }
}

impl Mode {
    fn name(self) -> &'static str {
        match self {
            Mode::MicroBatch => "micro_batch",
            Mode::Streaming => "streaming",
        }
    }
}

/// The `[maintenance]` section.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Maintenance {
    /// The time between maintenance runs. Zero disables them.
    pub maintenance_interval: Option<ConfigValue<String>>,
    /// How long lake snapshots are kept.
    pub snapshot_retention: Option<ConfigValue<String>>,
    /// The age up to which all snapshots are kept.
    pub thin_after: Option<ConfigValue<String>>,
    /// Ignored. The configurations that earlier releases have stored or printed contain it.
    #[serde(skip_serializing)]
    direct_writes: serde::de::IgnoredAny,
    /// Whether the mirror publishes its tables to Iceberg.
    pub iceberg: Option<ConfigValue<bool>>,
}

/// The `[tiers]` section. Durations are text, such as `24 hours`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Tiers {
    /// How long rows stay in native tables.
    pub hot_for: Option<ConfigValue<String>>,
    /// The age at which files move to `cold_path`.
    pub cold_after: Option<ConfigValue<String>>,
    /// The URL or absolute path of cold storage.
    pub cold_path: Option<ConfigValue<String>>,
    /// The number of changed rows that triggers a flush to the lake.
    pub flush_rows: Option<ConfigValue<u32>>,
    /// The time after which changed rows are flushed.
    pub flush_interval: Option<ConfigValue<String>>,
    /// The percentage of changed rows that triggers compaction.
    pub dirty_percent: Option<ConfigValue<u32>>,
    /// The half-life of access counts. Without it, accesses are not counted.
    pub temperature_half_life: Option<ConfigValue<String>>,
    /// The maximum number of rows that are kept hot for their temperature.
    pub temperature_rows: Option<ConfigValue<u32>>,
    /// The weights of frequency, recency and size.
    #[serde(skip_serializing_if = "is_default")]
    pub temperature_weights: Pairs<u32>,
    /// The column that gives a row's age, by table.
    #[serde(skip_serializing_if = "is_default")]
    pub age_column: Pairs,
    /// The condition for rows that stay hot, optionally with a season, by table.
    #[serde(skip_serializing_if = "is_default")]
    pub keep_hot: Pairs,
}

/// The `[duckdb]` section.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Limits {
    /// An upper bound for DuckDB's `memory_limit`.
    pub memory_limit: Option<ConfigValue<String>>,
    /// An upper bound for DuckDB's `threads`.
    pub threads: Option<ConfigValue<u32>>,
    /// DuckDB's `temp_directory`.
    pub temp_directory: Option<ConfigValue<String>>,
}

fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

/// Parameters of `maniac_attach` with their values.
pub type Parameters = Vec<(&'static str, Field)>;

/// A result whose error is a dotted key and a message.
pub type KeyResult<T> = std::result::Result<T, (String, String)>;

impl Config {
    /// Serializes the configuration as TOML.
    pub fn to_text(&self) -> String {
        toml::to_string(self).unwrap_or_default()
    }

    /// Returns the configuration as options of `maniac_attach`.
    ///
    /// # Errors
    /// Fails if an environment variable is missing or a value is invalid.
    pub fn parameters(&self) -> KeyResult<Parameters> {
        let mirror = &self.mirror;
        let mut found = self.ingestion.parameters()?;
        let texts = [
            ("branch", &mirror.branch),
            ("base_mirror", &mirror.base_mirror),
            ("keyfile", &mirror.keyfile),
            ("schema", &mirror.schema),
            ("database", &mirror.database),
            ("lake", &mirror.lake),
        ];
        for (name, value) in texts {
            found.extend(resolved("mirror", name, value)?.map(|value| (name, Field::Text(value))));
        }
        for (name, texts) in [
            ("tables", &mirror.tables),
            ("exclude_tables", &mirror.exclude_tables),
        ] {
            let texts = resolved_all(name, texts)?;
            found.extend((!texts.is_empty()).then_some((name, Field::Texts(texts))));
        }
        let on_mismatch = resolved("mirror", "on_mismatch", &mirror.on_mismatch)?;
        found.extend(on_mismatch.map(|policy| ("on_mismatch", Field::text(policy.to_string()))));
        let Maintenance {
            maintenance_interval,
            snapshot_retention,
            thin_after,
            ..
        } = &self.maintenance;
        for (name, value) in [
            ("maintenance_interval", maintenance_interval),
            ("snapshot_retention", snapshot_retention),
            ("thin_after", thin_after),
        ] {
            found.extend(duration_parameter("maintenance", name, value)?);
        }
        let iceberg = resolved("maintenance", "iceberg", &self.maintenance.iceberg)?;
        found.extend(iceberg.map(|wanted| ("iceberg", Field::Boolean(wanted))));
        found.extend(self.tiers.parameters()?);
        Ok(found)
    }
}

impl Tiers {
    /// Returns the section as options of `maniac_attach`.
    ///
    /// # Errors
    /// Fails like [`Config::parameters`].
    pub fn parameters(&self) -> KeyResult<Parameters> {
        let mut found = Vec::new();
        let texts = [
            ("hot_for", &self.hot_for),
            ("cold_after", &self.cold_after),
            ("cold_path", &self.cold_path),
            ("flush_interval", &self.flush_interval),
            ("temperature_half_life", &self.temperature_half_life),
        ];
        for (name, value) in texts {
            found.extend(resolved("tiers", name, value)?.map(|text| (name, Field::Text(text))));
        }
        for (name, value) in [
            ("flush_rows", &self.flush_rows),
            ("dirty_percent", &self.dirty_percent),
            ("temperature_rows", &self.temperature_rows),
        ] {
            found.extend(
                resolved("tiers", name, value)?.map(|number| (name, Field::Integer(number.into()))),
            );
        }
        let texts = |pairs: &Pairs| {
            pairs
                .0
                .iter()
                .map(|(key, text)| (key.clone(), Value::Text(text.clone().into_bytes().into())))
                .collect()
        };
        let weights = self
            .temperature_weights
            .0
            .iter()
            .map(|(key, weight)| (key.clone(), Value::Integer((*weight).into())));
        let structs: [(_, Vec<_>); 3] = [
            ("age_column", texts(&self.age_column)),
            ("keep_hot", texts(&self.keep_hot)),
            ("temperature_weights", weights.collect()),
        ];
        found.extend(
            structs
                .into_iter()
                .filter(|(_, values)| !values.is_empty())
                .map(|(name, values)| (name, Field::Values(values))),
        );
        Ok(found)
    }
}

impl Ingestion {
    /// Returns the section as options of `maniac_attach`.
    ///
    /// # Errors
    /// Fails like [`Config::parameters`].
    pub fn parameters(&self) -> KeyResult<Parameters> {
        let mut found = Vec::new();
        found.extend(
            resolved("ingestion", "mode", &self.mode)?
                .map(|mode| ("mode", Field::text(mode.name()))),
        );
        let batch_size = resolved("ingestion", "batch_size", &self.batch_size)?;
        if batch_size == Some(0) {
            return Err((
                "ingestion.batch_size".to_string(),
                "0 is too small: give 1 or more".to_string(),
            ));
        }
        found.extend(batch_size.map(|size| ("batch_size", Field::Integer(size.into()))));
        found.extend(duration_parameter(
            "ingestion",
            "batch_interval",
            &self.batch_interval,
        )?);
        Ok(found)
    }
}

/// Resolves a duration, and validates it here so that an error can point to its line.
fn duration_parameter(
    section: &str,
    name: &'static str,
    value: &Option<ConfigValue<String>>,
) -> KeyResult<Option<(&'static str, Field)>> {
    let Some(text) = resolved(section, name, value)? else {
        return Ok(None);
    };
    duration::parse_option(name, &text, Duration::ZERO)
        .map_err(|message| (format!("{section}.{name}"), message))?;
    Ok(Some((name, Field::Text(text))))
}

/// Resolves a list in the `[mirror]` section.
///
/// # Errors
/// Fails like [`ConfigValue::resolve`].
pub fn resolved_all(name: &str, texts: &[ConfigValue<String>]) -> KeyResult<Vec<String>> {
    let texts = texts
        .iter()
        .map(ConfigValue::resolve)
        .collect::<Result<_, _>>();
    texts.map_err(|message| (format!("mirror.{name}"), message))
}

/// Resolves the optional value of the key `section.name`.
///
/// # Errors
/// Fails like [`ConfigValue::resolve`].
pub fn resolved<T: Clone + FromStr>(
    section: &str,
    name: &str,
    value: &Option<ConfigValue<T>>,
) -> KeyResult<Option<T>> {
    let value = value.as_ref().map(ConfigValue::resolve).transpose();
    value.map_err(|message| (format!("{section}.{name}"), message))
}
