//! What the two halves of a tiered mirror share: a native one that takes the stream, and one in a lake that is flushed now and
//! then. Each has an applier and a thread. See docs/design/060-tiers.md.
//!
//! ```text
//!   store ──> hot half (target/hot) ── rows since the last flush, mappings ──> link
//!         └─> lake half (target/lake) ── survey: snapshot, version, what is old ──┘
//! ```
//!
//! - `rules`: what the user has chosen
//! - `axis`: what the ranges of a table are ranges of
//! - `link`: what the halves tell each other
//! - `survey`: the lake's tables at one snapshot
//! - `temperature`: which slices of tables are in demand

mod axis;
mod link;
mod rules;
mod survey;
mod temperature;

pub use axis::{Axis, time_column, time_in, time_position, time_within};
pub use link::{Link, READ_FILTER, Reads};
pub use rules::{Policy, Rules, Season};
pub use survey::{File, LakeTable, Survey};
pub use temperature::Reading;
