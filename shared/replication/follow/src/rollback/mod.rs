//! Follows a file that has a rollback journal, or none.

pub mod freelist;
pub mod journal_file;
mod journals;
pub mod reader;
