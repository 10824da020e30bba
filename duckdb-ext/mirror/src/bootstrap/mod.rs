//! Brings a mirror to a state from which batches can be applied.
//!
//! ```text
//!   attach ── succession: whose definition holds? ── suitability of a new target
//!     │                                           └─ discard, if a target is out of date
//!     ├─ no state row ── inherit (from a predecessor), overlay ── initial load
//!     └─ state row ───── resume ── reload, if the mirror cannot continue
//!                           └───── salvage, if a lake has lost files
//! ```

pub(crate) mod attach;
mod discard;
pub(crate) mod inherit;
pub(crate) mod named_tables;
pub(crate) mod overlay;
pub(crate) mod reload;
mod resume;
mod salvage;
mod succession;
mod suitability;
pub(crate) mod summary;
mod tier_conversion;
mod upgrade;
