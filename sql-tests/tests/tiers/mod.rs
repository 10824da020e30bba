//! Tiered mirrors.

mod cold_files;
mod tier_readers;
mod tier_times;
