//! Defines what a host supplies to the monitor.

use maniac_base::Kind;
use maniac_status::{
    CaptureRow, MirrorRow, NodeRow, PublisherRow, RemoteRow, StorageRow, StoreRow, TierRow,
    VerificationRow, WriteLockRow,
};
use serde::de::DeserializeOwned;
use serde_json::Value;

/// A node that has been silent for this long counts as down.
const MAX_SILENCE_MS: i64 = 10_000;

/// An error of a host, reduced to what the monitor shows.
#[derive(Clone, Debug)]
pub struct Failure {
    /// The name of a kind in `docs/reference/errors.md`.
    pub kind: String,
    /// The error's message.
    pub message: String,
}

impl Failure {
    /// Returns a failure of this kind.
    pub fn new(kind: Kind, message: impl ToString) -> Failure {
        Failure {
            kind: kind.codes().name.to_owned(),
            message: message.to_string(),
        }
    }
}

/// A query of one system table of a store. Versions are not negative.
#[allow(missing_docs, reason = "each variant is named after its table")]
pub enum Query<'a> {
    Store,
    Capture,
    Remote,
    Cluster,
    WriteLocks,
    Migrations,
    Branches,
    /// The versions after `after`, up to and including `up_to`, oldest first.
    Log {
        branch: &'a str,
        after: i64,
        up_to: i64,
    },
    /// The last `limit` changes of one row after a version, newest first.
    RowHistory {
        branch: &'a str,
        table: &'a str,
        key: &'a str,
        after: i64,
        limit: u32,
    },
    /// The first `limit` changes of one version.
    Changes {
        branch: &'a str,
        version: i64,
        limit: u32,
    },
}

/// Reads the system tables of one store.
pub trait StoreReader {
    /// Returns the store's directory, or the URL of a replica's origin, which identifies it.
    fn location(&self) -> String;

    /// Returns a JSON object for each row. Times are ISO 8601 text.
    ///
    /// # Errors
    /// Fails if the store cannot be opened or read.
    fn rows(&self, query: &Query<'_>) -> Result<Vec<Value>, Failure>;

    /// Returns true if the store is known to be a node of a cluster, even one that does not run.
    fn is_node(&self) -> bool {
        false
    }

    /// Returns the error that keeps the host from running the store as it is configured.
    fn startup_failure(&self) -> Option<Failure> {
        None
    }

    /// Returns the error that keeps the host from connecting a working store to its bucket.
    fn backup_failure(&self) -> Option<Failure> {
        None
    }
}

/// A process that is monitored, which is called the *host*: DuckDB with the extension, or `maniac
/// serve`. Several threads may call it at once.
pub trait Observer: Send + Sync + 'static {
    /// Returns each store of the process once.
    fn stores(&self) -> Vec<Box<dyn StoreReader>>;

    /// Returns the rows of `maniac_status`. It is called every few seconds, and must be cheap.
    fn mirrors(&self) -> Vec<MirrorRow> {
        Vec::new()
    }

    /// Returns the state of each publisher of change events.
    fn publishers(&self) -> Vec<PublisherRow> {
        Vec::new()
    }

    /// Returns the outcome of the scheduled verification, if there is one.
    fn verifications(&self) -> Vec<VerificationRow> {
        Vec::new()
    }

    /// Returns the size of each database or lake that holds mirrors.
    fn storage(&self) -> Vec<StorageRow> {
        Vec::new()
    }

    /// Returns the size of each table in each of a lake's tiers.
    fn tiers(&self) -> Vec<TierRow> {
        Vec::new()
    }
}

/// The state of one store. A table without a row, or one that could not be read, is `None` or
/// empty.
pub struct StoreStatus {
    /// The store's directory.
    pub location: String,
    /// The row of `maniac_store`.
    pub store: Option<StoreRow>,
    /// The row of `maniac_capture`.
    pub capture: Option<CaptureRow>,
    /// The row of `maniac_remote`.
    pub remote: Option<RemoteRow>,
    /// The rows of `maniac_cluster`.
    pub cluster: Vec<NodeRow>,
    /// The rows of `maniac_write_locks`.
    pub write_locks: Vec<WriteLockRow>,
    is_node: bool,
    /// The first error that occurred.
    pub failure: Option<Failure>,
    /// The result of [`StoreReader::backup_failure`].
    pub backup_failure: Option<Failure>,
}

