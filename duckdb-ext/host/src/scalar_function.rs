//! Registration code that the scalar functions share.

#![allow(unsafe_code)]

use libduckdb_sys as ffi;

use super::Session;
use super::table_function::{Kind, c_string, destroy, with_type};
use maniac_model::error::{Error, Result};

type Compute = unsafe extern "C" fn(ffi::duckdb_function_info, ffi::duckdb_data_chunk, ffi::duckdb_vector);

/// Registers a scalar function with `extra` as its extra info.
///
/// # Safety
/// `compute` expects extra info of type `T` and vectors of the given kinds.
pub(super) unsafe fn register_scalar<T: Send + Sync + 'static, const N: usize>(
    session: &Session,
    name: &str,
    (parameters, result): ([Kind; N], Kind),
    extra: T,
    compute: Compute,
) -> Result<()> {
    // SAFETY: the session's connection is open; DuckDB copies name and types. It owns the extra
    // info from `set_extra_info` on, and frees it with the given destructor.
    let state = unsafe {
        let mut scalar = ffi::duckdb_create_scalar_function();
        ffi::duckdb_scalar_function_set_name(scalar, c_string(name).as_ptr());
        for kind in parameters {
            with_type(kind, |t| ffi::duckdb_scalar_function_add_parameter(scalar, t));
        }
        with_type(result, |t| ffi::duckdb_scalar_function_set_return_type(scalar, t));
        ffi::duckdb_scalar_function_set_extra_info(scalar, Box::into_raw(Box::new(extra)).cast(), Some(destroy::<T>));
        ffi::duckdb_scalar_function_set_function(scalar, Some(compute));
        let state = ffi::duckdb_register_scalar_function(session.raw(), scalar);
        ffi::duckdb_destroy_scalar_function(&mut scalar);
        state
    };
    let is_registered = state == ffi::duckdb_state_DuckDBSuccess;
    is_registered.then_some(()).ok_or_else(|| Error::input(format!("DuckDB refused the function {name}")))
}
