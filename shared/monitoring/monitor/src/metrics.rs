//! Defines the metrics, and encodes them in Prometheus's text format.
//!
//! Names and units follow the "Metric and label naming" page of Prometheus's manual.
//!
//! A subject is the thing that a metric describes, such as a mirror, a store or a node. Its labels
//! identify it.

use maniac_status::{
    MirrorRow, NodeRow, PublisherRow, ReportedState, StorageRow, VerificationRow, WriteLockRow,
};
use prometheus::TextEncoder;
use prometheus::proto::{Counter, Gauge, LabelPair, Metric, MetricFamily, MetricType};

use crate::observation::{Observation, StoreStatus};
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

/// A metric that each subject of the type `T` may have.
struct Definition<T> {
    name: &'static str,
    description: &'static str,
    /// Returns the subject's value, if it has one.
    value: fn(&T) -> Option<f64>,
}

const MIRROR: &[Definition<MirrorRow>] = &[
    Definition {
        name: "maniac_mirror_up",
        description: "1 unless the mirror, or one of its tables or views, has failed.",
        value: |row| flag(mirror_problems(row).is_empty()),
    },
    Definition {
        name: "maniac_mirror_paused",
        description: "1 if the mirror is paused.",
        value: |row| flag(row.state == ReportedState::Paused),
    },
    Definition {
        name: "maniac_mirror_writer",
        description: "1 if this replica writes the mirror's lake, and 0 if it is a standby.",
        value: |row| flag(row.role.as_ref()? == "writer"),
    },
    Definition {
        name: "maniac_mirror_starved",
        description: "1 if another writer of the lake keeps the mirror from committing.",
        value: |row| flag(row.starvation.is_some()),
    },
    Definition {
        name: "maniac_replication_lag_seconds",
        description: "The age of the oldest transaction that is not applied.",
        value: |row| seconds(row.lag_ms),
    },
    Definition {
        name: "maniac_batch_interval_seconds",
        description: "The time for which a transaction may wait for its batch, or 0.",
        value: |row| seconds(row.batch_interval_ms).or(Some(0.0)),
    },
    Definition {
        name: "maniac_changesets_pending",
        description: "The transactions that are not applied, counted up to 10,000.",
        value: |row| number(row.lag_transactions),
    },
    Definition {
        name: "maniac_changesets_applied_total",
        description: "The transactions applied since the attach.",
        value: |row| number(row.transactions),
    },
    Definition {
        name: "maniac_apply_rate",
        description: "The transactions applied per second, over ten seconds.",
        value: |row| row.transactions_per_second,
    },
    Definition {
        name: "maniac_transform_errors_total",
        description: "The failures of the expressions of mappings.",
        value: |row| number(row.transform_errors),
    },
    Definition {
        name: "maniac_rejected_values_total",
        description: "The values that did not fit their column.",
        value: |row| number(row.rejected_values),
    },
    Definition {
        name: "maniac_rows_applied_total",
        description: "The rows written or deleted since the attach.",
        value: |row| number(row.rows),
    },
    Definition {
        name: "maniac_mirror_errors_total",
        description: "The errors, including those that a retry has overcome.",
        value: |row| number(row.errors),
    },
    Definition {
        name: "maniac_mirror_applied_version",
        description: "The version of the last applied transaction.",
        value: |row| number(row.applied_version),
    },
    Definition {
        name: "maniac_mirror_unflushed_rows",
        description: "The changed rows that only the hot tier has.",
        value: |row| number(row.unflushed_rows),
    },
    Definition {
        name: "maniac_mirror_restarts_total",
        description: "The times that the service has restarted the mirror.",
        value: |row| number(row.restarts),
    },
    Definition {
        name: "maniac_iceberg_lag_versions",
        description: "The applied version minus the one published to Iceberg.",
        value: |row| Some(number(row.applied_version)? - number(row.iceberg_version)?),
    },
];

const RELOADS: &[Definition<i64>] = &[Definition {
    name: "maniac_mirror_reloads_total",
    description: "The times that a whole table was written again, by reason.",
    value: |count| number(*count),
}];

