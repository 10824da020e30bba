//! The options of a mirror, and its configuration file.
//!
//! ```text
//!   arguments of maniac_attach ─┐
//!   options of a [[mirror]] ────┴─ Arguments ─┐
//!   TOML ─ Document ─ Config ─────────────────┼─ Options ─ validate ─ the mirror
//!   the mirror's state row ─ Attachment ──────┘
//! ```
//!
//! [`Options`] is the only declaration of an option. The parameters of the SQL functions and
//! `docs/config.schema.json` are derived from it.

mod arguments;
mod attachment;
mod document;
mod file;
mod interval;
mod layers;
mod options;
mod schema;
mod tier_rules;
mod validate;
mod variables;

pub use arguments::{Arguments, CallOptions, parameters};
pub use attachment::{Attachment, TenantDefinition};
pub use document::Document;
pub use file::{Config, ViewConfig, mappings_from_text, mappings_to_text};
pub use interval::Interval;
pub use layers::Difference;
pub use options::{Limits, Mode, OptionError, Options, Scope};
pub use schema::{OptionInfo, OptionKind};
pub use tier_rules::{DAY_MS, TemperaturePolicy, TierRules, WarmUpRule};

#[cfg(test)]
mod tests;
