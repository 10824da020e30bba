//! Follows a file that has a rollback journal, or none.

pub(crate) mod freelist;
pub(crate) mod journal_file;
mod journals;
pub(crate) mod reader;
