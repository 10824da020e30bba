//! The store: a directory with an append-only log that *is* the database, and what is derived from it in memory.
//!
//! ```text
//!   Transaction ──append──> log/*.wals ──refresh──> Index ──lookup──> Snapshot
//!                             │  └─checkpoint──> chunks/*.pack ─────────┘ (immutable)
//!                           HEAD: how far the log goes, seen by every process
//! ```
//!
//! It knows pages, branches and versions. It knows nothing of SQLite, DuckDB or what lies in a page.

mod admit;
mod branches;
mod checkpoint;
mod clock_file;
mod cluster;
mod commit;
mod copies;
mod epoch;
mod epochs;
mod error;
mod fsck;
mod held;
mod index;
mod lock;
mod manifests;
mod moment;
mod open;
mod rebuild;
mod rekey;
mod retain;
mod retention;
mod snapshot;
mod status;
mod store;
mod stream;
mod tail_cache;
mod timeline;

pub use branches::Branch;
pub use checkpoint::gc::Garbage;
pub use checkpoint::prune::Needless;
pub use checkpoint::write::Checkpoint;
pub use cluster::Base;
pub use commit::entries::{Commit, Payload};
pub use commit::id::{CommitId, Held};
pub use commit::spill::SpillFile;
pub use commit::tail::Stages;
pub use commit::transaction::{ROUND, Transaction, WriteLock};
pub use commit::write_queue::Turn;
pub use copies::elsewhere::{ORIGIN, bring_with};
pub use copies::install::{Image, Incoming};
pub use copies::remote::{Remote, RemoteSetting, Shipped};
pub use copies::shipping::{CHECKPOINT_EVERY, CheckpointFiles, LogPiece, LogPlace};
pub use error::StoreError;
pub use fsck::{Flaw, fsck};
pub use lock::{Task, TaskLock};
pub use maniac_chunk::{Compression, Method};
pub use maniac_log::{Durability, EntryKind, FORMAT, Header, LogError, Losses, StoreId};
pub use maniac_seal::{GivenKey, KeyChoice, MasterKey, set_process_key};
pub use moment::{Moment, time_text};
pub use open::OpenOptions;
pub use retention::{Retention, Tag};
pub use snapshot::Snapshot;
pub use status::Status;
pub use store::{Acknowledged, Cluster, Lease, Limits, OnWritten, Store};
pub use stream::{Entries, Entry, Unreadable};
pub use timeline::TimeSearch;
