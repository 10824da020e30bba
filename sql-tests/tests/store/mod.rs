//! Stores: commits, crashes, retention and formats.

mod interrupts;
mod kill_nine;
mod live_copies;
mod older_formats;
mod shared_files;
mod wrong_clocks;
