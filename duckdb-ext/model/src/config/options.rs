//! Declares the options of a mirror. A field's name is its key in a configuration file and its
//! parameter in SQL, and its comment is its description in `docs/config.schema.json`.
//!
//! - A *lake* is a DuckLake, and *native* tables are those of an ordinary DuckDB database.
//! - A *tiered* mirror consists of two mirrors: the *lake tier* has all rows in a DuckLake, and the
//!   *hot tier* has the recent rows and changes in native DuckDB tables.
//! - A *tenant* is one of the databases or branches that a pattern matches, and has a mirror of its
//!   own. A *set* is all the tenants of one `maniac_attach_all` call.

use std::fmt;
use std::time::Duration;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::interval::Interval;
use crate::schema::{OnMismatch, Pairs, Selection};

const DEFAULT_BATCH_SIZE: u32 = 1000;
/// A batch in a lake costs much, however small it is, so its interval should end it.
const DEFAULT_LAKE_BATCH_SIZE: u32 = 100_000;
const DEFAULT_TENANT_THREADS: u32 = 4;

/// The options of a mirror. `None` means that an option is not given.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct Options {
    /// What is mirrored, and where to.
    #[serde(skip_serializing_if = "is_default")]
    pub mirror: MirrorSection,
    /// How transactions are gathered into batches.
    #[serde(skip_serializing_if = "is_default")]
    pub ingestion: Ingestion,
    /// How a mirror maintains its tables in a DuckLake.
    #[serde(skip_serializing_if = "is_default")]
    pub maintenance: Maintenance,
    /// Where a tiered mirror keeps which rows. See docs/guides/tiers.md.
    #[serde(skip_serializing_if = "is_default")]
    pub tiers: Tiers,
    /// The options of a set of tenants. See docs/guides/tenants.md.
    #[serde(skip_serializing_if = "is_default")]
    pub tenants: Tenants,
    /// What the DuckDB process may use. Limits are lowered, and never raised.
    #[serde(skip_serializing_if = "is_default")]
    pub duckdb: Limits,
}

/// The `[mirror]` section.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct MirrorSection {
    /// The branch to mirror.
    pub branch: Option<String>,
    /// The mirror of another branch, whose tables a new mirror shares as far as they agree.
    pub base_mirror: Option<String>,
    /// The file with the key of an encrypted store.
    pub keyfile: Option<String>,
    /// The store of a plain SQLite file.
    pub store_dir: Option<String>,
    /// The mirror's name, and the schema that its tables are in.
    pub schema: Option<String>,
    /// The attached DuckDB database for native tables.
    pub database: Option<String>,
    /// The attached DuckLake.
    pub lake: Option<String>,
    /// The names or patterns of the tables to mirror. By default, all are mirrored.
    pub tables: Option<Vec<String>>,
    /// The names or patterns of the tables to leave out.
    pub exclude_tables: Option<Vec<String>>,
    /// The policy for a value that does not fit its column's type.
    pub on_mismatch: Option<OnMismatch>,
    /// Whether the mirror answers routed queries.
    pub routing: Option<bool>,
}

/// The `[ingestion]` section.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct Ingestion {
    /// Whether transactions are applied at once or in micro-batches.
    pub mode: Option<Mode>,
    /// The maximum number of transactions in a micro-batch.
    pub batch_size: Option<u32>,
    /// The time between two batches. By default, the mirror chooses it.
    pub batch_interval: Option<Interval>,
}

/// The ingestion mode.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum Mode {
    /// Transactions accumulate for the batch interval.
    MicroBatch,
    /// Transactions are applied as soon as possible.
    Streaming,
}

/// The `[maintenance]` section.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct Maintenance {
    /// The time between maintenance runs. Zero disables them.
    pub maintenance_interval: Option<Interval>,
    /// How long the mirror's snapshots are kept.
    pub snapshot_retention: Option<Interval>,
    /// The age up to which all of the mirror's snapshots are kept.
    pub thin_after: Option<Interval>,
    /// Whether the mirror publishes its tables to Iceberg.
    pub iceberg: Option<bool>,
}

