//! Writes scanned rows into a DuckDB chunk, one column at a time.
//!
//! Common combinations of column type and value type have specialized loops. All other values take
//! the general conversion.

use maniac_duckdb_host::Columns;
use maniac_model::error::Result;
use maniac_model::schema::{ColumnType, fit_into, is_exact, is_utf8, time};
use maniac_model::source::{BorrowedValue, RowsView, Value};
use maniac_sqlite_format::{BlockColumn, BlockFields, Encoding};

/// The part of a DuckDB chunk that receives the values of one column.
pub(crate) struct Destination<'a> {
    pub out: &'a mut Columns,
    /// The index of the output column.
    pub column: usize,
    /// The output row of the first value.
    pub first_row: usize,
}

/// Converts columns, and reuses its buffers between calls.
#[derive(Default)]
pub(crate) struct Filler {
    /// The indexes of the rows that the specialized loop skipped.
    skipped: Vec<usize>,
    /// The output row and length of each string that is too long to be inlined. `joined` has their
    /// concatenated bytes.
    long: Vec<(usize, usize)>,
    joined: Vec<u8>,
}

impl Filler {
    /// Converts column `from` of `rows` to the type `column`, and writes it to `destination`.
    /// `on_mismatch` returns the replacement for each value that does not fit.
    pub(crate) fn fill(
        &mut self,
        rows: &RowsView<'_>,
        from: usize,
        column: ColumnType,
        destination: Destination<'_>,
        on_mismatch: &mut dyn FnMut(usize, &BorrowedValue<'_>) -> Result<Value>,
    ) -> Result<()> {
        let Destination {
            out,
            column: to,
            first_row: first,
        } = destination;
        let source = rows.column(from);
        self.skipped.clear();
        match (source, column) {
            (BlockColumn::Rowids(rowids), ColumnType::BigInt) => {
                out.integers(to, first, rowids.len())?
                    .copy_from_slice(rowids);
            }
            (BlockColumn::Fields(fields), ColumnType::BigInt) if !fields.real => {
                self.convert_each(
                    |row| fields.integer(row),
                    out.integers(to, first, rows.len())?,
                );
            }
            (BlockColumn::Fields(fields), ColumnType::Double) => {
                let as_double = |row| {
                    if let Some((serial, bytes)) = fields.get(row)
                        && let Some(real) = serial.real(bytes)
                    {
                        return Some(real);
                    }
                    let integer = fields.integer(row)?;
                    // Another column's integer must be one that a DOUBLE represents exactly.
                    (fields.real || is_exact(integer)).then_some(integer as f64)
                };
                self.convert_each(as_double, out.doubles(to, first, rows.len())?);
            }
            (BlockColumn::Fields(fields), ColumnType::Timestamp | ColumnType::TimestampTz) => {
                let timestamp = |row| text(&fields, row).and_then(time::plain_timestamp);
                self.convert_each(timestamp, out.integers(to, first, rows.len())?);
            }
            (BlockColumn::Fields(fields), ColumnType::Varchar | ColumnType::Untyped) => {
                self.texts(&fields, rows.len(), out, to, first)?
            }
            _ => self.skipped.extend(0..rows.len()),
        }

        // The remaining values take the general conversion.
        for row in &self.skipped {
            let value = source.value(*row);
            // `None` means that the value does not fit the type. Otherwise the result is that of
            // writing it.
            match fit_into(&value, column, out.at(to, first + row)) {
                Some(stored) => stored?,
                None => {
                    let replacement = on_mismatch(*row, &value)?;
                    match fit_into(&replacement, column, out.at(to, first + row)) {
                        Some(stored) => stored?,
                        None => out.put_null(to, first + row)?,
                    }
                }
            }
        }
        Ok(())
    }

    /// Returns the rows of the last call that took the general conversion.
    pub(crate) fn skipped(&self) -> &[usize] {
        &self.skipped
    }

    /// Writes the result of `value` for each row, and skips the rows for which it is `None`.
    #[inline(always)]
    fn convert_each<T>(&mut self, value: impl Fn(usize) -> Option<T>, out: &mut [T]) {
        for (row, slot) in out.iter_mut().enumerate() {
            match value(row) {
                Some(value) => *slot = value,
                None => self.skipped.push(row),
            }
        }
    }

    /// Writes valid UTF-8 strings: short ones inline, and long ones in a single allocation.
    fn texts(
        &mut self,
        fields: &BlockFields<'_>,
        rows: usize,
        out: &mut Columns,
        to: usize,
        first: usize,
    ) -> Result<()> {
        self.long.clear();
        self.joined.clear();
        let mut short = out.short_texts(to, first, rows)?;
        for row in 0..rows {
            match text(fields, row) {
                Some(text) if is_utf8(text) => {
                    // `put` refuses a text that is too long to be inlined.
                    if !short.put(row, text) {
                        self.long.push((first + row, text.len()));
                        self.joined.extend_from_slice(text);
                    }
                }
                _ => self.skipped.push(row),
            }
        }
        out.put_joined(to, &self.long, &self.joined)
    }
}

/// Returns the bytes of a text field in a UTF-8 database, without validating them.
#[inline(always)]
fn text<'b>(fields: &BlockFields<'b>, row: usize) -> Option<&'b [u8]> {
    match fields.get(row) {
        Some((serial, bytes)) if serial.is_text() && fields.encoding == Encoding::Utf8 => {
            Some(bytes)
        }
        _ => None,
    }
}
