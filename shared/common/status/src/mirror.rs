//! The rows that describe the mirrors of a DuckDB process.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// A row of `maniac_status`, without the column `problem`, which only sums up some of the others.
///
/// Only a running mirror has counters, so nearly every column may be NULL. Times are microseconds
/// since the Unix epoch, like DuckDB's TIMESTAMP.
#[derive(Clone, Debug, Default, Deserialize, PartialEq, Serialize)]
#[serde(deny_unknown_fields)]
pub struct MirrorRow {
    /// The mirror's name. A row without one says why mirrors could not be listed.
    pub mirror: Option<String>,
    /// The location of the mirror's source.
    pub source: Option<String>,
    /// The mirrored branch.
    pub branch: Option<String>,
    /// The database and schema that hold the mirror's tables.
    pub target: Option<String>,
    /// `writer` or `standby`, if the mirror can have several replicas.
    pub role: Option<String>,
    /// The process and the host of the replica that writes the lake, while there is one.
    pub writer: Option<String>,
    /// What the mirror is doing.
    pub state: ReportedState,
    /// The source's newest version, unless it cannot be read.
    pub committed_version: Option<i64>,
    /// The version of the last applied transaction.
    pub applied_version: Option<i64>,
    /// The number of transactions that are not applied, up to a cap.
    pub lag_transactions: Option<i64>,
    /// The age of the oldest of them, or 0.
    pub lag_ms: Option<i64>,
    /// The number of transactions applied since the attach.
    pub transactions: Option<i64>,
    /// The number of batches that they were applied in.
    pub batches: Option<i64>,
    /// The number of rows written or deleted since the attach.
    pub rows: Option<i64>,
    /// The recent rate of applied transactions.
    pub transactions_per_second: Option<f64>,
    /// The number of times that a column's type was widened.
    pub widened_columns: Option<i64>,
    /// The type changes of the widened columns.
    pub widened: Option<String>,
    /// The number of values that were rounded.
    pub rounded_values: Option<i64>,
    /// The number of values that did not fit their column.
    pub rejected_values: Option<i64>,
    /// The number of failures of the expressions of mappings.
    pub transform_errors: Option<i64>,
    /// The tables that are no longer updated, with the reasons.
    pub stopped_tables: Option<String>,
    /// The materialized views that are no longer updated, with the reasons.
    pub stopped_views: Option<String>,
    /// The view that is being computed, and for how long.
    pub running_view: Option<String>,
    /// The number of tables that were repaired.
    pub repaired_tables: Option<i64>,
    /// The number of times that a table was written again, by reason, as a JSON object.
    pub reloads: Option<String>,
    /// The table that was written again last, and the reason.
    pub last_reload: Option<String>,
    /// The number of errors, including those that a retry has overcome.
    pub errors: Option<i64>,
    /// The kind of `last_error`, as `docs/reference/errors.md` names it.
    pub error_kind: Option<String>,
    /// The last error's message, which may quote row values.
    pub last_error: Option<String>,
    /// The time of the next attempt, if the mirror retries.
    pub retry_at: Option<i64>,
    /// The table that is being loaded, and its rows so far.
    pub copying: Option<String>,
    /// The time of the last maintenance.
    pub maintained_at: Option<i64>,
    /// The time for which a transaction may wait for its batch.
    pub batch_interval_ms: Option<i64>,
    /// The version of a tiered mirror's lake.
    pub flushed_version: Option<i64>,
    /// The number of changed rows that only the hot tier has.
    pub unflushed_rows: Option<i64>,
    /// A description of the backlog, if there is one.
    pub back_pressure: Option<String>,
    /// The version that is published to Iceberg.
    pub iceberg_version: Option<i64>,
    /// The problems that do not stop the mirror.
    pub warnings: Option<String>,
    /// Set while another writer of the lake keeps the mirror from committing.
    pub starvation: Option<String>,
    /// The time of the last commit of a mirror that is only stored.
    pub last_commit_at: Option<i64>,
    /// The number of times that `maniac serve` has restarted the mirror. This is not a column: the
    /// command adds it to the rows that it receives.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub restarts: Option<i64>,
}

impl MirrorRow {
    /// Returns the mirror's name, or an empty string if the row has none.
    pub fn name(&self) -> &str {
        self.mirror.as_deref().unwrap_or_default()
    }

    /// Returns the counts in `reloads`. A row without that column has none.
    pub fn reload_counts(&self) -> BTreeMap<String, i64> {
        let Some(json) = &self.reloads else {
            return BTreeMap::new();
        };
        serde_json::from_str(json).unwrap_or_default()
    }
}

/// The `state` of `maniac_status`.
#[derive(Clone, Copy, Debug, Default, Deserialize, PartialEq, Eq, Serialize)]
pub enum ReportedState {
    /// The mirror is being attached, which may include its initial load.
    #[default]
    Copying,
    /// The mirror keeps up with its source.
    Streaming,
    /// The mirror keeps up, except for a table or a materialized view that has stopped.
    Degraded,
    /// The mirror is applying a backlog.
    CatchingUp,
    /// The user has paused the mirror.
    Paused,
    /// The mirror has failed, or cannot be read.
    Error,
    /// The mirror's worker has exited, or the mirror is only stored.
    Detached,
    /// The mirror has moved to another database, and has left these tables behind.
    Moved,
    /// Another process has attached the mirror.
    Elsewhere,
    /// The mirror's DuckDB does not run or answer. Only `maniac serve` reports this.
    Down,
}

/// The size of a database or lake that holds mirrors.
#[derive(Clone, Debug, Default, Deserialize, PartialEq, Serialize)]
#[serde(deny_unknown_fields)]
pub struct StorageRow {
    /// The name of the database or lake.
    pub database: String,
    /// Its size.
    pub bytes: u64,
    /// The number of a lake's snapshots.
    pub snapshots: Option<u64>,
}

/// The size of one table in one of a lake's tiers.
///
/// The fields are in alphabetical order, so that the dashboards of DuckDB and of the command write
/// the same JSON: only the command's `serde_json` keeps the order of an object's members.
#[derive(Clone, Debug, Default, Deserialize, PartialEq, Serialize)]
#[serde(deny_unknown_fields)]
pub struct TierRow {
    /// The size of the table's files in the tier.
    pub bytes: u64,
    /// The number of these files.
    pub files: usize,
    /// The mirror's name.
    pub mirror: String,
    /// The number of live rows in the files.
    pub rows: u64,
    /// The table's name.
    pub table: String,
    /// `warm` or `cold`.
    pub tier: String,
}

/// The answer of a DuckDB process when the command asks for its status.
#[derive(Clone, Debug, Default, Deserialize, PartialEq, Serialize)]
#[serde(deny_unknown_fields)]
pub struct StatusReply {
    /// A row for each attached mirror, and for each tenant or set that has failed.
    pub mirrors: Vec<MirrorRow>,
    /// True if one of them has failed because DuckDB is out of memory.
    pub lacks_memory: bool,
    /// True if the storage of a lake refuses the process's credentials, which may have expired.
    pub lacks_credentials: bool,
    /// The sizes of the tiers of their lakes.
    pub tiers: Vec<TierRow>,
}
