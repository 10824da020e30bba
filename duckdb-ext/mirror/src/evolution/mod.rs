//! Changes a table's mapping or a view's query while the mirror runs
//! (docs/design/mappings.md#evolution).
//!
//! A shadow is built between batches, and replaces the live table in one transaction. The old table
//! is kept for a while; a rollback treats it as the shadow and swaps again.
//!
//! Only the request and its stage are stored. After a restart, a shadow table is filled again.

pub(crate) mod driver;
mod shadow;
