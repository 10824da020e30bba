//! Brings a mirror to a state from which batches can be applied.
//!
//! ```text
//!   call/      which mirror does a call mean, and with which options?
//!     │
//!   read       inspection, found, predecessor      what exists, as plain data
//!   plan       succession, plan, refusal           a pure function of that and the request
//!   execute    discard, create, resume, salvage, tier_conversion, upgrade
//! ```
//!
//! `run` takes one target through the three phases. A tiered mirror passes them twice, its lake
//! tier first. A running mirror whose lake has lost commits or files passes them again, and so does a
//! standby that takes over. `standby` decides beforehand whether a replica only follows its lake.
//!
//! # States and transitions
//!
//! | the target has | and | outcome |
//! |---|---|---|
//! | no mirror | no other schema has the mirror | create |
//! | no mirror | another schema has it | move |
//! | a mirror that is out of date | another schema has the newest definition | empty it, and move |
//! | a mirror | the source has its commit | resume |
//! | a mirror | the source has pruned its commit | reload |
//! | a mirror | the source lacks its commit, or is another one | refuse |
//! | a mirror | the call asks for a resync | resync |
//! | a mirror | another process on this machine runs it, and it has no replicas | refuse |
//! | a mirror that has lost metadata | | salvage |
//!
//! An existing mirror in a lake then gets tiers or leaves them, if its role has changed. `tests.rs`
//! has a row for each outcome and each refusal.

pub mod call;
mod checks;
mod create;
mod discard;
mod found;
mod given_mappings;
pub(crate) mod inherit;
mod inspection;
pub(crate) mod named_tables;
pub(crate) mod overlay;
mod plan;
pub(crate) mod predecessor;
mod refusal;
pub(crate) mod reload;
mod request;
mod resume;
pub(crate) mod run;
mod salvage;
mod standby;
mod succession;
mod suitability;
pub(crate) mod summary;
#[cfg(test)]
mod tests;
mod tier_conversion;
mod upgrade;
