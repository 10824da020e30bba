//! The sections of a configuration. Keys have the names of the parameters of `maniac_attach` and `maniac_map`.

use std::str::FromStr;

use serde::{Deserialize, Serialize};

use super::written::Written;
use crate::host::Field;
use crate::schema::{Mappings, OnMismatch, Pairs};
use crate::source::Value;

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Config {
    #[serde(skip_serializing_if = "is_default")]
    pub mirror: Place,
    #[serde(skip_serializing_if = "is_default")]
    pub ingestion: Ingestion,
    #[serde(skip_serializing_if = "is_default")]
    pub maintenance: Maintenance,
    #[serde(skip_serializing_if = "is_default")]
    pub tiers: Tiers,
    #[serde(skip_serializing_if = "is_default")]
    pub duckdb: Limits,
    #[serde(skip_serializing_if = "Mappings::is_empty")]
    pub tables: Mappings,
    /// Views that maintain themselves. The mirror keeps them elsewhere.
    #[serde(skip_serializing_if = "Pairs::is_empty")]
    pub views: Pairs<ViewText>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct ViewText {
    pub query: String,
    /// A period, such as `1 minute`.
    #[serde(skip_serializing_if = "is_default")]
    pub refresh: Option<String>,
}

/// What is mirrored, and where to.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Place {
    #[serde(skip_serializing_if = "is_default")]
    pub branch: Option<Written<String>>,
    #[serde(skip_serializing_if = "is_default")]
    pub over: Option<Written<String>>,
    #[serde(skip_serializing_if = "is_default")]
    pub keyfile: Option<Written<String>>,
    #[serde(skip_serializing_if = "is_default")]
    pub schema: Option<Written<String>>,
    #[serde(skip_serializing_if = "is_default")]
    pub database: Option<Written<String>>,
    #[serde(skip_serializing_if = "is_default")]
    pub lake: Option<Written<String>>,
    #[serde(skip_serializing_if = "is_default")]
    pub tables: Vec<Written<String>>,
    #[serde(skip_serializing_if = "is_default")]
    pub exclude: Vec<Written<String>>,
    #[serde(skip_serializing_if = "is_default")]
    pub on_mismatch: Option<Written<OnMismatch>>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Ingestion {
    #[serde(skip_serializing_if = "is_default")]
    pub mode: Option<Written<Mode>>,
    #[serde(skip_serializing_if = "is_default")]
    pub batch_size: Option<Written<u32>>,
    #[serde(skip_serializing_if = "is_default")]
    pub batch_timeout_ms: Option<Written<u32>>,
}

#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Mode {
    MicroBatch,
    Streaming,
}

impl FromStr for Mode {
    type Err = ();

    fn from_str(text: &str) -> Result<Mode, ()> {
        [Mode::MicroBatch, Mode::Streaming].into_iter().find(|mode| mode.name() == text).ok_or(())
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

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Maintenance {
    #[serde(skip_serializing_if = "is_default")]
    pub maintain_every_s: Option<Written<u32>>,
    #[serde(skip_serializing_if = "is_default")]
    pub keep_snapshots_s: Option<Written<u32>>,
    #[serde(skip_serializing_if = "is_default")]
    pub direct_writes: Option<Written<bool>>,
}

/// For a tiered mirror. Periods are in DuckDB's words, such as `24 hours`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Tiers {
    #[serde(skip_serializing_if = "is_default")]
    pub hot: Option<Written<String>>,
    #[serde(skip_serializing_if = "is_default")]
    pub warm: Option<Written<String>>,
    #[serde(skip_serializing_if = "is_default")]
    pub cold: Option<Written<String>>,
    #[serde(skip_serializing_if = "is_default")]
    pub flush_rows: Option<Written<u32>>,
    #[serde(skip_serializing_if = "is_default")]
    pub flush_after: Option<Written<String>>,
    #[serde(skip_serializing_if = "is_default")]
    pub dirty_percent: Option<Written<u32>>,
    #[serde(skip_serializing_if = "is_default")]
    pub temperature: Option<Written<String>>,
    #[serde(skip_serializing_if = "is_default")]
    pub temperature_rows: Option<Written<u32>>,
    #[serde(skip_serializing_if = "is_default")]
    pub temperature_weights: Pairs<u32>,
    #[serde(skip_serializing_if = "is_default")]
    pub age_by: Pairs,
    #[serde(skip_serializing_if = "is_default")]
    pub warm_up: Pairs,
}

/// What DuckDB may use.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Limits {
    #[serde(skip_serializing_if = "is_default")]
    pub memory_limit: Option<Written<String>>,
    #[serde(skip_serializing_if = "is_default")]
    pub threads: Option<Written<u32>>,
    #[serde(skip_serializing_if = "is_default")]
    pub temp_directory: Option<Written<String>>,
}

fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

/// Parameters of `maniac_attach` with their values.
pub type Parameters = Vec<(&'static str, Field)>;

/// What is made of a key's value, or the key and why that can't be.
pub type OfKey<T> = std::result::Result<T, (String, String)>;

impl Config {
    /// The text that `Document::read` reads.
    pub fn to_text(&self) -> String {
        toml::to_string(self).unwrap_or_default()
    }

    /// The parameters that it gives.
    pub fn parameters(&self) -> OfKey<Parameters> {
        let mirror = &self.mirror;
        let mut found = self.kept_parameters()?;
        let texts = [
            ("branch", &mirror.branch),
            ("over", &mirror.over),
            ("keyfile", &mirror.keyfile),
            ("schema", &mirror.schema),
            ("database", &mirror.database),
            ("lake", &mirror.lake),
        ];
        for (name, value) in texts {
            found.extend(resolved("mirror", name, value)?.map(|value| (name, Field::Text(value))));
        }
        for (name, texts) in [("tables", &mirror.tables), ("exclude", &mirror.exclude)] {
            let texts = resolved_all(name, texts)?;
            found.extend((!texts.is_empty()).then_some((name, Field::Texts(texts))));
        }
        let on_mismatch = resolved("mirror", "on_mismatch", &mirror.on_mismatch)?;
        found.extend(on_mismatch.map(|policy| ("on_mismatch", Field::text(policy.to_string()))));
        let Maintenance { maintain_every_s, keep_snapshots_s, .. } = &self.maintenance;
        for (name, value) in [("maintain_every_s", maintain_every_s), ("keep_snapshots_s", keep_snapshots_s)] {
            found.extend(resolved("maintenance", name, value)?.map(|number| (name, Field::Integer(number.into()))));
        }
        found.extend(self.tiers.parameters()?);
        Ok(found)
    }

    /// Those that the mirror has from its configuration alone when it is attached again.
    pub fn kept_parameters(&self) -> OfKey<Parameters> {
        let mut found = self.ingestion.parameters()?;
        let direct_writes = resolved("maintenance", "direct_writes", &self.maintenance.direct_writes)?;
        found.extend(direct_writes.map(|wanted| ("direct_writes", Field::Boolean(wanted))));
        Ok(found)
    }
}

impl Tiers {
    pub fn parameters(&self) -> OfKey<Parameters> {
        let mut found = Vec::new();
        let Tiers { hot, warm, cold, flush_after, temperature, flush_rows, dirty_percent, temperature_rows, .. } = self;
        let texts =
            [("hot", hot), ("warm", warm), ("cold", cold), ("flush_after", flush_after), ("temperature", temperature)];
        for (name, value) in texts {
            found.extend(resolved("tiers", name, value)?.map(|text| (name, Field::Text(text))));
        }
        for (name, value) in
            [("flush_rows", flush_rows), ("dirty_percent", dirty_percent), ("temperature_rows", temperature_rows)]
        {
            found.extend(resolved("tiers", name, value)?.map(|number| (name, Field::Integer(number.into()))));
        }
        let texts = |pairs: &Pairs| {
            pairs.0.iter().map(|(key, text)| (key.clone(), Value::Text(text.clone().into_bytes().into()))).collect()
        };
        let weights =
            self.temperature_weights.0.iter().map(|(key, weight)| (key.clone(), Value::Integer((*weight).into())));
        let structs: [(_, Vec<_>); 3] = [
            ("age_by", texts(&self.age_by)),
            ("warm_up", texts(&self.warm_up)),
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
    fn parameters(&self) -> OfKey<Parameters> {
        let mut found = Vec::new();
        found.extend(resolved("ingestion", "mode", &self.mode)?.map(|mode| ("mode", Field::text(mode.name()))));
        if resolved("ingestion", "batch_size", &self.batch_size)? == Some(0) {
            return Err(("ingestion.batch_size".to_string(), "0 is too small: give 1 or more".to_string()));
        }
        for (name, value) in [("batch_size", &self.batch_size), ("batch_timeout_ms", &self.batch_timeout_ms)] {
            found.extend(resolved("ingestion", name, value)?.map(|number| (name, Field::Integer(number.into()))));
        }
        Ok(found)
    }
}

/// Names of tables.
pub fn resolved_all(name: &str, texts: &[Written<String>]) -> OfKey<Vec<String>> {
    let texts = texts.iter().map(Written::resolve).collect::<Result<_, _>>();
    texts.map_err(|message| (format!("mirror.{name}"), message))
}

/// A value of a section.
pub fn resolved<T: Clone + FromStr>(section: &str, name: &str, value: &Option<Written<T>>) -> OfKey<Option<T>> {
    let value = value.as_ref().map(Written::resolve).transpose();
    value.map_err(|message| (format!("{section}.{name}"), message))
}
