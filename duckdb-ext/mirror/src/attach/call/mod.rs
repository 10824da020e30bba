//! Decides which mirror a call of `maniac_attach` means, and with which options.
//!
//! ```text
//!   given ── finder, existing ── resolve ── running: is it the same mirror?
//!   (the     (what runs or is    (source,
//!   call)     stored)            options, target)
//! ```
//!
//! Start from [`ResolvedCall::of_call`]. See docs/design/mirrors.md#stored-mirrors.

mod base_mirror;
mod config_file;
mod existing;
mod finder;
mod given;
mod host;
mod resolve;
mod running;
#[cfg(test)]
mod tests;

pub use base_mirror::fork_of;
pub use config_file::ConfigFile;
pub use existing::{Candidate, Existing};
pub use finder::unnamed_source;
pub use given::Call;
pub use host::Host;
pub use resolve::{ResolvedCall, resume_options};
pub use running::check_matches;
