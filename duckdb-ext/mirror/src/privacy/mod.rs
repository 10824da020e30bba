//! Keeps a mirror no more open than its source, and masks values with a secret key.
//!
//! The tables and columns that a mirror may show are a matter of its
//! [`Lineage`](maniac_model::schema::Lineage).

pub(crate) mod encryption;
pub(crate) mod mask;
pub(crate) mod permissions;
pub(crate) mod wal;
