//! Lossless conversion of SQLite values to DuckDB column types.
//!
//! SQLite accepts any value in any column. A value *fits* if the column's DuckDB type can hold it
//! exactly, and the conversions return `None` otherwise.

use std::borrow::Cow;
use std::fmt::Write;

use super::ColumnType;
use super::decimal::{Decimal, MAX_WIDTH, plain_unscaled, unscaled_text};
use super::json::is_json;
use super::{geopackage, jsonb, time};
use maniac_base::Value;

/// A value in the physical representation of its column.
#[derive(Clone, Debug, PartialEq)]
pub enum Cell<'a> {
    /// NULL.
    Null,
    /// BOOLEAN.
    Bool(bool),
    /// BIGINT; microseconds of TIME and TIMESTAMP; days of DATE; a DECIMAL's unscaled value.
    Integer(i64),
    /// HUGEINT; a wide DECIMAL's unscaled value; a UUID's 128 bits.
    Wide(i128),
    /// DOUBLE.
    Double(f64),
    /// VARCHAR and JSON (valid UTF-8), BLOB; the little-endian elements of a vector.
    Bytes(&'a [u8]),
}

/// A converted value.
#[derive(Clone, Debug, PartialEq)]
pub enum Fitted<'a> {
    /// A value that needed no allocation.
    Cell(Cell<'a>),
    /// Text that the conversion produced.
    Made(String),
}

impl Fitted<'_> {
    /// Borrows the value as a cell.
    #[inline(always)]
    pub fn cell(&self) -> Cell<'_> {
        match self {
            Fitted::Cell(cell) => cell.clone(),
            Fitted::Made(text) => Cell::Bytes(text.as_bytes()),
        }
    }
}

/// DuckDB stores a DECIMAL of up to this many digits in 64 bits, and a wider one in 128.
const MAX_NARROW_WIDTH: u8 = 18;

/// A double represents all integers up to this magnitude exactly.
pub const EXACT_IN_DOUBLE: u64 = 1 << 53;

/// Returns true if the integer is within the range that a double represents exactly.
#[inline(always)]
pub fn is_exact(number: i64) -> bool {
    number.unsigned_abs() <= EXACT_IN_DOUBLE
}

/// Converts `value` to the type `column`, or returns `None` if it does not fit. Everything fits
/// VARCHAR: numbers as SQLite prints them, and blobs and invalid text in DuckDB's notation for
/// blobs (`\xHH`), from which `::BLOB` gives the bytes back.
pub fn fit<'a>(value: &'a Value<'_>, column: ColumnType) -> Option<Fitted<'a>> {
    fit_into(value, column, ReturnValue)
}

/// A destination for a converted value.
pub trait Store<'a> {
    /// The result of storing.
    type Stored;

    /// Stores the value.
    fn store(self, fitted: Fitted<'a>) -> Self::Stored;
}

/// The destination that returns the converted value to the caller.
struct ReturnValue;

impl<'a> Store<'a> for ReturnValue {
    type Stored = Fitted<'a>;