const PUBLISHER: &[Definition<PublisherRow>] = &[
    Definition {
        name: "maniac_publisher_up",
        description: "1 unless the publisher is starting or has failed.",
        value: |row| flag(row.error_kind.is_none()),
    },
    Definition {
        name: "maniac_publisher_version",
        description: "The newest version whose events the sink has.",
        value: |row| number(row.version),
    },
    Definition {
        name: "maniac_publisher_lag_seconds",
        description: "The age of the oldest commit that the sink lacks.",
        value: |row| Some(row.lag_ms.as_ref()?.as_f64()? / 1000.0),
    },
    Definition {
        name: "maniac_publisher_events_total",
        description: "The events that the sink has confirmed.",
        value: |row| Some(row.events as f64),
    },
    Definition {
        name: "maniac_publisher_errors_total",
        description: "The failed attempts to publish.",
        value: |row| Some(row.errors as f64),
    },
];

const VERIFICATION: &[Definition<VerificationRow>] = &[
    Definition {
        name: "maniac_verify_up",
        description: "1 unless the last verification has failed.",
        value: |row| flag(row.last_error.is_none()),
    },
    Definition {
        name: "maniac_verify_last_success_timestamp_seconds",
        description: "The time of the last successful verification, or 0.",
        value: |row| Some(row.last_success as f64),
    },
];

const STORAGE: &[Definition<StorageRow>] = &[
    Definition {
        name: "maniac_storage_bytes",
        description: "The size of a database or lake that holds mirrors.",
        value: |row| Some(row.bytes as f64),
    },
    Definition {
        name: "maniac_lake_snapshots",
        description: "The snapshots of a lake, including those of other writers.",
        value: |row| Some(row.snapshots? as f64),
    },
];

const STORE: &[Definition<StoreStatus>] = &[
    Definition {
        name: "maniac_store_up",
        description: "1 if the store runs as configured, and its checkpoints succeed.",
        value: |status| is_up(status, "store"),
    },
    Definition {
        name: "maniac_store_version",
        description: "The newest version of any branch.",
        value: |status| number(status.store.as_ref()?.latest_version),
    },
    Definition {
        name: "maniac_store_log_bytes",
        description: "The size of the log.",
        value: |status| number(status.store.as_ref()?.log_bytes),
    },
    Definition {
        name: "maniac_store_pack_bytes",
        description: "The size of the newest checkpoint.",
        value: |status| number(status.store.as_ref()?.pack_bytes),
    },
    Definition {
        name: "maniac_store_free_bytes",
        description: "The free space of the store's file system.",
        value: |status| number(status.store.as_ref()?.free_bytes),
    },
    Definition {
        name: "maniac_store_min_free_bytes",
        description: "The free space below which history is pruned.",
        value: |status| number(status.store.as_ref()?.min_free_bytes),
    },
    Definition {
        name: "maniac_history_bytes",
        description: "The size of the history.",
        value: |status| number(status.store.as_ref()?.history_bytes),
    },
    Definition {
        name: "maniac_history_max_bytes",
        description: "The size above which history is pruned.",
        value: |status| number(status.store.as_ref()?.max_history_bytes),
    },
    Definition {
        name: "maniac_history_start_timestamp_seconds",
        description: "The time of the oldest retained version.",
        value: |status| seconds(status.store.as_ref()?.oldest_time.unix_ms),
    },
    Definition {
        name: "maniac_capture_up",
        description: "1 if the store's plain file is being followed.",
        value: |status| {
            if status.capture.is_none() {
                None
            } else {
                is_up(status, "capture")
            }
        },
    },
    Definition {
        name: "maniac_backup_up",
        description: "1 unless uploads to the bucket fail or have stopped.",
        value: |status| {
            if status.has_backup() {
                is_up(status, "backup")
            } else {
                None
            }
        },
    },
    Definition {
        name: "maniac_backup_diverged_histories",
        description: "The diverged histories in the bucket that no operator has acknowledged.",
        value: |status| number(status.remote.as_ref()?.diverged_histories),
    },
    Definition {
        name: "maniac_backup_possible_loss",
        description: "1 if an earlier owner did not finish, and no operator has acknowledged that.",
        value: |status| {
            number(i64::from(
                status.remote.as_ref()?.unfinished_owners.is_some(),
            ))
        },
    },
    Definition {
        name: "maniac_backup_version",
        description: "The newest version in the bucket.",
        value: |status| number(status.remote.as_ref()?.version),
    },
    Definition {
        name: "maniac_backup_lag_seconds",
        description: "The age of the oldest commit that is not in the bucket.",
        value: |status| seconds(status.remote.as_ref()?.lag_ms),
    },
    Definition {
        name: "maniac_backup_lag_bytes",
        description: "The size of the log and the packs that are not in the bucket.",
        value: |status| number(status.remote.as_ref()?.lag_bytes),
    },
    Definition {
        name: "maniac_backup_requests_total",
        description: "The requests to the bucket.",
        value: |status| number(status.remote.as_ref()?.requests),
    },
    Definition {
        name: "maniac_backup_sent_bytes_total",
        description: "The bytes sent to the bucket.",
        value: |status| number(status.remote.as_ref()?.sent_bytes),
    },
    Definition {
        name: "maniac_backup_failures_total",
        description: "The failed attempts to upload.",
        value: |status| number(status.remote.as_ref()?.failures),
    },
    Definition {
        name: "maniac_cluster_has_leader",
        description: "1 if this node is a member, and its leader is live.",
        value: |status| flag(status.has_leader()?),
    },
    Definition {
        name: "maniac_cluster_is_healthy",
        description: "1 if this node runs, has caught up and is sound.",
        value: |status| flag(status.has_leader()? && status.local_node()?.problem.is_none()),
    },
    Definition {
        name: "maniac_cluster_certificate_expires_in_seconds",
        description: "The time until the loaded certificate expires.",
        value: |status| seconds(status.local_node()?.certificate_expires_in_ms),
    },
    Definition {
        name: "maniac_cluster_term",
        description: "This node's Raft term.",
        value: |status| number(status.cluster.first()?.term),
    },
];

