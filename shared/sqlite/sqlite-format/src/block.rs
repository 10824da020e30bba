//! Column-wise access to the rows of one page.
//!
//! ```text
//! page ── cells ── RowBlock (rowids, field offsets) ── BlockRows ── BlockColumn
//! ```

use std::ops::Range;

use maniac_base::Value;

use crate::rows::borrow;
use crate::{Encoding, FieldReader, FieldSource, RowLayout, Serial};

/// Marks a field that is missing from a short record. No valid record has this serial type.
const ABSENT: Serial = Serial(u64::MAX);

#[derive(Clone, Copy, Debug)]
struct Field {
    serial: Serial,
    /// The field's byte range in the block's buffer.
    start: u32,
    end: u32,
}

/// The rowids and field offsets of the rows in one buffer, usually a page. A scan reuses one block
/// to avoid allocation.
#[derive(Debug, Default)]
pub struct RowBlock {
    /// How many leading fields of each record are kept.
    width: usize,
    rowids: Vec<i64>,
    /// `width` fields per row, in row-major order.
    fields: Vec<Field>,
}

impl RowBlock {
    /// Creates an empty block that keeps the first `width` fields of each row.
    pub fn new(width: usize) -> RowBlock {
        RowBlock {
            width,
            ..RowBlock::default()
        }
    }

    /// Removes all rows and keeps the allocation.
    pub fn clear(&mut self) {
        self.rowids.clear();
        self.fields.clear();
    }

    /// Returns the number of rows.
    pub fn len(&self) -> usize {
        self.rowids.len()
    }

    /// Returns true if the block has no rows.
    pub fn is_empty(&self) -> bool {
        self.rowids.is_empty()
    }

    /// Adds the row whose record is `bytes[record]`. All rows of a block must use the same `bytes`.
    ///
    /// # Errors
    /// Returns the reason if the record is malformed. The row is not added.
    #[inline(always)]
    pub fn push(
        &mut self,
        rowid: i64,
        bytes: &[u8],
        record: Range<usize>,
    ) -> Result<(), &'static str> {
        if self.width > 0 {
            let base = record.start;
            let mut reader =
                FieldReader::new(bytes.get(record).ok_or("a record lies outside its page")?)?;
            let before = self.fields.len();
            self.fields.resize(
                before + self.width,
                Field {
                    serial: ABSENT,
                    start: 0,
                    end: 0,
                },
            );
            for field in &mut self.fields[before..] {
                match reader.next_range() {
                    Ok(Some((serial, start, end))) => {
                        *field = Field {
                            serial,
                            start: (base + start) as u32,
                            end: (base + end) as u32,
                        };
                    }
                    // The record is short, so its remaining fields stay `ABSENT`.
                    Ok(None) => break,
                    Err(what) => {
                        self.fields.truncate(before);
                        return Err(what);
                    }
                }
            }
        }
        self.rowids.push(rowid);
        Ok(())
    }

    /// Returns a view of the rows. `bytes` must be the buffer that was passed to
    /// [`RowBlock::push`].
    pub fn rows<'b>(&'b self, layout: &'b RowLayout, bytes: &'b [u8]) -> BlockRows<'b> {
        BlockRows {
            block: self,
            layout,
            bytes,
        }
    }
}

/// The rows of a block, together with their buffer and layout.
#[derive(Clone, Copy, Debug)]
pub struct BlockRows<'b> {
    block: &'b RowBlock,
    layout: &'b RowLayout,
    bytes: &'b [u8],
}

/// One column of a block.
#[derive(Clone, Copy, Debug)]
pub enum BlockColumn<'b> {
    /// The rowid of each row.
    Rowids(&'b [i64]),
    /// A field of each row's record.
    Fields(BlockFields<'b>),
    /// A value that is the same for every row.
    Constant(&'b Value<'static>),
}

/// A column that is a field of the records.
#[derive(Clone, Copy, Debug)]
pub struct BlockFields<'b> {
    fields: &'b [Field],
    width: usize,
    bytes: &'b [u8],
    /// The encoding of text fields.
    pub encoding: Encoding,
    /// The column has REAL affinity, so stored integers are read as reals.
    pub real: bool,
    default: &'b Value<'static>,
}

impl<'b> BlockRows<'b> {
    /// Returns the number of rows.
    pub fn len(&self) -> usize {
        self.block.len()
    }

    /// Returns true if there are no rows.
    pub fn is_empty(&self) -> bool {
        self.block.is_empty()
    }

    /// Returns column `i` of the layout.
    #[inline]
    pub fn column(&self, i: usize) -> BlockColumn<'b> {
        match &self.layout.sources[i] {
            FieldSource::Rowid => BlockColumn::Rowids(&self.block.rowids),
            FieldSource::Constant(value) => BlockColumn::Constant(value),
            FieldSource::Field {
                index,
                real,
                default,
            } => BlockColumn::Fields(BlockFields {
                // Start at this column's field in the first row. Those of later rows are `width`
                // apart.
                fields: self.block.fields.get(*index..).unwrap_or(&[]),
                width: self.block.width,
                bytes: self.bytes,
                encoding: self.layout.encoding,
                real: *real,
                default,
            }),
        }
    }

    /// Returns a row's value in column `i`.
    pub fn value(&self, row: usize, i: usize) -> Value<'b> {
        self.column(i).value(row)
    }
}

