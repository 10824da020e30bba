//! Scalar functions that compute a DOUBLE from a string and an integer.

#![allow(unsafe_code)]

use libduckdb_sys as ffi;

use super::Session;
use super::exit::watch;
use super::scalar_function::register_scalar;
use super::session::text_of;
use super::table_function::{Kind, contain};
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
    // SAFETY: the callback types match this registration.
    unsafe { register_scalar(session, function.name, ([Kind::Text, Kind::Integer], Kind::Double), function, compute) }
}

unsafe extern "C" fn compute(
    info: ffi::duckdb_function_info,
    input: ffi::duckdb_data_chunk,
    output: ffi::duckdb_vector,
) {
    watch();
    contain(
        // SAFETY: the extra info was set at registration; DuckDB passes a chunk of a flat VARCHAR
        // and a flat BIGINT vector, and a DOUBLE vector with capacity for as many rows. All are
        // alive during the call. NULL slots are not read.
        || unsafe {
            let function = *ffi::duckdb_scalar_function_get_extra_info(info).cast::<&NumberFunction>();
            let vectors = [0, 1].map(|index| ffi::duckdb_data_chunk_get_vector(input, index));
            let [texts, numbers] = vectors.map(|vector| ffi::duckdb_vector_get_data(vector));
            let masks = vectors.map(|vector| ffi::duckdb_vector_get_validity(vector));
            ffi::duckdb_vector_ensure_validity_writable(output);
            let results = ffi::duckdb_vector_get_data(output).cast::<f64>();
            for row in 0..ffi::duckdb_data_chunk_get_size(input) {
                let is_given = masks.iter().all(|mask| ffi::duckdb_validity_row_is_valid(*mask, row));
                let result = is_given.then(|| {
                    let text = text_of(texts.cast::<ffi::duckdb_string_t>().add(row as usize));
                    (function.compute)(&text, *numbers.cast::<i64>().add(row as usize))
                });
                match result.transpose()?.flatten() {
                    Some(result) => results.add(row as usize).write(result),
                    None => ffi::duckdb_validity_set_row_invalid(ffi::duckdb_vector_get_validity(output), row),
                }
            }
            Ok(())
        },
        // SAFETY: as above; DuckDB copies the message.
        |message| unsafe { ffi::duckdb_scalar_function_set_error(info, message) },
    );
}