const NODE: &[Definition<NodeRow>] = &[
    Definition {
        name: "maniac_cluster_node_is_leader",
        description: "1 if the node is the leader.",
        value: |row| flag(row.is_leader()),
    },
    Definition {
        name: "maniac_cluster_node_is_reachable",
        description: "1 unless the last probe of the node has failed.",
        value: |row| flag(row.is_local || row.problem.is_none()),
    },
    Definition {
        name: "maniac_cluster_node_lag_versions",
        description: "The versions that the node lacks, as the leader knows it.",
        value: |row| number(row.lag_versions),
    },
    Definition {
        name: "maniac_cluster_node_last_contact_seconds",
        description: "The time since the node's last message.",
        value: |row| seconds(row.last_contact_ms),
    },
];

const WRITE_LOCK: &[Definition<WriteLockRow>] = &[Definition {
    name: "maniac_write_lock_held_seconds",
    description: "The time for which a transaction has held the write lock of a branch.",
    value: |row| seconds(row.held_ms),
}];

fn flag(is_set: bool) -> Option<f64> {
    Some(f64::from(u8::from(is_set)))
}

/// Converts an integer column, which may be NULL.
fn number(column: impl Into<Option<i64>>) -> Option<f64> {
    Some(column.into()? as f64)
}

/// Converts a column of milliseconds, which may be NULL.
fn seconds(ms: impl Into<Option<i64>>) -> Option<f64> {
    Some(number(ms)? / 1000.0)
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
    let store_label = |status: &StoreStatus| ("store", status.location.clone());

    // Give each subject its labels.
    let mirrors = observation
        .mirrors
        .iter()
        .map(|row| (vec![("mirror", row.name().to_owned())], row));
    let mut reloads = Vec::new();
    for row in &observation.mirrors {
        for (reason, count) in row.reload_counts() {
            let labels = vec![("mirror", row.name().to_owned()), ("reason", reason)];
            reloads.push((labels, count));
        }
    }
    let reloads = reloads
        .iter()
        .map(|(labels, count)| (labels.clone(), count));
    let publishers = observation
        .publishers
        .iter()
        .map(|row| (vec![("publisher", row.publisher.clone())], row));
    let verifications = observation
        .verifications
        .iter()
        .map(|row| (Vec::new(), row));
    let storage = observation
        .storage
        .iter()
        .map(|row| (vec![("database", row.database.clone())], row));
    let mut stores = Vec::new();
    let mut nodes = Vec::new();
    let mut write_locks = Vec::new();
    for status in &observation.stores {
        stores.push((vec![store_label(status)], status));
        for node in &status.cluster {
            let labels = vec![store_label(status), ("node", node.node.to_string())];
            nodes.push((labels, node));
        }
        for lock in &status.write_locks {
            let node = lock.node.map_or(String::new(), |id| id.to_string());
            let branch = lock.branch.clone().unwrap_or_default();
            let labels = vec![store_label(status), ("branch", branch), ("node", node)];
            write_locks.push((labels, lock));
        }
    }

    let mut samples = evaluate(MIRROR, mirrors);
    samples.extend(evaluate(RELOADS, reloads));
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
    for definition in definitions {
        for (labels, subject) in &subjects {
            if let Some(value) = (definition.value)(subject) {
                samples.push(Sample {
                    name: definition.name,
                    description: definition.description,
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
