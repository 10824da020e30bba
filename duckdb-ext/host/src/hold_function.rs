//! `_maniac_hold`, a scan that blocks every worker that joins it. See [`crate::hold`].
//!
//! Its argument is the [handle](crate::Handle) of a [barrier](crate::hold::Barrier).

use super::handles::HandleRegistry;
use super::hold::Barrier;
use super::scan_function::{Producer, Scan, ScanPlan};
use super::table_function::Args;
use maniac_model::error::{Error, Result};
use maniac_model::schema::ColumnType;

/// Binds `_maniac_hold`.
///
/// # Errors
/// Fails if the argument is not the handle of a barrier.
pub fn bind_hold(handles: &HandleRegistry, args: &Args) -> Result<ScanPlan> {
    let barrier = args
        .integer_at(0)
        .and_then(|number| handles.get::<Barrier>(number));
    let barrier = barrier.ok_or_else(|| Error::input("_maniac_hold is an internal function"))?;
    let producer = move || -> Producer {
        let barrier = barrier.clone();
        Box::new(move |_, _| {
            // Block until the barrier is released. Returning zero rows then ends the scan.
            barrier.wait();
            Ok(0)
        })
    };
    // Ask for any number of threads, which DuckDB caps at its thread count.
    let start = move |_: &[usize]| Ok(Scan::new(i32::MAX as usize, producer.clone()));
    Ok(ScanPlan {
        columns: vec![("nothing".to_string(), ColumnType::Boolean)],
        start: Box::new(start),
    })
}
