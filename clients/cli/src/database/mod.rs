//! The settings of one database, and the operations on it that several subcommands share.

pub mod bucket_note;
pub mod file_pattern;
pub mod histories;
pub mod journal_mode;
pub mod kept;
pub mod lease;
pub mod ownership;
pub mod rebuild;
pub mod restore;
pub mod settings;
pub mod staging;