impl<'b> BlockColumn<'b> {
    /// Returns a row's value.
    #[inline]
    pub fn value(&self, row: usize) -> Value<'b> {
        match self {
            BlockColumn::Rowids(rowids) => Value::Integer(rowids[row]),
            BlockColumn::Fields(fields) => fields.value(row),
            BlockColumn::Constant(value) => borrow(value),
        }
    }
}

impl<'b> BlockFields<'b> {
    /// Returns a field's serial type and bytes, or `None` if the row predates the column.
    #[inline(always)]
    pub fn get(&self, row: usize) -> Option<(Serial, &'b [u8])> {
        let field = &self.fields[row * self.width];
        if field.serial == ABSENT {
            return None;
        }
        let bytes = &self.bytes[field.start as usize..field.end as usize];
        Some((field.serial, bytes))
    }

    /// Returns a row's value if it is stored as an integer.
    #[inline(always)]
    pub fn integer(&self, row: usize) -> Option<i64> {
        let field = &self.fields[row * self.width];
        match field.serial.0 {
            // The serial types 1 to 6 are integers of one to eight bytes.
            1..=6 if field.end >= 8 => {
                // Load the eight bytes that end with the field, then shift out the excess. This
                // handles every width without a loop.
                let end = field.end as usize;
                let other_bits = 64 - 8 * (field.end - field.start);
                let bytes = self.bytes.get(end - 8..end)?.try_into().ok()?;
                Some(i64::from_be_bytes(bytes) << other_bits >> other_bits)
            }
            _ => self
                .get(row)
                .and_then(|(serial, bytes)| serial.integer(bytes)),
        }
    }

    /// Returns a row's value, or the default if the row predates the column.
    pub fn value(&self, row: usize) -> Value<'b> {
        match self.get(row) {
            Some((serial, bytes)) => serial.value(bytes, self.encoding, self.real),
            None => borrow(self.default),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Covers fields that end within the first eight bytes of the buffer, and fields that end
    /// later.
    #[test]
    fn integers_of_any_length() {
        let layout = RowLayout {
            encoding: Encoding::Utf8,
            sources: vec![FieldSource::Field {
                index: 0,
                real: false,
                default: Value::Null,
            }],
        };
        for before in [0, 20] {
            for (serial, bytes) in [
                (1, &[0x80][..]),
                (2, &[0x7f, 0xff]),
                (3, &[0xff, 0, 1]),
                (4, &[0x80, 0, 0, 1]),
                (5, &[0x80, 1, 2, 3, 4, 5]),
                (6, &[0x7f, 1, 2, 3, 4, 5, 6, 7]),
                (8, &[]),
                (9, &[]),
                (0, &[]),
                (15, b"7"),
            ] {
                let page = [&vec![0xa5; before][..], &[2, serial], bytes].concat();
                let mut block = RowBlock::new(1);
                block.push(1, &page, before..page.len()).unwrap();
                let BlockColumn::Fields(fields) = block.rows(&layout, &page).column(0) else {
                    panic!("a field")
                };
                assert_eq!(
                    fields.integer(0),
                    Serial(serial.into()).integer(bytes),
                    "{serial} at offset {before}"
                );
            }
        }
    }

    #[test]
    fn rows_of_several_lengths() {
        let layout = RowLayout {
            encoding: Encoding::Utf8,
            sources: vec![
                FieldSource::Rowid,
                FieldSource::Field {
                    index: 1,
                    real: false,
                    default: Value::Integer(7),
                },
                FieldSource::Constant(Value::Null),
                FieldSource::Field {
                    index: 0,
                    real: true,
                    default: Value::Null,
                },
            ],
        };
        // Two records of one and of two fields, with a byte before each.
        let bytes = [9, 2, 1, 5, 9, 3, 1, 15, 6, b'x'];
        let mut block = RowBlock::new(2);
        block.push(10, &bytes, 1..4).unwrap();
        block.push(11, &bytes, 5..10).unwrap();

        assert_eq!(
            block.push(12, &bytes, 5..9),
            Err("a field is longer than its record")
        );
        assert_eq!(
            block.push(12, &bytes, 8..12),
            Err("a record lies outside its page")
        );

        let rows = block.rows(&layout, &bytes);
        let values = |row| (0..4).map(|i| rows.value(row, i)).collect::<Vec<_>>();
        assert_eq!(rows.len(), 2);
        assert_eq!(
            values(0),
            [
                Value::Integer(10),
                Value::Integer(7),
                Value::Null,
                Value::Real(5.0)
            ]
        );
        assert_eq!(
            values(1),
            [
                Value::Integer(11),
                Value::text("x"),
                Value::Null,
                Value::Real(6.0)
            ]
        );
        block.clear();
        assert!(block.is_empty());
    }
}
