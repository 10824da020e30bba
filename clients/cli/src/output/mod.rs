//! Prints results as aligned text, or as JSON.

pub(crate) mod conflicts;
pub(crate) mod diff_view;
pub(crate) mod service_log;
pub(crate) mod terminal;

use std::io::{BufWriter, Write, stdout};

use serde_json::Value;

use crate::args::JsonObject;
use crate::failure::Result;

/// The widths of a table's columns are taken from this many rows or bytes.
const MEASURED_ROWS: usize = 1000;
const MEASURED_BYTES: usize = 1 << 20;

/// The output format that the user has chosen.
#[derive(Clone, Copy)]
pub(crate) struct Output {
    pub json: bool,
}

impl Output {
    /// Prints the outcome of an action.
    pub(crate) fn done(self, text: &str, json: &Value) -> Result {
        if self.json {
            writeln!(stdout(), "{json}")?;
        } else {
            writeln!(stdout(), "{text}")?;
        }
        Ok(())
    }

    /// Prints rows as a table, or as a JSON array of objects.
    pub(crate) fn rows(
        self,
        columns: &[String],
        rows: impl Iterator<Item = Result<Vec<Value>>>,
    ) -> Result {
        let mut out = BufWriter::new(stdout().lock());
        if self.json {
            write_json_array(&mut out, columns, rows)?;
        } else {
            write_table(&mut out, columns, rows)?;
        }
        Ok(out.flush()?)
    }
}

fn write_json_array(
    out: &mut impl Write,
    columns: &[String],
    mut rows: impl Iterator<Item = Result<Vec<Value>>>,
) -> Result {
    // Read a row before writing the bracket, so that a query that fails at once prints nothing.
    let first = rows.next().transpose()?;
    let mut separator = "";
    write!(out, "[")?;
    for row in first.map(Ok).into_iter().chain(rows) {
        write!(out, "{separator}{}", Value::Object(object(columns, row?)))?;
        separator = ",\n";
    }
    writeln!(out, "]")?;
    Ok(())
}

fn write_table(
    out: &mut impl Write,
    columns: &[String],
    rows: impl Iterator<Item = Result<Vec<Value>>>,
) -> Result {
    let mut rows = rows.map(|row| row.map(|row| row.iter().map(text).collect::<Vec<_>>()));

    // Measure the header and the first rows. The others are streamed, and may be wider.
    let mut measured = vec![columns.to_vec()];
    let mut bytes = 0;
    while measured.len() <= MEASURED_ROWS && bytes < MEASURED_BYTES {
        let Some(row) = rows.next() else {
            break;
        };
        let row = row?;
        bytes += row.iter().map(String::len).sum::<usize>();
        measured.push(row);
    }
    let width = |column: usize| {
        measured
            .iter()
            .map(|row| row[column].chars().count())
            .max()
            .unwrap_or(0)
    };
    let widths: Vec<usize> = (0..columns.len()).map(width).collect();

    for row in measured.into_iter().map(Ok).chain(rows) {
        let padded = row?.into_iter().zip(&widths).map(|(cell, width)| {
            // Two spaces separate the columns.
            let padding = " ".repeat(width.saturating_sub(cell.chars().count()) + 2);
            cell + &padding
        });
        writeln!(out, "{}", padded.collect::<String>().trim_end())?;
    }
    Ok(())
}

/// Returns a row as an object. A repeated column name gets the column's position as a suffix.
pub(crate) fn object(columns: &[String], row: Vec<Value>) -> JsonObject {
    let mut object = JsonObject::new();
    for (position, (name, value)) in (1..).zip(columns.iter().zip(row)) {
        let key = if object.contains_key(name) {
            format!("{name}:{position}")
        } else {
            name.clone()
        };
        object.insert(key, value);
    }
    object
}

/// Formats a value for a person. Control characters are escaped, and NULL is empty.
pub(crate) fn text(value: &Value) -> String {
    match value {
        Value::Null => String::new(),
        Value::String(text) => escaped(text),
        other => other.to_string(),
    }
}

/// Escapes the control characters of a text.
pub(crate) fn escaped(text: &str) -> String {
    if !text.contains(char::is_control) {
        return text.to_owned();
    }
    let escape = |letter: char| {
        if letter.is_control() {
            letter.escape_default().collect()
        } else {
            letter.to_string()
        }
    };
    text.chars().map(escape).collect()
}
