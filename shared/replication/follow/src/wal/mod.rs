//! Follows a file in WAL mode.
//!
//! # Terms
//! - A WAL *restarts* when SQLite writes it again from its first frame, with a new *salt*.
//! - A *WAL generation* is the content of the WAL between two restarts.
//! - Frames are *backfilled* once a checkpoint has copied them to the database.

mod cursor;
mod files;
mod frame_queue;
mod index;
pub(crate) mod log_file;
pub(crate) mod reader;
