//! A versioned page store: an append-only log, its checkpoints, and indexes derived from them.
//!
//! ```text
//!   Transaction ──append──> log/*.wals ──refresh──> Index ──lookup──> Snapshot
//!                             │  └─checkpoint──> chunks/*.pack ─────────┘ (immutable)
//!                           HEAD: how far the log goes, seen by every process
//! ```
//!
//! The crate handles pages, branches and versions, and does not interpret the content of a page.
//! It leaves the log's format to `maniac_log`, and that of packs to `maniac_chunk`. It uses no
//! network: a cluster comes in through the [`Cluster`] trait, and a bucket's client works with
//! [`ReplicationSource`] and [`ReplicationTarget`].
//!
//! Start at [`Store`], whose page shows a commit. A [`Snapshot`] reads a branch at a version, a
//! [`Transaction`] collects the pages of a commit, and [`Refs`] manages branches and tags.
//!
//! ```
//! use maniac_base::BranchId;
//! use maniac_store::{OpenOptions, Store};
//!
//! let directory = tempfile::tempdir()?;
//! let options = OpenOptions { create: true, ..OpenOptions::default() };
//! let store = Store::open(&directory.path().join("shop.maniac"), options)?;
//!
//! let dev = store.refs().create_branch("dev", "main", None)?;
//! assert_eq!(dev.parent, Some(BranchId::MAIN));
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```
//!
//! Each row below depends only on itself and on the rows under it:
//!
//! ```text
//!   Backup, Rebuilder, Fsck, ReplicationTarget
//!   Refs, Settings, GarbageCollector, SpaceGuard, KeyRotation
//!   Appender, WriteLock, Transaction
//!   Checkpointer, Rebaser, ClusterNode, ReplicationSource
//!   Store, Snapshot, the idle stores
//!   Pruner, UploadState, TailReader, CommitClock, PendingCommits, the schedulers
//!   EpochSet, Epoch, Index, Manifest
//! ```

#![warn(missing_docs)]

mod api;
mod archive;
mod backup;
mod checkpoint;
mod clock_file;
mod cluster_node;
mod commit;
mod compression_scheduler;
mod conflict;
mod copied_store;
mod corruption_marker;
mod dropped_branches;
mod early_pruning;
mod entries;
mod epoch;
mod epoch_set;
mod erasure_marker;
mod error;
mod files;
mod followed_file;
mod free_space;
mod fsck;
mod idle;
mod index;
mod key_rotation;
mod limits;
mod lock;
mod manifests;
mod open;
mod open_state;
mod outdated_files;
mod permissions;
mod rebuild;
mod recoveries;
mod refs;
mod replication;
mod reserve;
mod retention;
mod scheduler;
mod settings;
mod size_limits;
mod snapshot;
mod space_guard;
mod spill;
mod staging;
mod status;
mod store;
mod tail_cache;
mod tail_reader;
mod temporary;
mod time_search;
mod upload_state;
mod version_ref;
mod wait;

pub use archive::{ArchiveReader, ArchiveRequest, Archived};
pub use backup::Backup;
pub use checkpoint::checkpointer::{Checkpoint, Checkpointer};
pub use checkpoint::eraser::{Eraser, ErasurePlan, Holder};
pub use checkpoint::gc::{Garbage, GarbageCollector};
pub use checkpoint::pruner::Pruner;
pub use checkpoint::rebase::Rebaser;
pub use cluster_node::{BaseState, ClusterNode, Stages};
pub use commit::appender::Appender;
pub use commit::encode::{Commit, Payload};
pub use commit::holders::{LockHolder, NodeName};
pub use commit::id::{CommitId, PendingCommit};
pub use commit::lease_wait::LeaseAttempt;
pub use commit::transaction::{Transaction, VerifiedPages};
pub use commit::write_lock::{WRITERS_PER_ROUND, WriteLock};
pub use commit::write_queue::QueueTicket;
pub use corruption_marker::CorruptionMarker;
pub use early_pruning::PruningCause;
pub use entries::{Entries, Entry, Unreadable};
pub use epoch_set::SnapshotHolder;
pub use error::StoreError;
pub use followed_file::FollowedFile;
pub use free_space::waive_min_free;
pub use fsck::{Fsck, FsckIssue, fsck};
pub use index::MergedBranch;
pub use index::{MAX_BASE_DEPTH, Parents};
pub use key_rotation::KeyRotation;
pub use limits::Limits;
pub use lock::{Task, TaskLock};
pub use maniac_chunk::{Compression, Method};
pub use maniac_crypto::{GivenKey, KeyChoice, MasterKey, set_process_key};
pub use maniac_log::{
    BusyHandler, Durability, EntryKind, FORMAT, HeadFingerprint, Header, LogError, ReusedIds,
    StoreId, TruncationCount,
};
pub use open::OpenOptions;
pub use permissions::Permissions;
pub use rebuild::Rebuilder;
pub use refs::{Branch, RESERVED_PREFIX, Refs, STAGING_BRANCH};
pub use replication::install::{CheckpointImage, IncomingCheckpoint};
pub use replication::partial::{ORIGIN, PartialDiskOpener};
pub use replication::source::{
    CHECKPOINT_UPLOAD_BYTES, CheckpointFiles, LogPosition, LogSlice, ReplicationSource,
};
pub use replication::target::ReplicationTarget;
pub use retention::{Retention, Tag};
pub use settings::Settings;
pub use size_limits::SizeLimits;
pub use snapshot::{Draft, MergeBases, Snapshot};
pub use space_guard::{SpaceClaim, SpaceGuard};
pub use spill::SpillFile;
pub use staging::check_staging;
pub use status::{HistoryStatus, Status};
pub use store::{Acknowledged, Cluster, Lease, OnWritten, Store};
pub use temporary::{Ending, TemporaryBranch, TemporaryOwner, TemporaryView};
pub use time_search::TimeSearch;
pub use upload_state::{
    DivergedCount, PossibleLoss, Remote, RemoteSetting, UploadProgress, UploadRecord, UploadState,
};
pub use version_ref::{TEMPORARY_PREFIX, VersionRef, time_text};
