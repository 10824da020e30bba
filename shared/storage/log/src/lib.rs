//! The write-ahead log: entries in segment files, shared by processes through the file `HEAD`.
//!
//! [`Log`] is the entry point. It consists of `LogFiles` (segment files), `Syncer` (group commit)
//! and `Appender` (the append lock), which guards the `TailWriter` (writes and repairs).
//! [`ReplicaLog`], [`LogRekeying`] and [`LogShipping`] build on these parts for Raft, key rotation
//! and buckets.
//!
//! The log stores branch ids and pages, but does not interpret them: `maniac-store` builds
//! snapshots, branches and checkpoints from the entries. The documentation of [`Log`] has an
//! example that appends a [`NewEntry`], publishes it, and reads it back with a [`LogReader`].

#![warn(missing_docs)]

mod append_lock;
mod appender;
mod cipher;
mod compress;
mod compressed;
mod copied_log;
mod copy;
mod create;
mod entry;
mod error;
mod files;
mod head;
mod inode_claims;
mod inspect;
mod key;
mod lock;
mod log;
mod new_entry;
mod new_segment;
mod open_mode;
mod read_ahead;
mod recover;
mod reencrypt;
mod replica;
mod replica_state;
mod search;
mod segment;
mod segment_key;
mod shipping;
mod shorten;
mod sync;
mod tail;

pub use appender::BusyHandler;
pub use compress::{ClosedSegment, SegmentCompressor};
pub use compressed::footer::Footer;
pub use copied_log::{CopiedEnd, TAIL_SUFFIX, kept_tails};
pub use copy::{CLOCK_TOLERANCE_MS, EntryCopy};
pub use create::{create_joining_log, create_log, create_log_copy, log_exists, needs_recovery};
pub use entry::{
    BranchNote, Defect, EntryKind, EntryRef, Form, FrameRef, Header, ReusedIds, Stored, TagNote,
    TransactionNote,
};
pub use error::LogError;
pub use head::{Head, HeadFingerprint, LogEnd, TruncationCount};
pub use inspect::{Inspected, inspect};
pub use key::{Keys, open as open_key, open_key_file};
pub use lock::{LockFile, LockName};
pub use log::Log;
pub use log::reader::{Cursor, LogReader};
pub use log::suspend::SuspendedLog;
pub use maniac_base::StoreId;
pub use new_entry::{NewEntry, Prepared, StoredBytes};
pub use open_mode::OpenMode;
pub use reencrypt::LogRekeying;
pub use replica::ReplicaLog;
pub use replica_state::{Adopted, Ballot, LogPoint, MembershipAt, ReplicaState};
pub use segment::{
    FORMAT, HEADER, Segment, SegmentInfo, TARGET_BYTES, footer_of, is_same_segment, segment_path,
};
pub use shipping::LogShipping;
pub use shorten::{last_entry, shorten, visit_headers};
pub use tail::{AppendedRange, Durability, Proposal};
