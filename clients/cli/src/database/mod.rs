//! The settings of one database, and the operations on it that several subcommands share.

pub(crate) mod bucket_note;
pub(crate) mod file_pattern;
pub(crate) mod histories;
pub(crate) mod journal_mode;
pub(crate) mod kept;
pub(crate) mod lease;
pub(crate) mod ownership;
pub(crate) mod rebuild;
pub(crate) mod restore;
pub(crate) mod settings;
pub(crate) mod staging;
