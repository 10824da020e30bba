//! The registration and the callback that the scalar functions share.
//!
//! DuckDB passes each argument as a vector, which has a slot for each row of a chunk. Its validity
//! mask has a bit for each row, which is 0 for NULL.

#![allow(unsafe_code)]

use libduckdb_sys as ffi;
use maniac_model::schema::ColumnType;

use super::Session;
use super::exit::watch;
use super::owned::{LogicalType, ScalarFunction};
use super::table_function::{c_string, check_registered, contain, destroy};
use super::vector::logical_type_of;
use maniac_model::error::Result;

/// The body of a scalar function. DuckDB stores it as the function's extra info.
pub(super) trait Scalar: Send + Sync + 'static {
    /// Writes a result for each row of `arguments` to `output`.
    ///
    /// # Safety
    /// The vectors are flat, have the registered types, and are for this call's exclusive use.
    unsafe fn compute(&self, arguments: &Arguments, output: ffi::duckdb_vector) -> Result<()>;
}

/// The argument vectors of one call. They have at least one row.
pub(super) struct Arguments {
    chunk: ffi::duckdb_data_chunk,
    pub info: ffi::duckdb_function_info,
    pub rows: usize,
}

impl Arguments {
    /// # Safety
    /// The function has an argument `index`.
    pub(crate) unsafe fn vector(&self, index: u64) -> ffi::duckdb_vector {
        // SAFETY: the chunk is alive during the call.
        unsafe { ffi::duckdb_data_chunk_get_vector(self.chunk, index) }
    }

    /// Returns the values of an argument. The slot of a NULL holds an arbitrary integer.
    ///
    /// # Safety
    /// Argument `index` is a BIGINT or a timestamp.
    pub(crate) unsafe fn integers(&self, index: u64) -> &[i64] {
        // SAFETY: a flat vector has a slot for each row.
        unsafe {
            std::slice::from_raw_parts(
                ffi::duckdb_vector_get_data(self.vector(index)).cast(),
                self.rows,
            )
        }
    }

    /// Returns false for a NULL.
    ///
    /// # Safety
    /// The function has an argument `index`, and `row < self.rows`.
    pub(crate) unsafe fn is_valid(&self, index: u64, row: usize) -> bool {
        // SAFETY: a vector without NULLs may have no mask.
        unsafe {
            let mask = ffi::duckdb_vector_get_validity(self.vector(index));
            mask.is_null() || ffi::duckdb_validity_row_is_valid(mask, row as u64)
        }
    }

    /// Returns the slots of a VARCHAR or BLOB argument. The slot of a NULL must not be read.
    ///
    /// # Safety
    /// The function has an argument `index`.
    pub(crate) unsafe fn strings(&self, index: u64) -> *mut ffi::duckdb_string_t {
        // SAFETY: the vector is alive during the call.
        unsafe { ffi::duckdb_vector_get_data(self.vector(index)).cast() }
    }
}

/// Writes a number, or NULL for `None`.
///
/// # Safety
/// `output` is a vector of `T` with a slot `row`.
pub(super) unsafe fn write_number<T>(output: ffi::duckdb_vector, row: usize, value: Option<T>) {
    // SAFETY: the caller guarantees the type and the slot.
    unsafe {
        match value {
            Some(value) => ffi::duckdb_vector_get_data(output)
                .cast::<T>()
                .add(row)
                .write(value),
            None => {
                ffi::duckdb_vector_ensure_validity_writable(output);
                ffi::duckdb_validity_set_row_invalid(
                    ffi::duckdb_vector_get_validity(output),
                    row as u64,
                );
            }
        }
    }
}

/// Creates a function without registering it.
///
/// # Safety
/// `body` expects vectors of the given types.
pub(super) unsafe fn create<T: Scalar>(
    name: &str,
    parameters: &[LogicalType],
    result: LogicalType,
    body: T,
) -> ScalarFunction {
    // SAFETY: DuckDB copies the name and the types, and frees `body` with the given destructor.
    unsafe {
        let scalar = ffi::duckdb_create_scalar_function();
        ffi::duckdb_scalar_function_set_name(scalar, c_string(name).as_ptr());
        for parameter in parameters {
            ffi::duckdb_scalar_function_add_parameter(scalar, parameter.0);
        }
        ffi::duckdb_scalar_function_set_return_type(scalar, result.0);
        ffi::duckdb_scalar_function_set_extra_info(
            scalar,
            Box::into_raw(Box::new(body)).cast(),
            Some(destroy::<T>),
        );
        ffi::duckdb_scalar_function_set_function(scalar, Some(call::<T>));
        ScalarFunction(scalar)
    }
}

unsafe extern "C" fn call<T: Scalar>(
    info: ffi::duckdb_function_info,
    chunk: ffi::duckdb_data_chunk,
    output: ffi::duckdb_vector,
) {
    // Install the exit hook on this thread. `contain` then turns an error or a panic into the
    // query's error.
    watch();
    // SAFETY: `create` has set the extra info. DuckDB flattens the vectors before the call.
    unsafe {
        contain(info, ffi::duckdb_scalar_function_set_error, || {
            let body = &*ffi::duckdb_scalar_function_get_extra_info(info).cast::<T>();
            match ffi::duckdb_data_chunk_get_size(chunk) as usize {
                0 => Ok(()),
                rows => body.compute(&Arguments { chunk, info, rows }, output),
            }
        });
    }
}

/// Registers a scalar function.
///
/// # Safety
/// `body` expects vectors of the given types.
pub(super) unsafe fn register_scalar(
    session: &Session,
    name: &str,
    (parameters, result): (&[ColumnType], ColumnType),
    body: impl Scalar,
) -> Result<()> {
    let parameters = Vec::from_iter(parameters.iter().copied().map(logical_type_of));
    // SAFETY: guaranteed by the caller.
    unsafe { create(name, &parameters, logical_type_of(result), body) }.register(session, name)
}

impl ScalarFunction {
    pub(super) fn register(self, session: &Session, name: &str) -> Result<()> {
        // SAFETY: the session's connection is open, and DuckDB copies the function.
        let state = unsafe { ffi::duckdb_register_scalar_function(session.raw(), self.0) };
        check_registered(state, name)
    }
}
