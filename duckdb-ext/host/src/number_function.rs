//! Scalar functions that compute a DOUBLE from a string and an integer.

#![allow(unsafe_code)]

use libduckdb_sys as ffi;

use super::Session;
use super::scalar_function::{Arguments, Scalar, register_scalar, write_number};
use super::session::text_of;
use super::table_function::Kind;
use maniac_model::error::Result;

/// The declaration of such a function. It returns NULL if an argument is NULL.
pub struct NumberFunction {
    /// The SQL name.
    pub name: &'static str,
    /// Computes the result. `None` means NULL.
    pub compute: fn(&str, i64) -> Result<Option<f64>>,
}

/// Registers the function.
///
/// # Errors
/// Fails if DuckDB rejects it.
pub fn register_number(session: &Session, function: &'static NumberFunction) -> Result<()> {
    // SAFETY: the body expects these types.
    unsafe { register_scalar(session, function.name, ([Kind::Text, Kind::Integer], Kind::Double), function) }
}

impl Scalar for &'static NumberFunction {
    unsafe fn compute(&self, arguments: &Arguments, output: ffi::duckdb_vector) -> Result<()> {
        for row in 0..arguments.rows {
            // SAFETY: the arguments are a VARCHAR and a BIGINT, and NULL slots are not read.
            unsafe {
                let result = (arguments.is_valid(0, row) && arguments.is_valid(1, row))
                    .then(|| (self.compute)(&text_of(arguments.strings(0).add(row)), arguments.integers(1)[row]));
                write_number(output, row, result.transpose()?.flatten());
            }
        }
        Ok(())
    }
}
