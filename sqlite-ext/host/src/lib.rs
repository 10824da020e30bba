//! Runs SQL on the host's SQLite, for merges, migrations and the router.
//!
//! Those crates take a connection and a [`Branch`], and reach the VFS only through [`Vfs`]. See
//! docs/design/code.md#layers.
//!
//! The crate has the helpers that they share, and makes no decisions about their work:
//!
//! - [`Connection`] runs only typed SQL.
//! - [`Atomic`] wraps an operation in a transaction or a savepoint.
//! - [`edit_draft`] runs SQL on a private copy of a snapshot.
//! - [`private_connection`] opens further connections to a store.
//! - [`Cause`] classifies the errors for which SQLite has only a message.

#![warn(missing_docs)]

mod branch;
mod connection;
mod draft;
mod error;
mod foreign_key;
mod messages;
pub mod private_connection;
pub mod syntax;
mod temp_triggers;
mod transaction;
mod values;

pub use branch::{Branch, Vfs};
pub use connection::{Connection, placeholders};
pub use draft::{DraftFile, edit_draft};
pub use error::HostError;
pub use foreign_key::{ForeignKey, ReferentialAction};
pub use messages::{
    Cause, error_in_object, is_constraint, is_missing_column, is_refusal, needs_extension,
};
pub use transaction::Atomic;
pub use values::{base_value, encoded, row_values, sql_value};

#[cfg(test)]
mod tests;