/// The `[tiers]` section.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct Tiers {
    /// Whether native tables hold the changes that the lake lacks. The other keys need this one.
    pub tiered: Option<bool>,
    /// How long new rows also stay in native tables.
    pub hot_for: Option<Interval>,
    /// The age at which files move to `cold_path`.
    pub cold_after: Option<Interval>,
    /// The URL or the absolute path of cold storage.
    pub cold_path: Option<String>,
    /// The number of changed rows that triggers a flush to the lake.
    pub flush_rows: Option<u32>,
    /// The maximum time that a change waits for a flush.
    pub flush_interval: Option<Interval>,
    /// The percentage of deleted rows at which a file is rewritten.
    pub dirty_percent: Option<u32>,
    /// The half-life of access counts. Without it, accesses are not counted.
    pub temperature_half_life: Option<Interval>,
    /// The maximum number of rows that are kept hot for their temperature.
    pub temperature_rows: Option<u32>,
    /// The weights of frequency, recency and size.
    pub temperature_weights: Option<Pairs<u32>>,
    /// The column that gives a row's age, by table.
    pub age_column: Option<Pairs>,
    /// The condition for rows that stay hot, optionally with a season, by table.
    pub keep_hot: Option<Pairs>,
}

/// The `[tenants]` section.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct Tenants {
    /// A pattern of branch names. Each matching branch of one store is a tenant.
    pub branches: Option<String>,
    /// Whether each table name also gets one view of all tenants.
    pub combine: Option<bool>,
    /// The number of threads and connections that apply commits.
    pub threads: Option<u32>,
    /// The path of a tenant's own configuration, such as `configs/{tenant}.toml`.
    pub tenant_config: Option<String>,
}

/// The `[duckdb]` section.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct Limits {
    /// An upper bound for DuckDB's `memory_limit`, such as `8GB`.
    pub memory_limit: Option<String>,
    /// An upper bound for DuckDB's `threads`.
    pub threads: Option<u32>,
    /// DuckDB's `temp_directory`.
    pub temp_directory: Option<String>,
}

pub(super) fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

impl Options {
    /// The text that stands for a tenant's name in `keyfile` and `tenant_config`.
    pub const TENANT_PLACEHOLDER: &str = "{tenant}";

    /// Returns true if the mirror has native tables over its lake.
    pub fn is_tiered(&self) -> bool {
        self.tiers.tiered == Some(true)
    }

    /// Returns the choice of tables.
    pub fn selection(&self) -> Selection {
        Selection {
            tables: self.mirror.tables.clone().unwrap_or_default(),
            exclude: self.mirror.exclude_tables.clone().unwrap_or_default(),
        }
    }

    /// Returns the maximum number of transactions in a batch.
    pub fn batch_size(&self) -> u32 {
        // The batches of a tiered mirror go to its hot tier, so it has the default of native
        // tables.
        let writes_to_lake = self.mirror.lake.is_some() && !self.is_tiered();
        let default = if writes_to_lake {
            DEFAULT_LAKE_BATCH_SIZE
        } else {
            DEFAULT_BATCH_SIZE
        };
        self.ingestion.batch_size.unwrap_or(default)
    }

    /// Returns the time between two batches, or `None` if the mirror chooses it.
    pub fn batch_interval(&self) -> Option<Duration> {
        if self.ingestion.mode == Some(Mode::Streaming) {
            return Some(Duration::ZERO);
        }
        self.ingestion.batch_interval.map(|interval| interval.0)
    }

    /// Returns the number of threads that the tenants of a set share.
    pub fn tenant_threads(&self) -> u32 {
        self.tenants.threads.unwrap_or(DEFAULT_TENANT_THREADS)
    }
}

/// What a call attaches. Some options apply to only one of the two.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Scope {
    /// One mirror, as `maniac_attach` starts it.
    Mirror,
    /// A set of tenants, as `maniac_attach_all` starts it.
    Tenants,
}

/// The reason why an option is refused.
#[derive(Clone, Debug, PartialEq)]
pub struct OptionError {
    /// The section and the name, such as `ingestion.batch_size`.
    pub key: String,
    /// What is wrong, and the way out. It does not repeat the name.
    pub message: String,
}

impl OptionError {
    /// Creates the error of the option `key`.
    pub fn new(key: impl Into<String>, message: impl Into<String>) -> OptionError {
        OptionError {
            key: key.into(),
            message: message.into(),
        }
    }

    /// Returns the option's name without its section, which is its parameter in SQL.
    pub fn name(&self) -> &str {
        self.key.split_once('.').map_or(&self.key, |(_, name)| name)
    }
}

impl fmt::Display for OptionError {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}: {}", self.name(), self.message)
    }
}
