//! Maps SQLite's declared types to column types, and converts SQLite's values to them without loss.
//! Mirrors and change events share both. See `docs/reference/types.md`.
//!
//! Start with [`ColumnType::of_declared`] and [`convert::fit`]. The crate only reports that a value
//! does not fit its type. What happens to such a value, and writing to DuckDB, is up to the caller.
//!
//! A DECIMAL(`width`, `scale`) has `width` digits, of which `scale` follow the point. Its
//! *unscaled* value is those digits as an integer.
//!
//! ```
//! use maniac_base::Value;
//! use maniac_types::ColumnType;
//! use maniac_types::convert::{Cell, fit};
//!
//! let column = ColumnType::of_declared("DATE");
//!
//! // A date becomes a number of days since 1970-01-01.
//! let leap_day = Value::text("2024-02-29");
//! assert_eq!(fit(&leap_day, column).unwrap().cell(), Cell::Integer(19_782));
//!
//! // SQLite accepts any value in such a column, but this one does not fit.
//! assert!(fit(&Value::text("yesterday"), column).is_none());
//! ```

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
