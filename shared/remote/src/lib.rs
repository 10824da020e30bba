//! Copies of a store in object storage: how they get there, and back.
//!
//! ```text
//!   log, checkpoints ──upload──> Bucket: root ──> index ──> pieces of the log, manifests, packs ──restore──> a directory
//! ```
//!
//! What is in a bucket is what is in the store's files, byte for byte, so that an encrypted store is encrypted there, too. Only
//! the root is ever changed.

mod background;
mod bring;
mod bucket;
mod checkpoint;
mod credentials;
mod error;
mod fetch;
mod fields;
mod garbage;
mod index;
mod known;
mod local_file;
mod partial;
mod place;
mod probe;
mod rebase;
mod replica;
mod restore;
mod root;
mod runtime;
mod salvage;
mod transport;
mod turn;
mod upload;
mod verify;

pub use background::{adopt, collect_garbage, connect, disconnect, finish, tend, verify, wait};
pub use error::RemoteError;
pub use garbage::BucketGarbage;
pub use partial::{Progress, bring_here, fetch_rest};
pub use place::asks_for_integrity_check;
pub use replica::{is_url, replica, replica_failure};
pub use restore::restore;
pub use verify::Verification;
