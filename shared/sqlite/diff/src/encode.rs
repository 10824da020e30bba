//! Transcodes SQLite records directly into changeset records.

use maniac_base::{Value, write_varint};
use maniac_changeset::push_value;
use maniac_sqlite_format::{Encoding, FieldReader, FieldSource, RowLayout, Serial, utf16_to_utf8};

/// The serial types from this one on are blobs if they are even, and text if they are odd.
pub(crate) const FIRST_VARIABLE_SERIAL: u64 = 12;
/// The type bytes of text and of a blob in a changeset.
const CHANGESET_TEXT: u8 = 3;
const CHANGESET_BLOB: u8 = 4;

/// Encodes the rows of one table in one snapshot, using the changeset's columns.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RowEncoder<'a> {
    layout: &'a RowLayout,
    /// The rowid is prepended as the key column.
    rowid_first: bool,
}

impl<'a> RowEncoder<'a> {
    pub(crate) fn new(layout: &'a RowLayout, rowid_first: bool) -> RowEncoder<'a> {
        RowEncoder {
            layout,
            rowid_first,
        }
    }

    /// Appends a row to `out`.
    pub(crate) fn encode(
        &self,
        rowid: i64,
        payload: &[u8],
        out: &mut Vec<u8>,
    ) -> Result<(), &'static str> {
        if self.rowid_first {
            push_value(out, &Value::Integer(rowid));
        }
        let mut fields = FieldReader::new(payload)?;
        // This is the index of the field that `fields` yields next.
        let mut next = 0;
        for source in &self.layout.sources {
            match source {
                FieldSource::Rowid => push_value(out, &Value::Integer(rowid)),
                FieldSource::Field {
                    index,
                    real,
                    default,
                } => {
                    if *index < next {
                        // Only the key of a WITHOUT ROWID table is stored out of column order. Read
                        // the record again from its start then.
                        fields = FieldReader::new(payload)?;
                        next = 0;
                    }
                    let mut field = fields.next_field()?;
                    while next < *index && field.is_some() {
                        field = fields.next_field()?;
                        next += 1;
                    }
                    match field {
                        Some((serial, bytes)) => {
                            push_field(out, serial, bytes, self.layout.encoding, *real)
                        }
                        // The record is older than an ALTER TABLE ADD COLUMN, so the column has its
                        // default.
                        None => push_value(out, default),
                    }
                    next += 1;
                }
                // The column does not exist in this snapshot's table.
                FieldSource::Constant(value) => push_value(out, value),
            }
        }
        Ok(())
    }
}

/// Appends a field of a record. Text and blobs are copied directly, without building a `Value`.
/// `real` is true for a column whose integers SQLite reads as reals.
#[inline]
fn push_field(out: &mut Vec<u8>, serial: Serial, bytes: &[u8], encoding: Encoding, real: bool) {
    if serial.0 < FIRST_VARIABLE_SERIAL {
        push_value(out, &serial.value(bytes, encoding, real));
        return;
    }
    let is_text = serial.0 % 2 == 1;
    out.push(if is_text {
        CHANGESET_TEXT
    } else {
        CHANGESET_BLOB
    });
    if is_text && encoding != Encoding::Utf8 {
        let utf8 = utf16_to_utf8(bytes, encoding);
        write_varint(out, utf8.len() as u64);
        out.extend_from_slice(&utf8);
    } else {
        write_varint(out, bytes.len() as u64);
        out.extend_from_slice(bytes);
    }
}
