//! The rows of the tables that describe a store.

use serde::{Deserialize, Serialize};

use crate::wire::{Time, integer_flag};

/// The row of `maniac_store`.
#[derive(Clone, Debug, Default, Deserialize, PartialEq, Serialize)]
#[serde(deny_unknown_fields)]
pub struct StoreRow {
    /// The store's directory.
    pub path: String,
    /// The version of the store's format.
    pub format: i64,
    /// The branch that the caller reads.
    pub branch: String,
    /// The version that the caller reads.
    pub version: i64,
    /// The newest version of any branch.
    pub latest_version: i64,
    /// The newest version that is known to be on the disk.
    pub durable_version: i64,
    /// The size of a page, in bytes.
    pub page_size: i64,
    /// The size of the log.
    pub log_bytes: i64,
    /// The number of the log's files.
    pub segments: i64,
    /// The memory of this process's index of the log.
    pub index_bytes: i64,
    /// The number of page frames in the log after the checkpoint.
    pub page_images: i64,
    /// The version of the newest checkpoint, if there is one.
    pub checkpoint_version: Option<i64>,
    /// The size of the newest checkpoint.
    pub pack_bytes: i64,
    /// The size of that checkpoint without compression.
    pub plain_bytes: i64,
    /// The number of that checkpoint's packs.
    pub packs: i64,
    /// The setting that says how long history is kept.
    pub retention: String,
    /// The setting that says how pages are compressed.
    pub compression: String,
    /// The bytes that still use an older data key, if the store is encrypted.
    pub older_key_bytes: Option<i64>,
    /// The reason why checkpoints fail.
    pub checkpoint_error: Option<String>,
    /// The size of the history.
    pub history_bytes: i64,
    /// The size above which history is pruned.
    pub max_history_bytes: i64,
    /// The free space of the store's file system.
    pub free_bytes: i64,
    /// The free space below which history is pruned.
    pub min_free_bytes: i64,
    /// The oldest version that is retained locally.
    pub oldest_version: i64,
    /// The time of that version.
    pub oldest_time: Time,
    /// The first panic of a background thread.
    pub thread_error: Option<String>,
    /// The part of the history that the commits of dropped branches take, if it can be read.
    pub dropped_branch_bytes: Option<i64>,
    /// What the store has lost: history to a lack of space, or commits to a copy.
    pub warning: Option<String>,
}

/// The row of `maniac_capture`, which a store has if it follows a plain file.
#[derive(Clone, Debug, Deserialize, PartialEq, Serialize)]
#[serde(deny_unknown_fields)]
pub struct CaptureRow {
    /// The path of the followed file.
    pub file: String,
    /// What the capture is doing.
    pub state: CaptureState,
    /// `wal` or `rollback`.
    pub journal_mode: String,
    /// The capture's current error.
    pub last_error: Option<String>,
    /// A description of the corruption that was found in the file.
    pub corruption: Option<String>,
    /// A warning about the file's file system.
    pub warning: Option<String>,
}

/// The `state` of `maniac_capture`.
#[derive(Clone, Copy, Debug, Deserialize, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum CaptureState {
    /// No process follows the file.
    Stopped,
    /// The disk is full.
    Paused,
    /// The capture has another error.
    Error,
    /// The process that follows the file is suspended or blocked.
    Unresponsive,
    /// A large commit waits for the checkpoint lock.
    Waiting,
    /// The file is being compared with the store.
    Comparing,
    /// The file is followed, but is corrupt.
    Corrupt,
    /// The file is followed.
    Following,
}

/// The row of `maniac_remote`, which a store has if it has a bucket.
#[derive(Clone, Debug, Default, Deserialize, PartialEq, Serialize)]
#[serde(deny_unknown_fields)]
pub struct RemoteRow {
    /// The URL of the store's prefix in the bucket.
    pub url: String,
    /// The newest version in the bucket.
    pub version: i64,
    /// The time of that version, if it is known.
    pub committed_at: Option<Time>,
    /// The number of versions that are not in the bucket.
    pub lag_versions: i64,
    /// The size of the log and the packs that are not in the bucket.
    pub lag_bytes: i64,
    /// The age of the oldest commit that is not in the bucket, or 0.
    pub lag_ms: i64,
    /// The number of requests to the bucket.
    pub requests: i64,
    /// The bytes sent to the bucket.
    pub sent_bytes: i64,
    /// The number of failed attempts to upload.
    pub failures: i64,
    /// The reason why uploads fail or have stopped.
    pub last_error: Option<String>,
    /// The interval of the uploads, which is unknown until the first has ended.
    pub upload_interval_ms: Option<i64>,
    /// The upload's error, if its cause is that the local store is corrupt.
    pub store_corruption: Option<String>,
    /// The problems that do not stop the uploads.
    pub warning: Option<String>,
    /// The number of diverged histories that no operator has acknowledged.
    pub diverged_histories: i64,
    /// The earlier owners whose last commits may be missing, until an operator acknowledges them.
    pub unfinished_owners: Option<String>,
}

