//! Follows a file in WAL mode.

mod cursor;
mod files;
mod frame_queue;
mod index;
pub mod log_file;
pub mod reader;
