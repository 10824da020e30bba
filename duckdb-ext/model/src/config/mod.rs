//! A mirror's TOML configuration: the options of `maniac_attach`, table mappings, and views.

mod document;
mod sections;
mod value;

pub use document::{Document, stored_config_error};
pub use sections::{Config, KeyResult, Limits, Mode, Tiers, ViewConfig, resolved, resolved_all};
pub use value::ConfigValue;

#[cfg(test)]
mod tests;
