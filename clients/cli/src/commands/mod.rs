//! The subcommands that run once and exit. The services are in `serve` and `run`.

pub mod advice;
pub mod cluster;
pub mod diff;
pub mod erase;
pub mod history;
pub mod log;
pub mod maintenance;
pub mod merge;
pub mod migrate;
pub mod restore;
pub mod sync;
pub mod transfer;
pub mod undo;
