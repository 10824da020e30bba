//! The `maniac` VFS, which routes SQLite's file operations to a `Database` or a `Journal`.
//!
//! Temporary files and super-journals go to the platform's VFS. A panic is caught at the C boundary
//! and becomes an error, which fails any commit in progress.
//!
//! The VFS that ours wraps is its *parent*. A *super-journal* is the file by which SQLite commits
//! several databases atomically. The stores among them wait in a *group* of its name.
//!
//! A second VFS, `maniac-default`, serves hosts that cannot select a VFS. It opens the names of
//! stores (see `uri`), and forwards all other names to the previous default VFS:
//!
//! ```text
//!   name            maniac     maniac-default
//!   shop.maniac     a store    a store
//!   plain.db        a store    the previous default VFS
//! ```

#![allow(unsafe_code)]

mod busy_handler;
mod database;
mod file;
mod journal;
mod journal_names;
mod names;
mod open;
mod parent;
mod private_cache;
mod register;
mod statement;
mod temporary;
mod uri;
mod vacuum_into;
mod waiting;

pub(crate) use database::{Database, PROCESS, finish_uploads};
pub(crate) use file::{session_of, temporary_branch_of};
pub(crate) use parent::platform_name;
pub(crate) use register::{become_default, register};
pub(crate) use uri::Request;
pub(crate) use waiting::{find_is_interrupted, is_interrupted, is_reader_interrupted};
