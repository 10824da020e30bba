//! Determines whether SQLite's values can be recovered from a mirror's column.
//!
//! A mirror's conversions merge values: 1 and '1' in a VARCHAR, or two spellings of one TIMESTAMP.
//! They can be inverted if all values of a column have the same representation in SQLite.

use super::ColumnType;
use super::convert::{Cell, EXACT_IN_DOUBLE, Fitted, fit, is_utf8};
use super::time::MICROS_PER_DAY;
use super::time_format::TimeFormat;
use crate::error::Result;
use crate::source::{BorrowedValue as Value, Reader};

/// The largest power of ten that a double represents exactly.
const MAX_EXACT_SCALE: u8 = 22;

/// The form in which SQLite stores the values of a column.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Representation {
    /// Text in valid UTF-8 without NUL, as DuckDB prints the mirror's value.
    Text,
    /// Integers.
    Integer,
    /// Finite reals.
    Real,
    /// Integers and fractional reals below 2^53, as in a column with NUMERIC affinity.
    Numeric,
    /// Blobs.
    Blob,
    /// Text in one format.
    Time(TimeFormat),
    /// Text in [`TimeFormat::SECONDS`] with up to six further digits. Only the time is recovered.
    Instant,
    /// Integers that count seconds since 1970.
    UnixSeconds,
}

impl Representation {
    /// Returns true if the value has this form, and can be recovered from a column of this type.
    fn recovers(self, value: &Value<'_>, column: ColumnType) -> bool {
        use {ColumnType as T, Representation as R};
        // `fit` converts the value to the column's type, as the mirror does. A value that does not
        // fit is not in the column.
        let Some(fitted) = fit(value, column) else {
            return false;
        };
        // The mirror stores a TIMESTAMP as microseconds and a DATE as days since 1970, and a
        // DECIMAL without its point. The zero is a placeholder for values that are stored
        // otherwise.
        let integer = if let Fitted::Cell(Cell::Integer(integer)) = fitted {
            integer
        } else {
            0
        };
        let is_small = |number: f64| number.abs() < EXACT_IN_DOUBLE as f64;
        // DuckDB converts a small DECIMAL to a DOUBLE by one division.
        let converts_to = |number: f64| {
            let unscaled = if let Fitted::Cell(Cell::Wide(wide)) = fitted {
                wide as f64
            } else {
                integer as f64
            };
            match column {
                T::Decimal {
                    scale: scale @ ..=MAX_EXACT_SCALE,
                    ..
                } => is_small(unscaled) && unscaled / 10u128.pow(scale.into()) as f64 == number,
                _ => matches!(column, T::Double | T::Varchar) && number.is_finite(),
            }
        };
        match (self, value, column) {
            // The mirror converts a GeoPackage geometry to plain WKB, so only an unchanged blob can
            // be recovered.
            (R::Blob, Value::Blob(bytes), T::Wkb) => fitted.cell() == Cell::Bytes(bytes),
            (_, Value::Null, _)
            | (R::Integer, Value::Integer(_), _)
            | (R::Blob, Value::Blob(_), _) => true,
            (R::Real, Value::Real(number), _) => converts_to(*number),
            // A whole real could not be distinguished from an integer in such a column.
            (R::Numeric, Value::Real(number), _) => number.fract() != 0.0 && converts_to(*number),
            (R::Numeric, Value::Integer(number), _) => {
                is_small(*number as f64) && converts_to(*number as f64)
            }
            // DuckDB prints a UUID in lower case, and a TIME without a fraction as `HH:MM:SS`.
            (R::Text, Value::Text(text), T::Uuid) => !text.iter().any(u8::is_ascii_uppercase),
            (R::Text, Value::Text(text), T::Time) => text.len() == "00:00:00".len(),
            (R::Text, Value::Text(text), _) => is_utf8(text) && !text.contains(&0),
            (R::Time(format), Value::Text(text), T::Date) => {
                format.matches(text, integer * MICROS_PER_DAY)
            }
            (R::Time(format), Value::Text(text), _) => format.matches(text, integer),
            (R::Instant, Value::Text(text), _) => TimeFormat::matches_any_fraction(text, integer),
            (R::UnixSeconds, Value::Integer(seconds), _) => {
                seconds.checked_mul(1_000_000) == Some(integer)
            }
            _ => false,
        }
    }
}

/// The representations that all values seen in a column have in common.
///
/// A column's *profile* starts with all representations that its type allows, and each value
/// removes those that it contradicts. Translated views and routed queries rely on a remaining one
/// to answer as SQLite would.
#[derive(Clone, Debug)]
pub struct ColumnProfile {
    column_type: ColumnType,
    candidates: Vec<Representation>,
}

impl ColumnProfile {
    /// Returns the profile of an empty column with this type in the mirror.
    pub fn new(column_type: ColumnType) -> ColumnProfile {
        use {ColumnType as T, Representation as R};
        let candidates = match column_type {
            T::Boolean | T::BigInt | T::HugeInt => vec![R::Integer],
            T::Double | T::Decimal { .. } => vec![R::Real, R::Integer, R::Numeric],
            T::Varchar => vec![R::Text, R::Integer, R::Real, R::Numeric],
            T::Untyped | T::Json | T::Uuid | T::Time => vec![R::Text],
            T::Blob | T::Wkb => vec![R::Blob],
            T::Vector(_) | T::CoreDataTime | T::CoreDataTimeTz => Vec::new(),
            T::Date => vec![R::Time(TimeFormat::DATE)],
            T::Timestamp | T::TimestampTz => TimeFormat::all()
                .map(R::Time)
                .chain([R::Instant, R::UnixSeconds])
                .collect(),
        };
        ColumnProfile {
            column_type,
            candidates,
        }
    }

    /// Returns the type for which the profile was made.
    pub fn column_type(&self) -> ColumnType {
        self.column_type
    }

    /// Adds a value of the source.
    pub fn add(&mut self, value: &Value<'_>) {
        self.candidates
            .retain(|candidate| candidate.recovers(value, self.column_type));
    }

    /// Adds a reader's values, with one profile for each of its columns, until none is recoverable.
    ///
    /// # Errors
    /// Fails if a page cannot be read.
    pub fn add_all(profiles: &mut [ColumnProfile], reader: &mut dyn Reader) -> Result<()> {
        reader.read_while(&mut |rows| {
            for (index, profile) in profiles.iter_mut().enumerate() {
                let values = rows.column(index);
                for row in 0..rows.len() {
                    profile.add(&values.value(row));
                }
            }
            profiles
                .iter()
                .any(|profile| profile.representation().is_some())
        })
    }

    /// Returns true if the values can be recovered with their spelling.
    pub fn is_lossless(&self) -> bool {
        !matches!(self.representation(), None | Some(Representation::Instant))
    }

    /// Returns the representation of all values, or `None` if they cannot be recovered.
    pub fn representation(&self) -> Option<Representation> {
        self.candidates.first().copied()
    }
}
