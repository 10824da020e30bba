//! `_maniac_copy`, which scans a source table on DuckDB's threads during a table load. It returns
//! either the rows, or the values that do not fit their column's type.

use std::sync::Arc;

use maniac_duckdb_host::{Args, Columns, Kind, Parameter, Producer, Scan, ScanFunction, ScanPlan};
use maniac_mirror::{CopyJob, CopyOutput, PastTable};
use maniac_model::error::{Error, Result};
use maniac_model::schema::{Cell, ColumnType, class, fit, reason};
use maniac_model::source::{BorrowedValue, Reader, RowsView};

use super::fill::{Destination, Filler};
use crate::instance::Instance;

pub(crate) static COPY: ScanFunction<Instance> = ScanFunction {
    name: "_maniac_copy",
    description: "Reads a source table, or its mismatched values, for a table load.",
    parameters: &[Parameter::Positional("handle", Kind::Integer)],
    bind: copy,
};

fn copy(instance: &Arc<Instance>, args: &Args) -> Result<ScanPlan> {
    let number = args.integer_at(0);
    // A time-travel query registers a table, which starts a new job for each scan.
    if let Some(past) = number.and_then(|number| instance.handles.get::<PastTable>(number)) {
        // `scanned` lists the table's columns, followed by the row's key if the table is mapped.
        let columns = past.table.scanned();
        let start = move |projection: &[usize]| Ok(scan(past.read()?, projection.to_vec()));
        return Ok(ScanPlan {
            columns,
            start: Box::new(start),
        });
    }

    let job = number.and_then(|number| instance.handles.get::<CopyJob>(number));
    let job = job.ok_or_else(|| {
        Error::input("_maniac_copy is an internal function; to read a table, use maniac_scan")
    })?;
    let columns = match &job.output {
        CopyOutput::Rows => job.table.scanned(),
        CopyOutput::Mismatches(_) => MISMATCH_COLUMNS
            .iter()
            .map(|(name, kind)| (name.to_string(), *kind))
            .collect(),
    };
    let start = move |projection: &[usize]| Ok(scan(job.clone(), projection.to_vec()));
    Ok(ScanPlan {
        columns,
        start: Box::new(start),
    })
}

/// `projection` has the indexes of the output columns that the statement reads.
fn scan(job: Arc<CopyJob>, projection: Vec<usize>) -> Scan {
    // DuckDB's threads each call the closure to get a reader. It has all columns, so that its
    // indexes are the table's.
    Scan::new(job.scan.parts(), move || {
        let reader = job
            .scan
            .clone()
            .reader(&Vec::from_iter(0..job.table.columns.len()));
        match &job.output {
            CopyOutput::Rows => rows(reader, job.clone(), projection.clone()),
            CopyOutput::Mismatches(columns) => {
                mismatches(reader, job.clone(), projection.clone(), columns.clone())
            }
        }
    })
}

/// Returns a producer of the table's rows, converted to the types of the mirror.
fn rows(mut reader: Box<dyn Reader>, job: Arc<CopyJob>, projection: Vec<usize>) -> Producer {
    let mut filler = Filler::default();
    Box::new(move |limit, out| {
        let copied = reader.read(limit, &mut |first, rows| {
            for (output_column, table_column) in projection.iter().enumerate() {
                // The output column after the table's own has the row's key as text.
                let Some(column) = job.table.columns.get(*table_column) else {
                    for row in 0..rows.len() {
                        let key = job
                            .table
                            .key_text(job.table.key.iter().map(|key| rows.value(row, *key)));
                        out.put(output_column, first + row, &Cell::Bytes(key.as_bytes()))?;
                    }
                    continue;
                };
                let mut on_mismatch = |row: usize, value: &BorrowedValue<'_>| {
                    job.on_mismatched_value(*table_column, value, || {
                        job.table.key.iter().map(|key| rows.value(row, *key))
                    })
                };
                let destination = Destination {
                    out,
                    column: output_column,
                    first_row: first,
                };
                filler.fill(
                    rows,
                    *table_column,
                    column.column_type,
                    destination,
                    &mut on_mismatch,
                )?;
                // A number in a column of times always takes the general conversion, so only those
                // rows are checked.
                job.find_numeric_times(
                    *table_column,
                    filler
                        .skipped()
                        .iter()
                        .map(|row| rows.value(*row, *table_column)),
                );
            }
            Ok(())
        })?;
        // This reports the progress, and fails if the load has been cancelled.
        job.count(copied as u64)?;
        Ok(copied)
    })
}

/// The columns of the rejects table, without the version and the table name.
const MISMATCH_COLUMNS: [(&str, ColumnType); 5] = [
    ("column_name", ColumnType::Varchar),
    ("key", ColumnType::Json),
    ("value", ColumnType::Varchar),
    ("value_type", ColumnType::Varchar),
    ("reason", ColumnType::Varchar),
];

/// `columns` has the indexes of the source columns with mismatched values.
fn mismatches(
    mut reader: Box<dyn Reader>,
    job: Arc<CopyJob>,
    projection: Vec<usize>,
    columns: Vec<usize>,
) -> Producer {
    Box::new(move |limit, out| {
        let mut written = 0;
        // Each source row may produce one output row per column.
        let at_once = (limit / columns.len().max(1)).max(1);
        loop {
            let rows = reader.read(at_once, &mut |_, rows| {
                for row in 0..rows.len() {
                    for column in &columns {
                        if put_mismatch(&job, &projection, *column, (rows, row), written, out)? {
                            written += 1;
                        }
                    }
                }
                Ok(())
            })?;
            // Returning no rows would end the scan, so continue until there is one.
            if rows == 0 || written > 0 {
                return Ok(written);
            }
        }
    })
}

/// If a value does not fit its column, writes it to output row `to` and returns true.
fn put_mismatch(
    job: &CopyJob,
    projection: &[usize],
    column: usize,
    (rows, row): (&RowsView<'_>, usize),
    to: usize,
    out: &mut Columns,
) -> Result<bool> {
    let value = rows.value(row, column);
    let shape = &job.table.columns[column];
    // A value that makes its column wider is no reject.
    if fit(&value, shape.column_type).is_some() || !job.rejects(column, &value) {
        return Ok(false);
    }

    let text =
        |text: &str, at: usize, out: &mut Columns| out.put(at, to, &Cell::Bytes(text.as_bytes()));
    for (at, index) in projection.iter().enumerate() {
        // The indexes are those of `MISMATCH_COLUMNS`.
        match index {
            0 => text(&shape.name, at, out)?,
            1 => text(
                &job.table
                    .key_text(job.table.key.iter().map(|key| rows.value(row, *key))),
                at,
                out,
            )?,
            2 => match fit(&value, ColumnType::Varchar) {
                Some(fitted) if !job.table.conceals(column) => out.put(at, to, &fitted.cell())?,
                _ => out.put(at, to, &Cell::Null)?,
            },
            3 => text(class(&value), at, out)?,
            _ => text(&reason(&value, shape.column_type), at, out)?,
        }
    }
    Ok(true)
}
