//! Follows a file in WAL mode.

mod cursor;
mod files;
mod frame_queue;
mod index;
pub(crate) mod log_file;
pub(crate) mod reader;
