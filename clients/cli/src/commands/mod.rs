//! The subcommands that run once and exit. The services are in `serve` and `run`.

pub(crate) mod advice;
pub(crate) mod cluster;
pub(crate) mod diff;
pub(crate) mod erase;
pub(crate) mod history;
mod later_commits;
pub(crate) mod log;
pub(crate) mod maintenance;
pub(crate) mod merge;
pub(crate) mod migrate;
pub(crate) mod restore;
pub(crate) mod sync;
pub(crate) mod transfer;
pub(crate) mod undo;
