//! Brings a mirror to a state from which batches can be applied.
//!
//! ```text
//!   attach ─┬─ no state row ── inherit (from a predecessor), overlay ── initial load
//!           └─ state row ───── resume ── reload, if the mirror cannot continue
//!                                 └───── salvage, if a lake has lost files
//! ```

pub(crate) mod attach;
mod inherit;
pub(crate) mod named_tables;
pub(crate) mod overlay;
pub(crate) mod reload;
mod resume;
mod salvage;
pub(crate) mod summary;
mod upgrade;
