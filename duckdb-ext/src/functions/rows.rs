//! `_maniac_rows`, by which the rows of a batch come into statements.

use std::sync::Arc;

use crate::error::{Error, Result};
use crate::host::{Args, Columns, Kind, Parameter, Producer, Scan, ScanFunction, ScanPlan};
use crate::instance::Instance;
use crate::schema::{Cell, fit};
use crate::target::RowsJob;

pub static ROWS: ScanFunction<Instance> =
    ScanFunction { name: "_maniac_rows", parameters: &[Parameter::Positional(Kind::Integer)], bind: rows };

fn rows(instance: &Arc<Instance>, args: &Args) -> Result<ScanPlan> {
    let (number, loans) = (args.integer_at(0), instance.loans.clone());
    let job = move || {
        let job = number.and_then(|number| loans.get::<RowsJob>(number));
        job.ok_or_else(|| Error::input("_maniac_rows is the extension's own"))
    };
    let columns = job()?.table.scanned();
    let bound = columns.clone();
    // A statement whose plan is kept finds other rows in each run.
    let start = move |places: &[usize]| -> Result<Box<dyn Scan>> {
        let job = job()?;
        match job.table.scanned() == bound {
            true => Ok(Box::new(Given { job, places: places.to_vec() })),
            false => Err(Error::input(format!("table {} has other columns than its plan", job.table.name))),
        }
    };
    Ok(ScanPlan { columns, start: Box::new(start) })
}

struct Given {
    job: Arc<RowsJob>,
    places: Vec<usize>,
}

impl Scan for Given {
    /// A batch has few rows.
    fn threads(&self) -> usize {
        1
    }

    fn producer(&self) -> Box<dyn Producer> {
        Box::new(Giving { job: self.job.clone(), places: self.places.clone(), next: 0 })
    }
}

struct Giving {
    job: Arc<RowsJob>,
    places: Vec<usize>,
    next: usize,
}

impl Producer for Giving {
    fn fill(&mut self, limit: usize, out: &mut Columns) -> Result<usize> {
        let RowsJob { table, rows } = &*self.job;
        let rows = &rows[self.next..(self.next + limit).min(rows.len())];
        for (to, row) in rows.iter().enumerate() {
            for (at, place) in self.places.iter().enumerate() {
                match (table.columns.get(*place), row.get(*place)) {
                    (None, _) => {
                        let key = table.key_text(table.key.iter().map(|key| row[*key].clone()));
                        out.put(at, to, &Cell::Bytes(key.as_bytes()))?;
                    }
                    // All values fit by now.
                    (Some(column), Some(value)) => match fit(value, column.column_type) {
                        Some(fitted) => out.put(at, to, &fitted.cell())?,
                        None => out.put_null(at, to)?,
                    },
                    (Some(_), None) => out.put_null(at, to)?,
                }
            }
        }
        self.next += rows.len();
        Ok(rows.len())
    }
}
