//! Writes a column's values in its declared type, which is the one that a mirror gives it.

use maniac_base::Value;
use maniac_sqlite_format::{Affinity, Column};
use maniac_types::ColumnType;
use maniac_types::convert::{Cell, is_plain};
use maniac_types::decimal::{has_short_text, unscaled_text};

use super::format::{Encoding, TimeUnit};
use super::json::{push_integer, push_value, quoted};
use super::times::fit_in_unit;

/// A column that is not generated. Equal columns write each value in the same way.
#[derive(PartialEq)]
pub(crate) struct EventColumn {
    /// The name as a JSON string.
    pub name: String,
    pub form: Form,
}

/// How a column is written: as SQLite stores it, or converted to its declared type.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Form {
    /// See `push_value`.
    Stored { is_blob: bool },
    /// `holds_numbers` is false if SQLite converts the column's numbers to text.
    Declared {
        kind: ColumnType,
        holds_numbers: bool,
        unit: TimeUnit,
    },
}

impl Form {
    /// The form that every value fits.
    pub(crate) const TEXT: Form = Form::Declared {
        kind: ColumnType::Varchar,
        holds_numbers: true,
        unit: TimeUnit::Auto,
    };

    pub(crate) fn of(column: &Column, encoding: Encoding) -> Form {
        let declared = &column.declared_type;
        if !encoding.is_typed() {
            return Form::Stored {
                is_blob: declared.to_ascii_uppercase().contains("BLOB"),
            };
        }
        // `physical` merges the types that differ only in how their values are converted.
        let kind = match ColumnType::of_declared(declared).physical() {
            ColumnType::Vector(_) => ColumnType::Blob,
            kind => kind,
        };
        Form::Declared {
            kind,
            holds_numbers: column.affinity != Affinity::Text,
            unit: encoding.time_unit,
        }
    }

    /// Returns true if the size of a number decides its unit.
    pub(crate) fn guesses_unit(self) -> bool {
        matches!(
            self,
            Form::Declared {
                kind: ColumnType::Date | ColumnType::Timestamp,
                unit: TimeUnit::Auto,
                ..
            }
        )
    }

    /// Appends a value. Returns false, and appends nothing, if it does not fit.
    pub(crate) fn push(self, out: &mut String, value: &Value<'_>) -> bool {
        match self {
            Form::Stored { is_blob } => {
                push_value(out, value, is_blob);
                true
            }
            Form::Declared { kind, unit, .. } => match fit_in_unit(value, kind, unit) {
                Some(fitted) => push_cell(out, fitted.cell(), kind),
                None => false,
            },
        }
    }

    /// Returns true for at most one of the values that fit and are written alike.
    /// Only a key of such values is certain to differ in JSON from every other key.
    pub(crate) fn is_canonical(self, value: &Value<'_>) -> bool {
        let Form::Declared {
            kind,
            holds_numbers,
            ..
        } = self
        else {
            return true;
        };
        match (kind, value) {
            (ColumnType::Double, _)
            | (ColumnType::Varchar | ColumnType::Decimal { .. }, Value::Integer(_)) => true,
            // Such a number is exactly what its 15 significant digits say.
            (ColumnType::Decimal { .. }, Value::Real(number)) => has_short_text(*number),
            // The text of an integer is written like that integer, which the column could hold too.
            (ColumnType::Varchar, Value::Text(text)) if holds_numbers => {
                str::from_utf8(text).is_ok_and(|text| text.parse::<i64>().is_err())
            }
            _ => is_plain(value, kind),
        }
    }
}

impl EventColumn {
    pub(crate) fn new(column: &Column, encoding: Encoding) -> EventColumn {
        EventColumn {
            name: quoted(&column.name),
            form: Form::of(column, encoding),
        }
    }
}

/// Appends a converted value. Returns false, and appends nothing, if JSON has no form for it.
/// `Cell::Wide` is a 128-bit integer. A decimal arrives unscaled, as its digits without the point.
/// The last argument of `push_value` is true for a column of blobs.
fn push_cell(out: &mut String, cell: Cell<'_>, kind: ColumnType) -> bool {
    match (cell, kind) {
        (Cell::Null, _) => out.push_str("null"),
        (Cell::Bool(value), _) => out.push_str(if value { "true" } else { "false" }),
        (Cell::Integer(unscaled), ColumnType::Decimal { scale, .. }) => {
            out.push_str(&unscaled_text(unscaled.into(), scale))
        }
        (Cell::Wide(unscaled), ColumnType::Decimal { scale, .. }) => {
            out.push_str(&unscaled_text(unscaled, scale))
        }
        (Cell::Integer(number), _) => push_integer(out, number),
        (Cell::Wide(bits), ColumnType::Uuid) => {
            let hex = format!("{bits:032x}");
            out.extend([
                "\"",
                &hex[..8],
                "-",
                &hex[8..12],
                "-",
                &hex[12..16],
                "-",
                &hex[16..20],
                "-",
                &hex[20..],
                "\"",
            ]);
        }
        // JSON has no infinities, so they do not fit.
        (Cell::Double(number), _) if number.is_finite() => {
            push_value(out, &Value::Real(number), false)
        }
        (Cell::Bytes(bytes), ColumnType::Blob) => push_value(out, &Value::Blob(bytes.into()), true),
        (Cell::Bytes(text), _) => push_value(out, &Value::Text(text.into()), false),
        _ => return false,
    }
    true
}
