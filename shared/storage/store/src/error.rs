//! The errors of the store.

use std::io;
use std::path::{Path, PathBuf};

use maniac_base::{Kind, Version};
use maniac_chunk::ChunkError;
use maniac_log::LogError;

use crate::early_pruning::PruningCause;
use crate::temporary::Ending;

/// An error of the store. [`StoreError::kind`] classifies it for callers.
#[derive(Debug, thiserror::Error)]
#[allow(
    missing_docs,
    reason = "the message of each variant explains its fields"
)]
pub enum StoreError {
    /// An operation on the log or on a checkpoint's files failed.
    #[error(transparent)]
    Log(#[from] LogError),
    /// Nothing exists at the path.
    #[error("{path}: no such store; check the path, or open it with mode=rwc to create it")]
    NotFound { path: PathBuf },
    /// The key cannot be loaded or is malformed.
    #[error("{path} cannot be opened: {reason}")]
    BadKey { path: PathBuf, reason: String },
    /// The path looks like an ordinary SQLite file. Hosts may add their own advice.
    #[error(
        "{path} is not a Maniac store: it seems to be an ordinary SQLite file; to turn it into one, open a new store in \
         SQLite and SELECT maniac_import('{path}'), or maniac_follow('{path}') while an application uses it"
    )]
    PlainFile { path: PathBuf },
    /// No branch has this name or id.
    #[error("no branch \"{name}\" in {path}; its branches are: {known}")]
    NoSuchBranch {
        path: PathBuf,
        name: String,
        known: String,
    },
    /// The branch existed, but has been dropped.
    #[error("branch \"{name}\" of {path} has been dropped")]
    BranchDropped { path: PathBuf, name: String },
    /// The name is that of a temporary branch, which does not exist or cannot be used here.
    #[error(
        "{path} has no temporary branch \"{name}\" that can be used here. Such a branch exists only for SQLite's connections \
         to its own store in the process that created it, until the creating connection is closed. To compare, merge or \
         mirror it, keep it first with maniac_branch_keep"
    )]
    NoTemporaryBranch { path: PathBuf, name: String },
    /// The temporary branch has ended while a connection had it open.
    #[error("the temporary branch \"{name}\" has ended, because {ending}. Create another one")]
    TemporaryBranchEnded { name: String, ending: Ending },
    /// Another connection has committed to a temporary branch; roll back and start over.
    #[error(
        "the temporary branch \"{name}\" has changed since this transaction began: roll back and run the transaction again"
    )]
    TemporaryBranchStale { name: String },
    /// The pages of a temporary branch would take the space that the store keeps free.
    #[error(
        "the temporary branch \"{name}\" cannot grow, because the disk of {path} would have less than its min_free. Free \
         some space, or lower min_free with maniac_retain"
    )]
    TemporaryBranchFull { path: PathBuf, name: String },
    /// Another branch has this name.
    #[error("branch \"{name}\" exists already; drop it or choose another name")]
    BranchExists { name: String },
    /// The name is not valid for a branch.
    #[error("\"{name}\" cannot name a branch: {reason}")]
    BadBranchName { name: String, reason: &'static str },
    /// The branch is `main`, or has child branches or tags.
    #[error("branch \"{name}\" cannot be dropped: {reason}")]
    CannotDrop { name: String, reason: String },
    /// The version is after the head, or the time is in the future.
    #[error("{asked} is in the future of branch \"{branch}\": its head is version {head}")]
    Future {
        asked: String,
        branch: String,
        head: Version,
    },
    /// The version or time is before the first entry of the log.
    #[error("branch \"{branch}\" has nothing at {asked}: its history starts at {first}")]
    BeforeHistory {
        asked: String,
        branch: String,
        first: String,
    },
    /// The time cannot be resolved, because nearby commits have wrong times.
    #[error(
        "the version at {asked} is not known, because the clock was wrong near version {near}: give a version"
    )]
    WrongClock { asked: String, near: Version },
    /// The time lies between two versions, while nothing recorded the commits of a followed file.
    #[error(
        "the state at {asked} is not known, because it lies in a gap between the versions {before} and \
         {after}, whose commits were not recorded. Give one of them, or write '{asked} or before' for the earlier one"
    )]
    InGap {
        asked: String,
        before: Version,
        after: Version,
    },
    /// The text is not a version, a time or a valid tag name.
    #[error(
        "\"{asked}\" is neither a version nor an ISO-8601 time such as 2026-01-31T12:00:00Z, and cannot be a tag"
    )]
    BadVersionRef { asked: String },
    /// No tag has this name.
    #[error(
        "\"{name}\" is neither a version nor an ISO-8601 time such as 2026-01-31T12:00:00Z, nor a tag of {path}: {known}"
    )]
    NoSuchTag {
        path: PathBuf,
        name: String,
        known: String,
    },
    /// Another tag has this name.
    #[error(
        "tag \"{name}\" exists already; remove it with maniac_untag('{name}'), or choose another name"
    )]
    TagExists { name: String },
    /// The name is not valid for a tag.
    #[error("\"{name}\" cannot be a tag: {reason}")]
    BadTagName { name: String, reason: &'static str },
    /// The tagged version is not in the lineage of the branch.
    #[error(
        "tag \"{name}\" belongs to branch \"{of}\", and branch \"{branch}\" does not have that version: open \"{of}\", \
         or name it as the branch"
    )]
    TagOfAnother {
        name: String,
        of: String,
        branch: String,
    },
    /// The text is not a valid retention.
    #[error(
        "\"{asked}\" is neither a number of versions nor a time such as '30 days' or '12 hours'. A size is the second \
         argument, as in maniac_retain(NULL, '5 GB')"
    )]
    BadRetention { asked: String },
    /// The text is not a valid compression setting.
    #[error("{reason}")]
    BadCompression { reason: String },
    /// The checkpoint that holds the pages of a bulk transaction is missing or unreadable.
    #[error(
        "the pages of version {version} of {path} are in checkpoint {checkpoint}, which is missing or corrupt. Run \
         maniac fsck, and restore its files from a backup"
    )]
    MissingCheckpoint {
        path: PathBuf,
        version: Version,
        checkpoint: Version,
    },
    /// The version has been pruned under the retention setting, or a size limit.
    #[error(
        "{asked} of {path} is no longer retained: the oldest retained version is {oldest} ({since}). {}, and \
         maniac_tag(name) keeps a version permanently",
        cause.advice()
    )]
    HistoryPruned {
        path: PathBuf,
        asked: String,
        oldest: Version,
        since: String,
        cause: PruningCause,
    },
    /// The bucket that may have an older version cannot be read.
    #[error(
        "the local history starts at version {oldest}, and the bucket with the older one cannot be read (later \
         versions do not need it): {reason}"
    )]
    Archive {
        oldest: Version,
        kind: Kind,
        reason: String,
    },
    /// The history cannot be erased up to this version.
    #[error("cannot erase the history of {path} before version {version}: {reason}")]
    CannotErase {
        path: PathBuf,
        version: Version,
        reason: String,
    },
    /// Another connection writes to this branch; try again when it is done.
    #[error("another connection is writing to branch \"{branch}\"{}", holder.as_ref().map_or(String::new(), |holder| format!(": {holder}")))]
    Busy {
        branch: String,
        holder: Option<String>,
    },
    /// No leader with a quorum has recently confirmed the node's state, so a read might be old.
    #[error(
        "{path} may be behind its cluster, so only PRAGMA maniac_read = 'local' can read it: {reason}"
    )]
    NotCurrent {
        path: PathBuf,
        reason: String,
        /// True if the node cannot catch up until a person starts or replaces it.
        is_final: bool,
    },
    /// The cluster cannot grant a write lease; retry when it has a leader.
    #[error(
        "nothing was committed, since the cluster granted no write lock ({reason}): try again later, or wait with \
         PRAGMA busy_timeout"
    )]
    NoLeader { reason: String },
    /// A new node can neither found nor join its cluster yet.
    #[error("this node waits for its cluster: {reason}")]
    AwaitingMembers { reason: String },
    /// The transaction was built on a version that is no longer the head; roll back and start over.
    #[error(
        "branch \"{branch}\" has moved on from version {base} to {head}: roll back and run the transaction again"
    )]
    Stale {
        branch: String,
        base: Version,
        head: Version,
    },
    /// The page size, in bytes, differs from that of the store.
    #[error(
        "pages of this store have {store} bytes, not {asked}: import into a new store to change the page size"
    )]
    PageSize { store: u32, asked: u32 },
    /// The path cannot be the destination of a backup.
    #[error("{path} cannot be the destination of a backup: {reason}")]
    BadTarget { path: PathBuf, reason: String },
    /// The backup failed its verification.
    #[error(
        "the backup of {path} failed its verification and was removed: {reason}. Check the store with maniac_fsck"
    )]
    BadBackup { path: PathBuf, reason: String },
    /// Corruption remains after a rebuild has repaired all that it can.
    #[error(
        "{path} has {issues} corrupt locations that cannot be repaired, the first in {first}. SELECT * FROM \
         maniac_fsck lists them; restore a backup, or continue without that data"
    )]
    Unrecoverable {
        path: PathBuf,
        issues: usize,
        first: String,
    },
    /// This process has no way to download the remaining pages.
    #[error(
        "{path} has some of its pages in a bucket, which this program can't read: open it in SQLite, and run SELECT \
         maniac_fetch()"
    )]
    PartlyDownloaded { path: PathBuf },
    /// A cluster operation failed.
    #[error("{reason}")]
    Cluster { reason: String },
    /// The configuration or the state of the node does not allow the operation.
    #[error("{reason}")]
    BadNode { reason: String },
    /// The node cannot confirm that it shows all acknowledged commits.
    #[error(
        "{path} is a node of a cluster, and cannot confirm that version {version} is the newest commit. Start the \
         node and a majority of the cluster. If the cluster is lost, or this is a copy, stop the node and run \
         `maniac cluster recover`, or maniac_cluster_recover(path)"
    )]
    Unconfirmed { path: PathBuf, version: Version },
    /// The outcome of a cluster commit is unknown: the transaction may still take effect.
    #[error(
        "the cluster has not answered in time ({reason}): the transaction may be committed, now or later. Check whether it \
         is before you run it again"
    )]
    InDoubt { reason: String },
    /// A capture's write would take the space that is kept for its application.
    #[error(
        "following is paused, because {} would leave less than its min_free of {:.1} MB on the disk. It resumes \
         when there is space: free some, let pending uploads finish, lower min_free with maniac_retain, or use a \
         store on another disk",
        path.display(),
        *min_free as f64 / 1e6
    )]
    LowSpace { path: PathBuf, min_free: u64 },
    /// The caller cancelled the operation.
    #[error("{what} was interrupted")]
    Interrupted { what: &'static str },
}

