//! Brings a mirror to a state from which batches can be applied.
//!
//! ```text
//!   attach ─┬─ no state row ── inherit (from a predecessor), overlay ── initial load
//!           └─ state row ───── resume ── reload, if the mirror cannot continue
//!                                 └───── salvage, if a lake has lost files
//! ```

pub mod attach;
mod inherit;
pub mod named_tables;
pub mod overlay;
pub mod reload;
mod resume;
mod salvage;
pub mod summary;
mod upgrade;
