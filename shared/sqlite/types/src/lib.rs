//! The types that declarations stand for, and the conversion of SQLite's values to them. Mirrors
//! and change events share both. See `docs/reference/types.md`.

pub mod convert;
pub mod decimal;
mod geopackage;
mod json;
mod jsonb;
pub mod time;
mod types;
mod vector;

pub use types::ColumnType;
pub use vector::Element;
