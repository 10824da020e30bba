//! Declares the options of a mirror. A field's name is its key in a configuration file and its
//! parameter in SQL, and its comment is its description in `docs/config.schema.json` and in
//! `docs/reference/options.md`.

use std::fmt;
use std::time::Duration;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::interval::Interval;
use crate::schema::{OnMismatch, Pairs, Selection, TimeZone};

const DEFAULT_BATCH_SIZE: u32 = 1000;
/// A batch in a lake costs much, however small it is, so its interval should end it.
const DEFAULT_LAKE_BATCH_SIZE: u32 = 100_000;
const DEFAULT_TENANT_THREADS: u32 = 4;

/// The options of a mirror. `None` means that an option is not given.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct Options {
    /// This section says what is mirrored, and where its tables are.
    #[serde(skip_serializing_if = "is_default")]
    pub mirror: MirrorSection,
    /// This section says how transactions are gathered into batches.
    #[serde(skip_serializing_if = "is_default")]
    pub ingestion: Ingestion,
    /// This section says how a mirror maintains its tables in a DuckLake.
    #[serde(skip_serializing_if = "is_default")]
    pub maintenance: Maintenance,
    /// This section says where a tiered mirror keeps which rows.
    #[serde(skip_serializing_if = "is_default")]
    pub tiers: Tiers,
    /// This section has the options that only a set of tenants takes.
    #[serde(skip_serializing_if = "is_default")]
    pub tenants: Tenants,
    /// This section limits the resources of the whole DuckDB process.
    #[serde(skip_serializing_if = "is_default")]
    pub duckdb: Limits,
}

/// The `[mirror]` section.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct MirrorSection {
    /// The branch to mirror. The default is `main`.
    pub branch: Option<String>,
    /// An attached mirror of another branch. The new mirror begins with that mirror's tables, and
    /// shares them as far as the two branches agree. This option is not remembered, and a tiered
    /// mirror or a tenant cannot have it.
    pub base_mirror: Option<String>,
    /// The file with the key of an encrypted store. A mirror in a database file remembers the path,
    /// but never the key. A mirror in a lake needs the option at each attach, because others may
    /// write the lake. For a set of tenants, `{tenant}` in the path stands for the tenant's name,
    /// except with `branches`.
    pub keyfile: Option<String>,
    /// The directory of the store, if the source is a plain SQLite file. The default for `app.db`
    /// is `app.db.maniac`. A tenant cannot have this option.
    pub store_dir: Option<String>,
    /// The mirror's name, which is also the schema that its tables are in. The default is `shop`
    /// for `shop.maniac`, and `shop__dev` for its branch `dev`. A set of tenants is by default
    /// named after its directory or its store.
    pub schema: Option<String>,
    /// The attached DuckDB database that gets the native tables. The default is the database that
    /// DuckDB was opened with, and `USE` has no effect on it. Only a tiered mirror can have both
    /// `database` and `lake`.
    pub database: Option<String>,
    /// The attached DuckLake that gets the tables. Without this option, the mirror has native
    /// tables.
    pub lake: Option<String>,
    /// The tables to mirror, as names or as patterns with `*` and `?`. By default, all ordinary
    /// tables are mirrored. A name must exist, so use a pattern for a table that will be created
    /// later. A virtual table is mirrored only if the list has its exact name.
    pub tables: Option<Vec<String>>,
    /// The tables and views to leave out, in the same form as `tables`. A table that is no longer
    /// chosen is dropped from the mirror.
    pub exclude_tables: Option<Vec<String>>,
    /// The new tables and columns that a mirror which conceals something takes without waiting, as
    /// `table` and `table.column`, or as patterns. With `['*']`, only names decide what is excluded.
    pub admit: Option<Vec<String>>,
    /// Whether a new mirror of an encrypted store may write to a database file or a lake that is not
    /// encrypted. The default is `false`.
    pub allow_plaintext: Option<bool>,
    /// What becomes of a value that does not fit its column's type. The default is `stop`.
    pub on_mismatch: Option<OnMismatch>,
    /// The zone of the timestamps that have no offset in SQLite. A new mirror with such columns
    /// needs this option, unless the calling session is in UTC, where the default is `none`. To
    /// change it later, add `resync := true`.
    pub time_zone: Option<TimeZone>,
    /// Whether the mirror answers the queries that SQLite connections route to it. The default is
    /// `false`. A tenant cannot have this option.
    pub routing: Option<bool>,
}

/// The `[ingestion]` section.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct Ingestion {
    /// Whether transactions are applied at once or collected in batches. The default is
    /// `micro_batch`.
    pub mode: Option<Mode>,
    /// The maximum number of transactions in a batch, which cannot be 0. The default is 1000 for a
    /// native or tiered mirror, and 100000 in a lake.
    pub batch_size: Option<u32>,
    /// The time between two batches. By default, a native or tiered mirror chooses 48 to 100 ms,
    /// which keeps the median age of its rows below 50 ms unless its batches are expensive. In a
    /// lake, where each batch costs files and a snapshot, the default is two seconds, or a minute
    /// if the files are in object storage. A commit after a pause is applied at once, and so is one
    /// for which `maniac_wait` waits.
    pub batch_interval: Option<Interval>,
}