    fn store(self, fitted: Fitted<'a>) -> Fitted<'a> {
        fitted
    }
}

/// Converts like `fit`, and passes the result to the destination. When that is inlined, common
/// conversions write directly to it without building a `Cell`.
#[inline(always)]
pub fn fit_into<'a, S: Store<'a>>(
    value: &'a Value<'_>,
    column: ColumnType,
    destination: S,
) -> Option<S::Stored> {
    use ColumnType as T;
    // Only the two arms for times yield a number here. All others return at once.
    let cell = match (column, value) {
        (_, Value::Null) => return Some(destination.store(Fitted::Cell(Cell::Null))),
        (T::BigInt, Value::Integer(number)) => {
            return Some(destination.store(Fitted::Cell(Cell::Integer(*number))));
        }
        (T::Double, Value::Real(number)) => {
            return Some(destination.store(Fitted::Cell(Cell::Double(*number))));
        }
        (T::Varchar | T::Untyped, Value::Text(text)) if is_utf8(text) => {
            return Some(destination.store(Fitted::Cell(Cell::Bytes(text))));
        }
        (T::Timestamp | T::TimestampTz, Value::Text(text)) => {
            time::timestamp(std::str::from_utf8(text).ok()?)?
        }
        (T::Date, Value::Text(text)) => time::date(std::str::from_utf8(text).ok()?)?,
        _ => return Some(destination.store(fit_rare(value, column)?)),
    };
    Some(destination.store(Fitted::Cell(Cell::Integer(cell))))
}

/// Returns true for valid UTF-8, with a fast path for ASCII.
#[inline(always)]
pub fn is_utf8(text: &[u8]) -> bool {
    text.is_ascii() || std::str::from_utf8(text).is_ok()
}

/// Handles the conversions for which `fit_into` has no fast path.
fn fit_rare<'a>(value: &'a Value<'_>, column: ColumnType) -> Option<Fitted<'a>> {
    use ColumnType as T;
    let cell = match (column.without_zone(), value) {
        (T::Boolean, Value::Integer(number @ (0 | 1))) => Cell::Bool(*number == 1),
        (T::Double, Value::Integer(number)) if is_exact(*number) => Cell::Double(*number as f64),
        (T::Decimal { width, scale }, Value::Integer(_) | Value::Real(_)) => {
            decimal(value, width, scale)?
        }
        (T::HugeInt, Value::Integer(_) | Value::Real(_)) => {
            // A HUGEINT is a decimal without fractional digits.
            Cell::Wide(Decimal::of(value)?.unscaled(MAX_WIDTH, 0)?)
        }
        (T::Blob, Value::Blob(bytes)) => Cell::Bytes(bytes),
        // Strip GeoPackage's header from a geometry. Any other blob stays as it is.
        (T::Wkb, Value::Blob(bytes)) => Cell::Bytes(geopackage::wkb(bytes).unwrap_or(bytes)),
        (T::Vector(element), Value::Blob(bytes)) if bytes.len().is_multiple_of(element.size()) => {
            Cell::Bytes(bytes)
        }
        (T::Uuid, Value::Blob(bytes)) => {
            Cell::Wide(i128::from_be_bytes(bytes.as_ref().try_into().ok()?))
        }
        (T::Uuid, Value::Text(text)) => Cell::Wide(uuid(text)?),
        // As seconds, such a number would be a time in 1970, which it hardly ever means.
        (T::Date | T::Timestamp, Value::Integer(number)) if time::is_yyyymmdd(*number) => {
            return None;
        }
        (T::Timestamp, Value::Integer(_) | Value::Real(_)) => {
            Cell::Integer(time::timestamp_of_number(number(value)?)?)
        }
        // Core Data counts seconds since 2001.
        (T::CoreDataTime, _) => Cell::Integer(time::timestamp_of_core_data(number(value)?)?),
        (T::Date, Value::Integer(_) | Value::Real(_)) => {
            Cell::Integer(time::date_of_number(number(value)?)?)
        }
        (T::Time, Value::Text(text)) => Cell::Integer(time::time(std::str::from_utf8(text).ok()?)?),
        (T::Json, Value::Text(text)) if is_json(std::str::from_utf8(text).ok()?) => {
            Cell::Bytes(text)
        }
        // Like SQLite's JSON functions, this reads a blob as JSONB if it can, and else as text.
        (T::Json, Value::Blob(bytes)) => match jsonb::to_text(bytes) {
            Some(text) => return Some(Fitted::Made(text)),
            None if is_json(std::str::from_utf8(bytes).ok()?) => Cell::Bytes(bytes),
            None => return None,
        },
        // JSON has no infinities.
        (T::Json, Value::Real(number)) if number.is_infinite() => return None,
        (T::Json | T::Varchar, Value::Integer(_) | Value::Real(_)) => {
            return number_text(value).map(Fitted::Made);
        }
        (T::Varchar | T::Untyped, Value::Text(bytes) | Value::Blob(bytes)) => {
            return Some(Fitted::Made(blob_text(bytes)));
        }
        _ => return None,
    };
    Some(Fitted::Cell(cell))
}

fn number(value: &Value<'_>) -> Option<f64> {
    match value {
        Value::Integer(number) => Some(*number as f64),
        Value::Real(number) => Some(*number),
        _ => None,
    }
}

/// Returns true if the value is in the canonical form of the type. Distinct canonical values stay
/// distinct in the mirror.
/// For example, a date in another spelling is not canonical, because it converts to the same day.
pub fn is_plain(value: &Value<'_>, column: ColumnType) -> bool {
    // Convert the value and format it again. A canonical text comes back unchanged.
    let canonical_text = |text: fn(i64) -> Option<String>| match fit(value, column)? {
        Fitted::Cell(Cell::Integer(time)) => text(time).map(String::into_bytes),
        _ => None,
    };
    match (column, value) {
        (_, Value::Null) => true,
        (ColumnType::Varchar | ColumnType::Untyped, Value::Text(text)) => is_utf8(text),
        (ColumnType::Uuid, Value::Text(text)) => !text.iter().any(u8::is_ascii_uppercase),
        (ColumnType::Date, Value::Text(text)) => {
            canonical_text(time::date_text).as_deref() == Some(text)
        }
        (ColumnType::Timestamp | ColumnType::TimestampTz, Value::Text(text)) => {
            canonical_text(time::timestamp_text).as_deref() == Some(text)
        }
        // Any other value is canonical only if the type never merges two values.
        _ => column.is_injective(),
    }
}

/// Returns the text from which DuckDB casts the value to the column's type, or `None` if the value
/// is NULL or does not fit.
pub fn cast_text(value: &Value<'_>, column: ColumnType) -> Option<String> {
    let fitted = fit(value, column)?;
    Some(match (fitted.cell(), value) {
        (Cell::Null, _) => return None,
        (Cell::Bool(value), _) => value.to_string(),
        (Cell::Double(number), _) => format!("{number:?}"),
        (Cell::Bytes(bytes), _) => match column {
            ColumnType::Blob | ColumnType::Wkb => blob_text(bytes),
            ColumnType::Vector(element) => element.list_text(bytes),
            _ => String::from_utf8_lossy(bytes).into_owned(),
        },
        (Cell::Wide(bits), _) if column == ColumnType::Uuid => format!("{bits:032x}"),
        // DuckDB ignores the offset when it casts text to TIMESTAMP, so format the time in UTC.
        (Cell::Integer(micros), _) if column.physical() == ColumnType::Timestamp => {
            time::timestamp_text(micros)?
        }
        (Cell::Integer(micros), _) if column.physical() == ColumnType::TimestampTz => {
            time::timestamp_text(micros)? + "+00"
        }
        (Cell::Integer(days), _) if column == ColumnType::Date => time::date_text(days)?,
        (Cell::Integer(micros), _) if column == ColumnType::Time => time::time_text(micros),
        (_, Value::Text(text)) => String::from_utf8_lossy(text).into_owned(),
        (cell, number) => match (column, cell) {
            (ColumnType::Decimal { scale, .. }, Cell::Integer(unscaled)) => {
                unscaled_text(unscaled.into(), scale)
            }
            (ColumnType::Decimal { scale, .. }, Cell::Wide(unscaled)) => {
                unscaled_text(unscaled, scale)
            }
            (ColumnType::HugeInt, Cell::Wide(number)) => number.to_string(),
            _ => number_text(number)?,
        },
    })
}

/// Formats a value for a message, truncating long ones.
pub fn show(value: &Value<'_>) -> String {
    const LIMIT: usize = 60;
    let text = match value {
        Value::Null => Cow::Borrowed("NULL"),
        Value::Integer(_) | Value::Real(_) => Cow::Owned(number_text(value).unwrap_or_default()),
        Value::Text(text) => Cow::Owned(format!("'{}'", String::from_utf8_lossy(text))),
        Value::Blob(bytes) => Cow::Owned(format!("a blob of {} bytes", bytes.len())),
    };
    match text.char_indices().nth(LIMIT) {
        Some((at, _)) => format!("{}...", &text[..at]),
        None => text.into_owned(),
    }
}

/// Formats a number as text that reads back as the same number.
fn number_text(value: &Value<'_>) -> Option<String> {
    match value {
        Value::Integer(number) => Some(number.to_string()),
        Value::Real(number) if number.is_infinite() => {
            Some(if *number > 0.0 { "Inf" } else { "-Inf" }.to_string())
        }
        Value::Real(number) => Some(format!("{number:?}")),
        _ => None,
    }
}

/// Returns DuckDB's text form of a blob. Printable ASCII stays as it is. Other bytes, backslashes
/// and quotes become `\xHH`.
fn blob_text(bytes: &[u8]) -> String {
    let mut text = String::with_capacity(bytes.len());
    for byte in bytes {
        match byte {
            b' '..=b'~' if !matches!(byte, b'\\' | b'\'' | b'"') => text.push(*byte as char),
            _ => {
                let _ = write!(text, "\\x{byte:02X}");
            }
        }
    }
    text
}

/// Converts a number to DECIMAL(`width`, `scale`), or returns `None` if it does not fit exactly.
fn decimal(value: &Value<'_>, width: u8, scale: u8) -> Option<Cell<'static>> {
    let plain = match value {
        Value::Real(number) => plain_unscaled(*number, width, scale).map(i128::from),
        _ => None,
    };
    let unscaled = match plain {
        Some(unscaled) => unscaled,
        None => Decimal::of(value)?.unscaled(width, scale)?,
    };
    if width <= MAX_NARROW_WIDTH {
        Some(Cell::Integer(i64::try_from(unscaled).ok()?))
    } else {
        Some(Cell::Wide(unscaled))
    }
}

/// Parses a UUID in its canonical form of 36 characters, in upper or lower case.
fn uuid(text: &[u8]) -> Option<i128> {
    if text.len() != 36 {
        return None;
    }
    let mut bits: u128 = 0;
    for (index, byte) in text.iter().enumerate() {
        let is_dash_position = matches!(index, 8 | 13 | 18 | 23);
        if !is_dash_position {
            bits = (bits << 4) | u128::from((*byte as char).to_digit(16)?);
        } else if *byte != b'-' {
            return None;
        }
    }
    Some(bits as i128)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn text(text: &str) -> Value<'static> {
        Value::Text(text.as_bytes().to_vec().into())
    }

    fn fitted(value: &Value<'_>, column: ColumnType) -> Option<Cell<'static>> {
        fit(value, column).map(|fitted| match fitted.cell() {
            Cell::Bytes(bytes) => Cell::Bytes(bytes.to_vec().leak()),
            Cell::Null => Cell::Null,
            Cell::Bool(v) => Cell::Bool(v),
            Cell::Integer(v) => Cell::Integer(v),
            Cell::Wide(v) => Cell::Wide(v),
            Cell::Double(v) => Cell::Double(v),
        })
    }

    #[test]
    fn values_are_converted_or_reported_as_mismatches() {
        use ColumnType as T;
        let fits = [
            (Value::Null, T::Uuid, Cell::Null),
            (Value::Integer(-5), T::BigInt, Cell::Integer(-5)),
            (Value::Integer(1), T::Boolean, Cell::Bool(true)),
            (Value::Integer(3), T::Double, Cell::Double(3.0)),
            (
                Value::Real(12.34),
                T::Decimal { width: 4, scale: 2 },
                Cell::Integer(1234),
            ),
            (
                Value::Integer(-7),
                T::Decimal {
                    width: 20,
                    scale: 1,
                },
                Cell::Wide(-70),
            ),
            (
                Value::Real(1e3),
                T::Decimal { width: 4, scale: 0 },
                Cell::Integer(1000),
            ),
            (text("2024-02-29"), T::Date, Cell::Integer(19_782)),
            (
                Value::Integer(1_709_164_801),
                T::Timestamp,
                Cell::Integer(1_709_164_801_000_000),
            ),
            (Value::Real(2_460_369.5), T::Date, Cell::Integer(19_782)),
            (text("{}"), T::Json, Cell::Bytes(b"{}")),
            (Value::Integer(5), T::Varchar, Cell::Bytes(b"5")),
            (Value::Real(5.0), T::Varchar, Cell::Bytes(b"5.0")),
            (
                Value::Blob(vec![0, b'a', b'\\'].into()),
                T::Varchar,
                Cell::Bytes(b"\\x00a\\x5C"),
            ),
            (
                Value::Text(vec![b'a', 0xff].into()),
                T::Varchar,
                Cell::Bytes(b"a\\xFF"),
            ),
            (Value::Blob(vec![0; 16].into()), T::Uuid, Cell::Wide(0)),
        ];
        for (value, column, cell) in fits {
            assert_eq!(fitted(&value, column), Some(cell), "{value:?} in {column}");
        }
        let mismatches = [
            (text("x"), T::BigInt),
            (Value::Real(1.5), T::BigInt),
            (Value::Integer(2), T::Boolean),
            (Value::Integer(i64::MAX), T::Double),
            (Value::Real(12.345), T::Decimal { width: 9, scale: 2 }),
            (Value::Integer(1000), T::Decimal { width: 4, scale: 1 }),
            (
                Value::Real(f64::INFINITY),
                T::Decimal { width: 9, scale: 2 },
            ),
            (text("yesterday"), T::Timestamp),
            (Value::Integer(1984), T::Timestamp),
            (Value::Integer(1_700_000_000), T::Date),
            (text("{"), T::Json),
            (Value::Real(f64::INFINITY), T::Json),
            (text("not-a-uuid"), T::Uuid),
            (text("bytes?"), T::Blob),
        ];
        for (value, column) in mismatches {
            assert_eq!(fitted(&value, column), None, "{value:?} in {column}");
        }
    }

    #[test]
    fn every_value_fits_varchar() {
        let values = [
            Value::Null,
            Value::Integer(1),
            Value::Real(-0.0),
            text("é"),
            Value::Blob(vec![255].into()),
        ];

        for value in &values {
            assert!(fit(value, ColumnType::Varchar).is_some(), "{value:?}");
        }
    }

    #[test]
    fn uuids() {
        let canonical = text("00112233-4455-6677-8899-AABBCCDDEEFF");
        let bits = 0x0011_2233_4455_6677_8899_aabb_ccdd_eeff;
        assert_eq!(fitted(&canonical, ColumnType::Uuid), Some(Cell::Wide(bits)));
        assert_eq!(
            fitted(
                &text("00112233-4455-6677-8899-AABBCCDDEEFg"),
                ColumnType::Uuid
            ),
            None
        );
    }
}
