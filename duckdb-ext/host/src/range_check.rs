//! The scalar function that checks the magnitude of a DOUBLE.
//!
//! It takes a value and a limit, and returns the value if its magnitude is below the limit.
//! Translated SQLite queries call it where DuckDB's arithmetic could otherwise differ from
//! SQLite's.

#![allow(unsafe_code)]

use libduckdb_sys as ffi;
use maniac_model::schema::ColumnType::Double;

use super::Session;
use super::scalar_function::{Arguments, Scalar, register_scalar};
use maniac_model::error::{Error, Result};

/// Registers the function as `name`. The same check in SQL would evaluate its argument twice.
///
/// # Errors
/// Fails if DuckDB rejects the function.
pub fn register_range_check(session: &Session, name: &'static str) -> Result<()> {
    // SAFETY: the body expects these types.
    unsafe { register_scalar(session, name, (&[Double; 2], Double), RangeCheck) }
}

struct RangeCheck;

impl Scalar for RangeCheck {
    unsafe fn compute(&self, arguments: &Arguments, output: ffi::duckdb_vector) -> Result<()> {
        let rows = arguments.rows;
        // SAFETY: all three vectors have a DOUBLE for each row, and a mask has a bit for each.
        unsafe {
            let data = |vector| ffi::duckdb_vector_get_data(vector).cast::<f64>();
            let values = std::slice::from_raw_parts(data(arguments.vector(0)), rows);
            // The limit is a constant, so it is read from the first row.
            let limit = *data(arguments.vector(1));
            let is_too_large = |(row, value): (usize, &f64)| {
                // NaN fails this comparison, so it is rejected too. The slot of a NULL is ignored.
                let is_in_range = value.abs() < limit;
                !is_in_range && arguments.is_valid(0, row)
            };
            if values.iter().enumerate().any(is_too_large) {
                return Err(Error::input(
                    "a number is too large to compute with as SQLite does",
                ));
            }

            // Return the argument unchanged, with its NULLs.
            data(output).copy_from(values.as_ptr(), rows);
            let mask = ffi::duckdb_vector_get_validity(arguments.vector(0));
            // The mask has one bit for each row, in 64-bit words.
            if !mask.is_null() {
                ffi::duckdb_vector_ensure_validity_writable(output);
                ffi::duckdb_vector_get_validity(output).copy_from(mask, rows.div_ceil(64));
            }
        }
        Ok(())
    }
}
