//! Opens the application's files, and reports their changes in order.

pub(crate) mod app_file;
pub(crate) mod database;
pub(crate) mod events;
pub(crate) mod watcher;
