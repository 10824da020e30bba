//! `_maniac_rows`, which passes the rows of a batch to SQL statements.

use std::sync::Arc;

use maniac_duckdb_host::{Args, Kind, Parameter, Producer, Scan, ScanFunction, ScanPlan};
use maniac_model::error::{Error, Result};
use maniac_model::schema::{Cell, fit};
use maniac_sink::RowsJob;

use crate::instance::Instance;

pub(crate) static ROWS: ScanFunction<Instance> = ScanFunction {
    name: "_maniac_rows",
    description: "Reads the rows of a batch.",
    parameters: &[Parameter::Positional("handle", Kind::Integer)],
    bind: rows,
};

fn rows(instance: &Arc<Instance>, args: &Args) -> Result<ScanPlan> {
    let number = args.integer_at(0);
    let handles = instance.handles.clone();
    let job = move || {
        let job = number.and_then(|number| handles.get::<RowsJob>(number));
        job.ok_or_else(|| Error::input("_maniac_rows is an internal function"))
    };
    // `scanned` lists the table's columns, followed by the row's key if the table is mapped.
    let columns = job()?.table.scanned();
    let bound = columns.clone();
    // Look up the handle on each execution, because a cached plan is reused with other rows.
    let start = move |projection: &[usize]| {
        let job = job()?;
        if job.table.scanned() != bound {
            return Err(Error::input(format!(
                "the columns of table {} have changed since the statement was prepared",
                job.table.name
            )));
        }
        let projection = projection.to_vec();
        // A batch is too small for a parallel scan, so it has one part.
        Ok(Scan::new(1, move || {
            producer(job.clone(), projection.clone())
        }))
    };
    Ok(ScanPlan {
        columns,
        start: Box::new(start),
    })
}

/// Returns a function that fills DuckDB's next chunk with at most `limit` rows, and returns their
/// number. `projection` has the indexes of the columns that the statement reads.
fn producer(job: Arc<RowsJob>, projection: Vec<usize>) -> Producer {
    let mut next = 0;
    Box::new(move |limit, out| {
        let RowsJob { table, rows } = &*job;
        let rows = &rows[next..(next + limit).min(rows.len())];
        for (to, row) in rows.iter().enumerate() {
            for (output_column, table_column) in projection.iter().enumerate() {
                match (table.columns.get(*table_column), row.get(*table_column)) {
                    // The output column after the table's own has the row's key as text.
                    (None, _) => {
                        let key = table.key_text(table.key.iter().map(|key| row[*key].clone()));
                        out.put(output_column, to, &Cell::Bytes(key.as_bytes()))?;
                    }
                    // Type mismatches were resolved before this point.
                    (Some(column), Some(value)) => match fit(value, column.column_type) {
                        Some(fitted) => out.put(output_column, to, &fitted.cell())?,
                        None => out.put_null(output_column, to)?,
                    },
                    (Some(_), None) => out.put_null(output_column, to)?,
                }
            }
        }
        next += rows.len();
        Ok(rows.len())
    })
}
