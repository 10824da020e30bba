//! Scalar functions that return a fixed text.

#![allow(unsafe_code)]

use libduckdb_sys as ffi;

use super::Session;
use super::allocation::assign_string;
use super::scalar_function::{Arguments, Scalar, register_scalar};
use super::table_function::Kind;
use maniac_model::error::Result;

/// A scalar function without arguments.
pub struct ConstantFunction {
    /// The SQL name.
    pub name: &'static str,
    /// The summary that `maniac_functions` shows.
    pub description: &'static str,
    /// The result.
    pub value: &'static str,
}

/// Registers the function.
///
/// # Errors
/// Fails if DuckDB rejects it.
pub fn register_constant(session: &Session, function: &ConstantFunction) -> Result<()> {
    // SAFETY: the body writes a VARCHAR.
    unsafe { register_scalar(session, function.name, ([], Kind::Text), Constant(function.value)) }
}

struct Constant(&'static str);

impl Scalar for Constant {
    unsafe fn compute(&self, arguments: &Arguments, output: ffi::duckdb_vector) -> Result<()> {
        // SAFETY: `output` has a slot for each row.
        (0..arguments.rows).for_each(|row| unsafe { assign_string(output, row, self.0.as_bytes()) });
        Ok(())
    }
}
