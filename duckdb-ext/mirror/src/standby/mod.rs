//! What a mirror does while another [replica](crate::replica) writes its lake.
//!
//! ```text
//!   lake ── follow ──> the lake tier's state, an inventory, the definition ── adopt ──> hot tier
//! ```
//!
//! `member` connects the mirror with its heartbeat. The attach and the takeover of a standby are in
//! `attach/`.

pub(crate) mod adopt;
pub(crate) mod follow;
mod member;

pub use member::join;