/// The ingestion mode.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum Mode {
    /// Transactions accumulate for `batch_interval`, and are then applied together.
    MicroBatch,
    /// Transactions are applied as soon as possible, and `batch_interval` has no effect.
    Streaming,
}

/// The `[maintenance]` section.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct Maintenance {
    /// The time between two maintenance runs, which compact files and expire snapshots. The default
    /// is one minute. With 0, the tables are maintained only when you call `maniac_maintain`.
    pub maintenance_interval: Option<Interval>,
    /// How long the mirror's snapshots are kept, which limits the lake's time travel. The default
    /// is seven days.
    pub snapshot_retention: Option<Interval>,
    /// The age up to which all of the mirror's snapshots are kept. The default is two hours. Of the
    /// older ones, one a minute stays up to an age of six hours, and then one an hour up to
    /// `snapshot_retention`.
    pub thin_after: Option<Interval>,
    /// Whether the mirror also publishes its tables to Iceberg. The default is `false`.
    pub iceberg: Option<bool>,
}

/// The `[tiers]` section.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct Tiers {
    /// Whether the mirror has tiers, so that native tables hold the changes that the lake still
    /// lacks. The default is `false`. Tiers need a `lake`, and all other options of this section
    /// need `tiered`.
    pub tiered: Option<bool>,
    /// Rows that are younger than this stay in native tables too, where queries read them faster.
    /// The default is 0.
    pub hot_for: Option<Interval>,
    /// A file moves to `cold_path` when its newest row is older than this. The default is 30 days.
    /// This option needs `cold_path`.
    pub cold_after: Option<Interval>,
    /// The URL or the absolute path to which old files move. Every reader of the lake needs access
    /// to it. By default, all files stay in the lake's data path.
    pub cold_path: Option<String>,
    /// The number of changed rows that triggers a flush to the lake. The default is 1000000.
    pub flush_rows: Option<u32>,
    /// The maximum time that a change waits for a flush, which must be at least one second. The
    /// default is five seconds, or a minute if the lake's files are in object storage.
    pub flush_interval: Option<Interval>,
    /// Maintenance rewrites a file when more than this percentage of its rows are deleted. It
    /// ranges from 0 to 100, and the default is 5.
    pub dirty_percent: Option<u32>,
    /// With this option, the mirror counts reads and changes, and keeps the rows hot that are in
    /// demand. It is the time after which an access counts half as much, and must be at least one
    /// second. By default, nothing is counted.
    pub temperature_half_life: Option<Interval>,
    /// The maximum number of rows that are hot because of their temperature. The default is ten
    /// million. This option needs `temperature_half_life`.
    pub temperature_rows: Option<u32>,
    /// The weights of the three parts of a temperature. The default is
    /// `{frequency: 6, recency: 4, size: 1}`, and a weight that you leave out keeps its default.
    /// The first two cannot both be 0. This option needs `temperature_half_life`.
    pub temperature_weights: Option<Pairs<u32>>,
    /// For each table, the `DATE` or `TIMESTAMP` column that gives a row's age in UTC, as in
    /// `{orders: 'created'}`. By default, the age is the time since the row's rowid was first
    /// reached. A table with another key needs this option, or it stays hot unless `hot_for` is 0.
    pub age_column: Option<Pairs>,
    /// For each table, a SQL condition for rows that stay hot whatever their age. The condition may
    /// follow a season, which is a month or a day of the week in UTC, and a lead time, as in
    /// `{orders: 'every January, 3 days ahead: year(created) = year(now()) - 1'}`.
    pub keep_hot: Option<Pairs>,
}

/// The `[tenants]` section.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct Tenants {
    /// A pattern of branch names, such as `tenant_*`. Each matching branch of one store is then a
    /// tenant, so this option excludes `branch`. By default, the tenants are the stores or files
    /// that the source's pattern matches.
    pub branches: Option<String>,
    /// Whether each table name also gets one view with the rows of all tenants. The default is
    /// `false`.
    pub combine: Option<bool>,
    /// The number of threads and connections that apply the commits of all tenants. It ranges from
    /// 1 to 16, and the default is 4.
    pub threads: Option<u32>,
    /// The path of a tenant's own configuration, which must contain `{tenant}`, as in
    /// `configs/{tenant}.toml`. Where that file exists, it replaces `config` for the tenant.
    pub tenant_config: Option<String>,
}

/// The `[duckdb]` section.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct Limits {
    /// An upper bound for DuckDB's setting `memory_limit`, such as `8GB`. A lower setting stays as
    /// it is.
    pub memory_limit: Option<String>,
    /// An upper bound for DuckDB's setting `threads`. A lower setting stays as it is.
    pub threads: Option<u32>,
    /// The directory to which DuckDB writes the data that does not fit in memory. It replaces
    /// DuckDB's setting `temp_directory`.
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