impl StoreStatus {
    /// Reads the tables that can be read, and records the first error.
    pub fn read(reader: &dyn StoreReader) -> StoreStatus {
        let mut failure = reader.startup_failure();
        // Each of these three tables has at most one row.
        let store = rows_or_record(read(reader, &Query::Store), &mut failure).pop();
        let capture = rows_or_record(read(reader, &Query::Capture), &mut failure).pop();
        let remote = rows_or_record(read(reader, &Query::Remote), &mut failure).pop();
        let cluster = rows_or_record(read(reader, &Query::Cluster), &mut failure);

        // A node that does not answer would make this query wait as long as the last one, so skip
        // it after a failure.
        let write_locks = if failure.is_none() {
            let rows = reader.rows(&Query::WriteLocks).unwrap_or_default();
            rows_or_record(parse(rows), &mut failure)
        } else {
            Vec::new()
        };
        StoreStatus {
            location: reader.location(),
            store,
            capture,
            remote,
            cluster,
            write_locks,
            is_node: reader.is_node(),
            failure,
            backup_failure: reader.backup_failure(),
        }
    }

    /// Returns true if the store has a bucket, or is meant to have one.
    pub(crate) fn has_backup(&self) -> bool {
        self.remote.is_some() || self.backup_failure.is_some()
    }

    /// Returns a message for each member that this node cannot reach.
    pub fn unreachable_nodes(&self) -> impl Iterator<Item = &str> {
        self.cluster
            .iter()
            .filter(|node| !node.is_local)
            .filter_map(|node| node.problem.as_deref())
    }

    /// Returns this node's row of `maniac_cluster`.
    pub fn local_node(&self) -> Option<&NodeRow> {
        self.cluster.iter().find(|node| node.is_local)
    }

    /// Returns whether the store is a member with a live leader, or `None` if it is not a node.
    /// A node keeps naming its last leader while no quorum can elect another, so a role alone does
    /// not prove that.
    pub(crate) fn has_leader(&self) -> Option<bool> {
        if !self.is_node && self.cluster.is_empty() {
            return None;
        }

        let is_live = |node: &&NodeRow| {
            node.is_local || matches!(node.last_contact_ms, Some(0..MAX_SILENCE_MS))
        };
        let voters = || self.cluster.iter().filter(|node| node.is_voter());
        let has_leader = match voters().find(|node| node.is_leader()) {
            // This node leads only while it hears from a majority of the voters.
            Some(leader) if leader.is_local => {
                2 * voters().filter(is_live).count() > voters().count()
            }
            // Another node leads. This one must hear from it, and must itself be a member.
            Some(leader) => is_live(&leader) && self.local_node().is_some(),
            None => false,
        };
        Some(has_leader)
    }
}

/// The state of a process at one time.
#[derive(Default)]
pub struct Observation {
    /// The result of [`Observer::mirrors`].
    pub mirrors: Vec<MirrorRow>,
    /// The result of [`Observer::publishers`].
    pub publishers: Vec<PublisherRow>,
    /// The result of [`Observer::verifications`].
    pub verifications: Vec<VerificationRow>,
    /// The result of [`Observer::storage`].
    pub storage: Vec<StorageRow>,
    /// The state of each store.
    pub stores: Vec<StoreStatus>,
}

impl Observation {
    /// Reads the state of all mirrors and stores.
    pub fn read(observer: &dyn Observer) -> Observation {
        Observation {
            storage: observer.storage(),
            ..Observation::without_storage(observer)
        }
    }

    /// Omits the sizes of the targets, because a lake's catalog may be slow to answer.
    pub(crate) fn without_storage(observer: &dyn Observer) -> Observation {
        let stores = observer
            .stores()
            .iter()
            .map(|reader| StoreStatus::read(&**reader))
            .collect();
        Observation {
            mirrors: observer.mirrors(),
            publishers: observer.publishers(),
            verifications: observer.verifications(),
            storage: Vec::new(),
            stores,
        }
    }
}

/// Returns the rows of a query as structs.
pub(crate) fn read<T: DeserializeOwned>(
    reader: &dyn StoreReader,
    query: &Query<'_>,
) -> Result<Vec<T>, Failure> {
    parse(reader.rows(query)?)
}

fn parse<T: DeserializeOwned>(rows: Vec<Value>) -> Result<Vec<T>, Failure> {
    serde_json::from_value(Value::Array(rows)).map_err(|error| {
        let row_type = std::any::type_name::<T>();
        Failure::new(
            Kind::Internal,
            format!("a row is not a {row_type}: {error}"),
        )
    })
}

/// Returns the rows of a query. If it has failed, there are none, and `first_failure` gets the
/// error unless it has one.
pub(crate) fn rows_or_record<T>(
    result: Result<Vec<T>, Failure>,
    first_failure: &mut Option<Failure>,
) -> Vec<T> {
    match result {
        Ok(rows) => rows,
        Err(failure) => {
            first_failure.get_or_insert(failure);
            Vec::new()
        }
    }
}
