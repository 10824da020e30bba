//! The log: entries in segment files, and `HEAD`, which tells all processes how far they go.
//!
//! ```text
//!   append ──> segment 1 | segment 2 | segment 3 ...      HEAD: visible <= written, durable <= written
//!              └─────── entries 1 2 3 4 5 ... ─────┘
//!   read <── cursor                    durable_to: one fsync for all who wait for one
//! ```
//!
//! It knows entries, versions and what is on disk. It carries the numbers of branches and pages, and does not interpret them.

mod append;
mod append_lock;
mod claims;
mod copy;
mod cursor;
mod draft;
mod entry;
mod error;
mod excerpt;
mod follow;
mod head;
mod inspect;
mod key;
mod lock;
mod log;
mod new_segment;
mod open;
mod recover;
mod replica;
mod replica_state;
mod reseal;
mod seal;
mod search;
mod segment;
mod shorten;
mod sync;
mod truncate;

pub use append::{Durability, Proposal, Written};
pub use copy::{CLOCK_TOLERANCE_MS, EntryCopy};
pub use cursor::{Cursor, Stretch};
pub use draft::{Draft, Prepared, StoredBytes};
pub use entry::{BranchNote, Defect, EntryKind, EntryRef, Form, FrameRef, Header, Stored, TagNote, TransactionNote};
pub use error::LogError;
pub use head::{Head, LogEnd, Losses};
pub use inspect::{Inspected, inspect};
pub use key::{Keys, open as open_key, open_key_file};
pub use lock::{LockFile, LockName};
pub use log::Log;
pub use maniac_base::StoreId;
pub use replica_state::{Adopted, Ballot, LogPoint, MembershipAt, ReplicaState};
pub use segment::{FORMAT, HEADER, Segment, TARGET_BYTES, segment_path};
pub use shorten::{last_entry, shorten};
