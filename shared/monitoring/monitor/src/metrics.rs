//! Defines the metrics, and encodes them in Prometheus's text format.
//!
//! Names and units follow the "Metric and label naming" page of Prometheus's manual.

use prometheus::TextEncoder;
use prometheus::proto::{Counter, Gauge, LabelPair, Metric, MetricFamily, MetricType};
use serde_json::Value;

use crate::observation::{Observation, StoreStatus, text};
use crate::problems::{mirror_problems, store_problems};

/// One value of a metric.
pub struct Sample {
    /// The metric's name.
    pub name: &'static str,
    /// The metric's help text.
    pub description: &'static str,
    /// The names and values of the labels.
    pub labels: Vec<(&'static str, String)>,
    /// The value, in the unit that the name ends with.
    pub value: f64,
}

impl Sample {
    /// Returns true for a counter, and false for a gauge.
    pub fn is_counter(&self) -> bool {
        self.name.ends_with("_total")
    }
}

/// A name, a help text, and the function that returns the value if there is one.
type Definition<T> = (&'static str, &'static str, fn(&T) -> Option<f64>);

#[rustfmt::skip]
const MIRROR: &[Definition<Value>] = &[
    ("maniac_mirror_up", "1 unless the mirror, or one of its tables or views, has failed.", |row| flag(mirror_problems(row).is_empty())),
    ("maniac_mirror_paused", "1 if the mirror is paused.", |row| flag(row["state"] == "Paused")),
    ("maniac_mirror_starved", "1 if another writer of the lake keeps the mirror from committing.", |row| flag(row["starvation"].is_string())),
    ("maniac_replication_lag_seconds", "The age of the oldest transaction that is not applied.", |row| seconds(&row["lag_ms"])),
    ("maniac_batch_interval_seconds", "The time for which a transaction may wait for its batch, or 0.", |row| seconds(&row["batch_interval_ms"]).or(Some(0.0))),
    ("maniac_changesets_pending", "The transactions that are not applied, counted up to 10,000.", |row| row["lag_transactions"].as_f64()),
    ("maniac_changesets_applied_total", "The transactions applied since the attach.", |row| row["transactions"].as_f64()),
    ("maniac_apply_rate", "The transactions applied per second, over ten seconds.", |row| row["transactions_per_second"].as_f64()),
    ("maniac_transform_errors_total", "The failures of the expressions of mappings.", |row| row["transform_errors"].as_f64()),
    ("maniac_rejected_values_total", "The values that did not fit their column.", |row| row["rejected_values"].as_f64()),
    ("maniac_rows_applied_total", "The rows written or deleted since the attach.", |row| row["rows"].as_f64()),
    ("maniac_mirror_errors_total", "The errors, including those that a retry has overcome.", |row| row["errors"].as_f64()),
    ("maniac_mirror_applied_version", "The version of the last applied transaction.", |row| row["applied_version"].as_f64()),
    ("maniac_mirror_unflushed_rows", "The changed rows that only the hot tier has.", |row| row["unflushed_rows"].as_f64()),
    ("maniac_mirror_restarts_total", "The times that the service has restarted the mirror.", |row| row["restarts"].as_f64()),
    ("maniac_iceberg_lag_versions", "The applied version minus the one published to Iceberg.", |row| Some(row["applied_version"].as_f64()? - row["iceberg_version"].as_f64()?)),
];

#[rustfmt::skip]
const PUBLISHER: &[Definition<Value>] = &[
    ("maniac_publisher_up", "1 unless the publisher is starting or has failed.", |row| flag(row["error_kind"].is_null())),
    ("maniac_publisher_version", "The newest version whose events the sink has.", |row| row["version"].as_f64()),
    ("maniac_publisher_lag_seconds", "The age of the oldest commit that the sink lacks.", |row| seconds(&row["lag_ms"])),
    ("maniac_publisher_events_total", "The events that the sink has confirmed.", |row| row["events"].as_f64()),
    ("maniac_publisher_errors_total", "The failed attempts to publish.", |row| row["errors"].as_f64()),
];

#[rustfmt::skip]
const VERIFICATION: &[Definition<Value>] = &[
    ("maniac_verify_up", "1 unless the last verification has failed.", |row| flag(row["last_error"].is_null())),
    ("maniac_verify_last_success_timestamp_seconds", "The time of the last successful verification, or 0.", |row| row["last_success"].as_f64()),
];

#[rustfmt::skip]
const STORAGE: &[Definition<Value>] = &[
    ("maniac_storage_bytes", "The size of a database or lake that holds mirrors.", |row| row["bytes"].as_f64()),
    ("maniac_lake_snapshots", "The snapshots of a lake, including those of other writers.", |row| row["snapshots"].as_f64()),
];

#[rustfmt::skip]
const STORE: &[Definition<StoreStatus>] = &[
    ("maniac_store_up", "1 if the store runs as configured, and its checkpoints succeed.", |status| is_up(status, "store")),
    ("maniac_store_version", "The newest version of any branch.", |status| status.store["latest_version"].as_f64()),
    ("maniac_store_log_bytes", "The size of the log.", |status| status.store["log_bytes"].as_f64()),
    ("maniac_store_pack_bytes", "The size of the newest checkpoint.", |status| status.store["pack_bytes"].as_f64()),
    ("maniac_store_free_bytes", "The free space of the store's file system.", |status| status.store["free_bytes"].as_f64()),
    ("maniac_store_min_free_bytes", "The free space below which history is pruned.", |status| status.store["min_free_bytes"].as_f64()),
    ("maniac_history_bytes", "The size of the history.", |status| status.store["history_bytes"].as_f64()),
    ("maniac_history_max_bytes", "The size above which history is pruned.", |status| status.store["max_history_bytes"].as_f64()),
    ("maniac_history_start_timestamp_seconds", "The time of the oldest retained version.", |status| unix_time(&status.store["oldest_time"])),
    ("maniac_capture_up", "1 if the store's plain file is being followed.", |status| if status.capture.is_null() { None } else { is_up(status, "capture") }),
    ("maniac_backup_up", "1 unless uploads to the bucket fail or have stopped.", |status| if status.has_backup() { is_up(status, "backup") } else { None }),
    ("maniac_backup_diverged_histories", "The diverged histories in the bucket that no operator has acknowledged.", |status| status.remote["diverged_histories"].as_f64()),
    ("maniac_backup_version", "The newest version in the bucket.", |status| status.remote["version"].as_f64()),
    ("maniac_backup_lag_seconds", "The age of the oldest commit that is not in the bucket.", |status| seconds(&status.remote["lag_ms"])),
    ("maniac_backup_lag_bytes", "The size of the log and the packs that are not in the bucket.", |status| status.remote["lag_bytes"].as_f64()),
    ("maniac_backup_requests_total", "The requests to the bucket.", |status| status.remote["requests"].as_f64()),
    ("maniac_backup_sent_bytes_total", "The bytes sent to the bucket.", |status| status.remote["sent_bytes"].as_f64()),
    ("maniac_backup_failures_total", "The failed attempts to upload.", |status| status.remote["failures"].as_f64()),
    ("maniac_cluster_has_leader", "1 if this node is a member, and its leader is live.", |status| flag(status.has_leader()?)),
    ("maniac_cluster_is_healthy", "1 if this node runs, has caught up and is sound.", |status| flag(status.has_leader()? && status.local_node()?["problem"].is_null())),
    ("maniac_cluster_certificate_expires_in_seconds", "The time until the loaded certificate expires.", |status| seconds(&status.local_node()?["certificate_expires_in_ms"])),
    ("maniac_cluster_term", "This node's Raft term.", |status| status.cluster.first()?["term"].as_f64()),
];

#[rustfmt::skip]
const NODE: &[Definition<Value>] = &[
    ("maniac_cluster_node_is_leader", "1 if the node is the leader.", |row| flag(row["role"] == "leader")),
    ("maniac_cluster_node_is_reachable", "1 unless the last probe of the node has failed.", |row| flag(row["is_local"] == 1 || row["problem"].is_null())),
    ("maniac_cluster_node_lag_versions", "The versions that the node lacks, as the leader knows it.", |row| row["lag_versions"].as_f64()),
    ("maniac_cluster_node_last_contact_seconds", "The time since the node's last message.", |row| seconds(&row["last_contact_ms"])),
];

#[rustfmt::skip]
const WRITE_LOCK: &[Definition<Value>] = &[
    ("maniac_write_lock_held_seconds", "The time for which a transaction has held the write lock of a branch.", |row| seconds(&row["held_ms"])),
];

fn flag(is_set: bool) -> Option<f64> {
    Some(f64::from(u8::from(is_set)))
}

fn seconds(ms: &Value) -> Option<f64> {
    Some(ms.as_f64()? / 1000.0)
}

/// Converts an ISO 8601 time to seconds since the Unix epoch.
fn unix_time(time: &Value) -> Option<f64> {
    let timestamp: jiff::Timestamp = time.as_str()?.parse().ok()?;
    Some(timestamp.as_millisecond() as f64 / 1000.0)
}

/// Returns 1 if this component of a store has no problem.
fn is_up(status: &StoreStatus, component: &str) -> Option<f64> {
    let problems = store_problems(status);
    flag(
        problems
            .iter()
            .all(|problem| problem.component != component),
    )
}

type Labels = Vec<(&'static str, String)>;

/// Returns all samples. Those of one metric are adjacent.
pub fn samples(observation: &Observation) -> Vec<Sample> {
    let label = |name, row: &Value| (name, text(&row[name]).to_owned());
    let store_label = |status: &StoreStatus| ("store", status.location.clone());

    // Give each subject its labels.
    let mirrors = observation
        .mirrors
        .iter()
        .map(|row| (vec![label("mirror", row)], row));
    let publishers = observation
        .publishers
        .iter()
        .map(|row| (vec![label("publisher", row)], row));
    let verifications = observation
        .verifications
        .iter()
        .map(|row| (Vec::new(), row));
    let storage = observation
        .storage
        .iter()
        .map(|row| (vec![label("database", row)], row));
    let mut stores = Vec::new();
    let mut nodes = Vec::new();
    let mut write_locks = Vec::new();
    for status in &observation.stores {
        stores.push((vec![store_label(status)], status));
        for node in &status.cluster {
            let labels = vec![store_label(status), ("node", node["node"].to_string())];
            nodes.push((labels, node));
        }
        for lock in &status.write_locks {
            let node = lock["node"]
                .as_u64()
                .map_or(String::new(), |id| id.to_string());
            let labels = vec![store_label(status), label("branch", lock), ("node", node)];
            write_locks.push((labels, lock));
        }
    }

    let mut samples = evaluate(MIRROR, mirrors);
    samples.extend(evaluate(PUBLISHER, publishers));
    samples.extend(evaluate(VERIFICATION, verifications));
    samples.extend(evaluate(STORAGE, storage));
    samples.extend(evaluate(STORE, stores));
    samples.extend(evaluate(NODE, nodes));
    samples.extend(evaluate(WRITE_LOCK, write_locks));
    samples
}

/// Returns a sample for each metric and each subject that has a value for it.
fn evaluate<'a, T: 'a>(
    definitions: &[Definition<T>],
    subjects: impl IntoIterator<Item = (Labels, &'a T)>,
) -> Vec<Sample> {
    let subjects: Vec<_> = subjects.into_iter().collect();
    let mut samples = Vec::new();
    for &(name, description, value_of) in definitions {
        for (labels, subject) in &subjects {
            if let Some(value) = value_of(subject) {
                samples.push(Sample {
                    name,
                    description,
                    labels: labels.clone(),
                    value,
                });
            }
        }
    }
    samples
}

/// Returns the samples in the text format of version 0.0.4.
pub(crate) fn encode(samples: &[Sample]) -> prometheus::Result<String> {
    let families: Vec<_> = samples
        .chunk_by(|one, other| one.name == other.name)
        .map(family)
        .collect();
    TextEncoder::new().encode_to_string(&families)
}

/// Groups the samples of one metric. There must be at least one.
fn family(samples: &[Sample]) -> MetricFamily {
    let first = &samples[0];
    let metric_type = if first.is_counter() {
        MetricType::COUNTER
    } else {
        MetricType::GAUGE
    };
    let mut family = MetricFamily::default();
    family.set_name(first.name.to_owned());
    family.set_help(first.description.to_owned());
    family.set_field_type(metric_type);
    family.set_metric(samples.iter().map(metric).collect());
    family
}

fn metric(sample: &Sample) -> Metric {
    let labels = sample.labels.iter().map(|(name, value)| {
        let mut label = LabelPair::default();
        label.set_name((*name).to_owned());
        label.set_value(value.clone());
        label
    });
    let mut metric = Metric::from_label(labels.collect());
    if sample.is_counter() {
        let mut counter = Counter::default();
        counter.set_value(sample.value);
        metric.set_counter(counter);
    } else {
        let mut gauge = Gauge::default();
        gauge.set_value(sample.value);
        metric.set_gauge(gauge);
    }
    metric
}