/// A row of `maniac_cluster`: one node, as the local node sees it.
#[derive(Clone, Debug, Default, Deserialize, PartialEq, Serialize)]
#[serde(deny_unknown_fields)]
pub struct NodeRow {
    /// The node's id.
    pub node: i64,
    /// The node's role in Raft, such as `leader` or `learner`.
    pub role: String,
    /// The address at which the other nodes reach it.
    pub address: String,
    /// True for the node that reports the row.
    #[serde(with = "integer_flag")]
    pub is_local: bool,
    /// The local node's Raft term.
    pub term: i64,
    /// The newest version that the node is known to have.
    pub version: Option<i64>,
    /// The number of versions that the node lacks.
    pub lag_versions: Option<i64>,
    /// The time since the node's last message.
    pub last_contact_ms: Option<i64>,
    /// The time until its certificate expires, which is negative afterwards.
    pub certificate_expires_in_ms: Option<i64>,
    /// What is wrong with the local node, or why another one cannot be reached.
    pub problem: Option<String>,
    /// The node's name, if it has one.
    pub name: Option<String>,
}

impl NodeRow {
    /// Returns true if this is the last leader that the local node knows of.
    pub fn is_leader(&self) -> bool {
        self.role == "leader"
    }

    /// Returns true if the node counts towards a quorum.
    pub fn is_voter(&self) -> bool {
        self.role != "learner"
    }
}

/// A row of `maniac_write_locks`: one open write transaction.
#[derive(Clone, Debug, Default, Deserialize, PartialEq, Serialize)]
#[serde(deny_unknown_fields)]
pub struct WriteLockRow {
    /// The branch's name, unless the local node has not received the branch yet.
    pub branch: Option<String>,
    /// The id of the holder's node, in a cluster.
    pub node: Option<i64>,
    /// The name of that node, if it has one.
    pub node_name: Option<String>,
    /// The id of the process that holds the lock.
    pub process_id: i64,
    /// The time for which it has held the lock.
    pub held_ms: i64,
}

/// A row of `maniac_migrations`: one online migration.
#[derive(Clone, Debug, Default, Deserialize, PartialEq, Serialize)]
#[serde(deny_unknown_fields)]
pub struct MigrationRow {
    /// The migration's name.
    pub name: String,
    /// The branch that is migrated.
    pub branch: String,
    /// The name of the migration's state.
    pub state: String,
    /// Its progress.
    pub percent: i64,
    /// The number of the branch's transactions that the migrated copy lacks, if it is known.
    pub lag_versions: Option<i64>,
    /// The age of the oldest of them, or 0.
    pub lag_ms: Option<i64>,
    /// The version at which the branch received the migrated copy.
    pub cutover_version: Option<i64>,
    /// The migration's error, which may quote row values.
    pub error: Option<String>,
    /// The migration's SQL.
    pub script: String,
    /// Its warnings, one on each line.
    pub warnings: Option<String>,
}

/// A row of `maniac_branches`.
///
/// Only readers use this struct. A store may have very many branches, so their producer writes the
/// columns directly.
#[derive(Clone, Debug, Default, Deserialize, PartialEq, Serialize)]
#[serde(deny_unknown_fields)]
pub struct BranchRow {
    /// The branch's name.
    pub name: String,
    /// The name of its parent, if that exists.
    pub parent: Option<String>,
    /// The version at which it was forked.
    pub fork_version: i64,
    /// Its newest version.
    pub head_version: i64,
    /// The time of its creation. `main` has none.
    pub created_at: Option<Time>,
    /// The number of its pages.
    pub pages: i64,
    /// The number of its commits.
    pub commits: i64,
}
