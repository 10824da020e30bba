//! Scalar functions that pass the rows of a scan to a registered filter.
//!
//! DuckDB pushes such a function into a scan, which then reads the other columns of matching rows
//! only.
//!
//! The SQL refers to a filter by its [handle](crate::Handle). The handle is a constant of the
//! statement, so it is read from the first row.

#![allow(unsafe_code)]

use std::sync::Arc;

use libduckdb_sys as ffi;
use maniac_model::schema::ColumnType::{BigInt, Blob, Boolean};

use super::Session;
use super::handles::HandleRegistry;
use super::scalar_function::{Arguments, Scalar, register_scalar};
use super::session::bytes_of;
use maniac_model::error::{Error, Result};

/// The declaration of a function whose last argument is the handle of a filter of type `F`.
pub struct FilterFunction<F: ?Sized> {
    /// The SQL name.
    pub name: &'static str,
    /// Resolves a handle to its filter.
    pub filter: fn(&HandleRegistry, i64) -> Option<Arc<F>>,
}

/// A set of integers with a vectorized membership test. Its members must not change.
pub trait NumberSet: Send + Sync {
    /// Sets `marks[i]` if `numbers[i]` is a member. `marks` has the same length and starts all
    /// false.
    fn mark(&self, numbers: &[i64], marks: &mut [bool]);
}

/// A predicate on rows. DuckDB calls it from several threads, in any order of rows.
pub trait RowFilter: Send + Sync {
    /// Sets `marks[i]` if the row with `rowids[i]` and `keys[i]` matches. The slices have the same
    /// length, and `marks` starts all false. A NULL key is passed as an empty one.
    fn mark(&self, rowids: &[i64], keys: &[&[u8]], marks: &mut [bool]);
}

/// Registers a function of an integer and a handle.
///
/// # Errors
/// Fails if DuckDB rejects it.
pub fn register_filter(
    session: &Session,
    function: &'static FilterFunction<dyn NumberSet>,
) -> Result<()> {
    let body = Registered {
        function,
        handles: session.handles().clone(),
    };
    // SAFETY: the body expects these types.
    unsafe { register_scalar(session, function.name, (&[BigInt; 2], Boolean), body) }
}

/// Registers a function of a rowid, a key as a BLOB, and a handle.
///
/// # Errors
/// Fails if DuckDB rejects it.
pub fn register_row_filter(
    session: &Session,
    function: &'static FilterFunction<dyn RowFilter>,
) -> Result<()> {
    let body = Registered {
        function,
        handles: session.handles().clone(),
    };
    // SAFETY: the body expects these types.
    unsafe {
        register_scalar(
            session,
            function.name,
            (&[BigInt, Blob, BigInt], Boolean),
            body,
        )
    }
}

struct Registered<F: ?Sized + 'static> {
    function: &'static FilterFunction<F>,
    handles: Arc<HandleRegistry>,
}

impl<F: ?Sized> Registered<F> {
    /// Returns the filter with this handle. If there is none, a user has called the function.
    fn resolve(&self, handle: i64) -> Result<Arc<F>> {
        let FilterFunction { name, filter } = self.function;
        filter(&self.handles, handle)
            .ok_or_else(|| Error::input(format!("{name} is an internal function")))
    }
}

/// Returns the slots of `output`, all false.
///
/// # Safety
/// `output` is a BOOLEAN vector with `rows` slots, which nothing else uses during `'a`.
unsafe fn cleared<'a>(output: ffi::duckdb_vector, rows: usize) -> &'a mut [bool] {
    // SAFETY: the slots are zeroed before they are viewed as `bool`.
    unsafe {
        let marks = ffi::duckdb_vector_get_data(output).cast::<bool>();
        std::ptr::write_bytes(marks, 0, rows);
        std::slice::from_raw_parts_mut(marks, rows)
    }
}

impl Scalar for Registered<dyn NumberSet> {
    unsafe fn compute(&self, arguments: &Arguments, output: ffi::duckdb_vector) -> Result<()> {
        // SAFETY: the arguments are two BIGINTs. DuckDB ignores the result for a NULL.
        unsafe {
            let filter = self.resolve(arguments.integers(1)[0])?;
            filter.mark(arguments.integers(0), cleared(output, arguments.rows));
        }
        Ok(())
    }
}

impl Scalar for Registered<dyn RowFilter> {
    unsafe fn compute(&self, arguments: &Arguments, output: ffi::duckdb_vector) -> Result<()> {
        // SAFETY: the arguments are a BIGINT, a BLOB and a BIGINT. A NULL BLOB is not read.
        unsafe {
            let filter = self.resolve(arguments.integers(2)[0])?;
            let blobs = arguments.strings(1);
            let key = |row: usize| {
                if arguments.is_valid(1, row) {
                    bytes_of(blobs.add(row))
                } else {
                    &[]
                }
            };
            let keys: Vec<&[u8]> = (0..arguments.rows).map(key).collect();
            filter.mark(
                arguments.integers(0),
                &keys,
                cleared(output, arguments.rows),
            );
        }
        Ok(())
    }
}
