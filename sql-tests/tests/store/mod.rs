//! Stores: commits, crashes, retention and formats.

mod file_controls;
mod incremental_blobs;
mod interrupts;
mod kill_nine;
mod live_copies;
mod older_formats;
mod shared_files;
mod wrong_clocks;
