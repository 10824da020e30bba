//! Follows a file that has a rollback journal, or none.

mod freelist;
pub mod journal_file;
mod journals;
pub mod reader;
