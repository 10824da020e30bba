//! Opens the application's files, and reports their changes in order.

pub mod app_file;
pub mod database;
pub mod events;
pub mod watcher;