impl From<ChunkError> for StoreError {
    fn from(error: ChunkError) -> StoreError {
        let log = match error {
            ChunkError::Io {
                path,
                action,
                source,
            } => LogError::Io {
                path,
                action,
                source,
            },
            ChunkError::Corrupt {
                path,
                offset,
                reason,
            } => LogError::Corrupt {
                path,
                offset,
                reason,
            },
            ChunkError::NoDataKey { path, reason } => LogError::NoDataKey { path, reason },
            ChunkError::Format { path, format } => LogError::Format { path, format },
        };
        log.into()
    }
}

impl StoreError {
    /// Returns the class of the error, from which hosts derive their error codes.
    pub fn kind(&self) -> Kind {
        match self {
            StoreError::Log(error) => error.kind(),
            StoreError::Archive { kind, .. } => *kind,
            StoreError::NotFound { .. }
            | StoreError::PlainFile { .. }
            | StoreError::NoSuchBranch { .. }
            | StoreError::BranchDropped { .. }
            | StoreError::NoTemporaryBranch { .. }
            | StoreError::TemporaryBranchEnded { .. }
            | StoreError::Future { .. }
            | StoreError::BeforeHistory { .. }
            | StoreError::WrongClock { .. }
            | StoreError::InGap { .. }
            | StoreError::NoSuchTag { .. }
            | StoreError::HistoryPruned { .. }
            | StoreError::PartlyDownloaded { .. } => Kind::NotFound,
            StoreError::BranchExists { .. } | StoreError::TagExists { .. } => Kind::Exists,
            StoreError::BadBranchName { .. }
            | StoreError::BadTagName { .. }
            | StoreError::TagOfAnother { .. }
            | StoreError::BadRetention { .. }
            | StoreError::BadCompression { .. }
            | StoreError::CannotDrop { .. }
            | StoreError::CannotErase { .. }
            | StoreError::BadVersionRef { .. }
            | StoreError::BadKey { .. }
            | StoreError::PageSize { .. }
            | StoreError::BadTarget { .. }
            | StoreError::BadNode { .. } => Kind::Input,
            StoreError::Unconfirmed { .. } | StoreError::NotCurrent { .. } => Kind::Unavailable,
            StoreError::BadBackup { .. } | StoreError::MissingCheckpoint { .. } => Kind::Corrupt,
            StoreError::Busy { .. }
            | StoreError::NoLeader { .. }
            | StoreError::AwaitingMembers { .. } => Kind::Busy,
            StoreError::Stale { .. } | StoreError::TemporaryBranchStale { .. } => Kind::Stale,
            StoreError::Unrecoverable { .. } => Kind::Corrupt,
            StoreError::LowSpace { .. } | StoreError::TemporaryBranchFull { .. } => Kind::Full,
            StoreError::Interrupted { .. } => Kind::Interrupted,
            StoreError::Cluster { .. } => Kind::Unavailable,
            StoreError::InDoubt { .. } => Kind::Undecided,
        }
    }

    /// Turns a failed read into `None`. An unsupported format remains an error, because ignoring
    /// such a file could lose data.
    pub(crate) fn readable<T>(read: Result<T, StoreError>) -> Result<Option<T>, StoreError> {
        match read {
            Ok(value) => Ok(Some(value)),
            Err(error) if error.kind() == Kind::NewerFormat => Err(error),
            Err(error) => {
                tracing::debug!(%error, "skipping an unreadable file");
                Ok(None)
            }
        }
    }

    /// Returns a closure for `map_err` that adds the path and the failed action to an I/O error.
    pub fn io(path: &Path, action: &'static str) -> impl FnOnce(io::Error) -> StoreError {
        let io = LogError::io(path, action);
        move |source| io(source).into()
    }

    pub(crate) fn corrupt(path: &Path, offset: u64, reason: impl Into<String>) -> StoreError {
        LogError::corrupt(path, offset, reason).into()
    }
}

pub(crate) fn before_history(branch: &str, asked: String, first: String) -> StoreError {
    StoreError::BeforeHistory {
        asked,
        branch: branch.to_owned(),
        first,
    }
}
