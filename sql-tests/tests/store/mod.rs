//! Stores: commits, crashes, retention and formats.

mod ageing;
mod cold_reads;
mod failed_commits;
mod file_controls;
mod foreign_names;
mod forks;
mod incremental_blobs;
mod interrupts;
mod kill_nine;
mod live_copies;
mod long_lived;
mod older_formats;
mod other_openers;
mod reconnects;
mod shared_files;
mod stored_history;
mod wrong_clocks;
