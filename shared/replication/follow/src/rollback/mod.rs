//! Follows a file that has a rollback journal, or none.
//!
//! # Terms
//! - The *target state* is the committed state that becomes the next version. It is read from the
//!   file with all later journals undone.
//! - A page of that state is *lost* if a later transaction may have overwritten it without a
//!   journal record.
//! - A journal is *active* once it has been synced, because only then may its transaction write the
//!   database.
//! - A transaction *spills* if it writes pages before its commit.
//! - A *late write* is a write to the database after its journal was removed.
//! - A *trunk page* of SQLite's freelist lists free pages, which are its *leaves*.

pub(crate) mod freelist;
pub(crate) mod journal_file;
mod journals;
pub(crate) mod reader;
