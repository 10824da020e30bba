//! What a mirror's user writes down for it, as TOML: the parameters of `maniac_attach`, in sections, and the forms of its tables.
//!
//! ```text
//!   sections    the keys and their values
//!   document    the text, and where in it a key is
//!   written     values as they are written, with variables of the environment
//! ```

mod document;
mod sections;
mod written;

pub use document::{Document, unusable};
pub use sections::{Config, Limits, Mode, OfKey, Tiers, ViewText, resolved, resolved_all};
pub use written::Written;

#[cfg(test)]
mod tests;
