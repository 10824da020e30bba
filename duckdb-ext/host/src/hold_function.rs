//! `_maniac_hold`, a scan that blocks every worker that joins it. See `hold`.

use std::sync::Arc;

use super::handles::HandleRegistry;
use super::hold::Barrier;
use super::scan_function::{Columns, Producer, Scan, ScanPlan};
use super::table_function::Args;
use maniac_model::error::{Error, Result};
use maniac_model::schema::ColumnType;

/// Binds `_maniac_hold`.
///
/// # Errors
/// Fails if the argument is not the handle of a barrier.
pub fn bind_hold(handles: &HandleRegistry, args: &Args) -> Result<ScanPlan> {
    let barrier = args.integer_at(0).and_then(|number| handles.get::<Barrier>(number));
    let barrier = barrier.ok_or_else(|| Error::input("_maniac_hold is an internal function"))?;
    let start = move |_: &[usize]| -> Result<Box<dyn Scan>> { Ok(Box::new(Holding(barrier.clone()))) };
    Ok(ScanPlan { columns: vec![("nothing".to_string(), ColumnType::Boolean)], start: Box::new(start) })
}

struct Holding(Arc<Barrier>);

impl Scan for Holding {
    fn threads(&self) -> usize {
        // DuckDB caps this at its thread count.
        i32::MAX as usize
    }

    fn producer(&self) -> Box<dyn Producer> {
        Box::new(Holding(self.0.clone()))
    }
}

impl Producer for Holding {
    fn fill(&mut self, _: usize, _: &mut Columns) -> Result<usize> {
        self.0.wait();
        Ok(0)
    }
}
