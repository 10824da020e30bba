//! `_maniac_hold`, whose scan keeps each worker that takes part in it waiting; see `hold`.

use std::sync::Arc;

use super::hold::Barrier;
use super::loans::Loans;
use super::scan_function::{Columns, Producer, Scan, ScanPlan};
use super::table_function::Args;
use crate::error::{Error, Result};
use crate::schema::ColumnType;

/// Binds it.
pub fn bind_hold(loans: &Loans, args: &Args) -> Result<ScanPlan> {
    let barrier = args.integer_at(0).and_then(|number| loans.get::<Barrier>(number));
    let barrier = barrier.ok_or_else(|| Error::input("_maniac_hold is the extension's own"))?;
    let start = move |_: &[usize]| -> Result<Box<dyn Scan>> { Ok(Box::new(Holding(barrier.clone()))) };
    Ok(ScanPlan { columns: vec![("nothing".to_string(), ColumnType::Boolean)], start: Box::new(start) })
}

struct Holding(Arc<Barrier>);

impl Scan for Holding {
    fn threads(&self) -> usize {
        // As many as DuckDB has.
        i32::MAX as usize
    }

    fn producer(&self) -> Box<dyn Producer> {
        Box::new(Holder(self.0.clone()))
    }
}

struct Holder(Arc<Barrier>);

impl Producer for Holder {
    fn fill(&mut self, _: usize, _: &mut Columns) -> Result<usize> {
        self.0.wait();
        Ok(0)
    }
}
