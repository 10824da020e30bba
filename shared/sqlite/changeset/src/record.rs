//! Changeset records. A record has one field per column, which may be "undefined".
//!
//! | type byte | then |
//! |---|---|
//! | 0 | nothing: the column is undefined, it did not change |
//! | 1 | integer, 8 bytes big-endian |
//! | 2 | real, 8 bytes big-endian IEEE 754 |
//! | 3 | text: varint length, UTF-8 bytes |
//! | 4 | blob: varint length, bytes |
//! | 5 | nothing: NULL |

use std::borrow::Cow;

use maniac_base::{Value, read_varint, write_varint};

const UNDEFINED: u8 = 0;
const INTEGER: u8 = 1;
const REAL: u8 = 2;
const TEXT: u8 = 3;
const BLOB: u8 = 4;
const NULL: u8 = 5;

/// Appends a value in changeset encoding.
pub fn push_value(out: &mut Vec<u8>, value: &Value<'_>) {
    match value {
        Value::Null => out.push(NULL),
        Value::Integer(value) => {
            out.push(INTEGER);
            out.extend_from_slice(&value.to_be_bytes());
        }
        Value::Real(value) => {
            out.push(REAL);
            out.extend_from_slice(&value.to_bits().to_be_bytes());
        }
        Value::Text(bytes) => push_bytes(out, TEXT, bytes),
        Value::Blob(bytes) => push_bytes(out, BLOB, bytes),
    }
}

fn push_bytes(out: &mut Vec<u8>, kind: u8, bytes: &[u8]) {
    out.push(kind);
    write_varint(out, bytes.len() as u64);
    out.extend_from_slice(bytes);
}

/// One encoded column of a record. Fields compare by their bytes.
///
/// The records of an UPDATE leave the columns that it did not change *undefined*.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Field<'c>(pub(crate) &'c [u8]);

impl<'c> Field<'c> {
    /// The field of a column that an update did not change.
    pub const UNDEFINED: Field<'static> = Field(&[UNDEFINED]);

    /// Returns true if the field has a value, which may be NULL.
    pub fn is_defined(&self) -> bool {
        self.0[0] != UNDEFINED
    }

    /// Returns true if the value is NULL.
    pub fn is_null(&self) -> bool {
        self.0[0] == NULL
    }

    /// Returns the encoded field, including its type byte.
    pub fn bytes(&self) -> &'c [u8] {
        self.0
    }

    /// Returns the value, or `None` if the field is undefined.
    pub fn value(&self) -> Option<Value<'c>> {
        // The field was validated when its record was parsed, so the fallbacks here are never used.
        let word = || <[u8; 8]>::try_from(&self.0[1..]).unwrap_or_default();
        let content = || {
            let start = read_varint(&self.0[1..]).map_or(0, |(_, varint_bytes)| varint_bytes);
            Cow::Borrowed(&self.0[1 + start..])
        };
        match self.0[0] {
            INTEGER => Some(Value::Integer(i64::from_be_bytes(word()))),
            REAL => Some(Value::Real(f64::from_bits(u64::from_be_bytes(word())))),
            TEXT => Some(Value::Text(content())),
            BLOB => Some(Value::Blob(content())),
            NULL => Some(Value::Null),
            _ => None,
        }
    }
}

/// Returns the length of the field at the start of `bytes`.
pub(crate) fn field_len(bytes: &[u8]) -> Result<usize, &'static str> {
    let len = match bytes.first() {
        Some(&(UNDEFINED | NULL)) => 1,
        Some(&(INTEGER | REAL)) => 1 + size_of::<u64>(),
        Some(&(TEXT | BLOB)) => {
            let (len, varint_bytes) = read_varint(&bytes[1..]).ok_or("a value is truncated")?;
            let len = usize::try_from(len).map_err(|_| "a value is truncated")?;
            len.checked_add(1 + varint_bytes)
                .ok_or("a value is truncated")?
        }
        Some(_) => return Err("a value has an unknown type"),
        None => return Err("a record is truncated"),
    };
    if len > bytes.len() {
        Err("a value is truncated")
    } else {
        Ok(len)
    }
}

/// A record whose fields have been validated.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Record<'c> {
    bytes: &'c [u8],
}

impl<'c> Record<'c> {
    pub(crate) const EMPTY: Record<'static> = Record { bytes: &[] };

    /// Parses a record of `columns` fields from the start of `bytes`.
    ///
    /// # Errors
    /// Returns the byte offset and the reason if a field is truncated or has an unknown type.
    pub fn parse(bytes: &'c [u8], columns: usize) -> Result<Record<'c>, (usize, &'static str)> {
        let mut at = 0;
        for _ in 0..columns {
            at += field_len(&bytes[at..]).map_err(|what| (at, what))?;
        }
        Ok(Record {
            bytes: &bytes[..at],
        })
    }

    /// Returns the encoded record.
    pub fn bytes(&self) -> &'c [u8] {
        self.bytes
    }

    /// Iterates over the fields in column order.
    pub fn fields(&self) -> impl Iterator<Item = Field<'c>> + use<'c> {
        let mut rest = self.bytes;
        std::iter::from_fn(move || {
            // The record is valid, so this fails only at its end.
            let len = field_len(rest).ok()?;
            let (field, after) = rest.split_at(len);
            rest = after;
            Some(Field(field))
        })
    }

    /// Iterates over the values, yielding `None` for undefined fields.
    pub fn values(&self) -> impl Iterator<Item = Option<Value<'c>>> + use<'c> {
        self.fields().map(|field| field.value())
    }
}
