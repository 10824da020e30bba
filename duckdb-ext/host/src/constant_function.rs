//! Scalar functions that return a fixed text.

#![allow(unsafe_code)]

use libduckdb_sys as ffi;

use super::Session;
use super::allocation::assign_string;
use super::scalar_function::register_scalar;
use super::table_function::{Kind, contain};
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
    // SAFETY: `compute` expects a `&'static str` as extra info, and a VARCHAR result.
    unsafe { register_scalar(session, function.name, ([], Kind::Text), function.value, compute) }
}

unsafe extern "C" fn compute(
    info: ffi::duckdb_function_info,
    input: ffi::duckdb_data_chunk,
    output: ffi::duckdb_vector,
) {
    contain(
        // SAFETY: the extra info was set at registration, and `output` has a slot per input row.
        || unsafe {
            let value = *ffi::duckdb_scalar_function_get_extra_info(info).cast::<&str>();
            for row in 0..ffi::duckdb_data_chunk_get_size(input) as usize {
                assign_string(output, row, value.as_bytes());
            }
            Ok(())
        },
        // SAFETY: `info` is valid during the call, and DuckDB copies the message.
        |message| unsafe { ffi::duckdb_scalar_function_set_error(info, message) },
    );
}
