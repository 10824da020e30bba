//! Frees the objects whose ownership DuckDB passes to its caller.

#![allow(unsafe_code)]

use std::ffi::{CStr, c_char};

use libduckdb_sys as ffi;

macro_rules! guards {
    ($($name:ident($handle:ident) => $destroy:ident,)*) => {$(
        /// Destroys its handle, which must be null or have no other owner.
        pub(super) struct $name(pub ffi::$handle);

        impl Drop for $name {
            fn drop(&mut self) {
                // SAFETY: `self` owns the handle; DuckDB accepts null.
                unsafe { ffi::$destroy(&mut self.0) };
            }
        }
    )*};
}

guards! {
    Appender(duckdb_appender) => duckdb_appender_destroy,
    DataChunk(duckdb_data_chunk) => duckdb_destroy_data_chunk,
    Description(duckdb_table_description) => duckdb_table_description_destroy,
    LogicalType(duckdb_logical_type) => duckdb_destroy_logical_type,
    Query(duckdb_pending_result) => duckdb_destroy_pending,
    ScalarFunction(duckdb_scalar_function) => duckdb_destroy_scalar_function,
    Statement(duckdb_prepared_statement) => duckdb_destroy_prepare,
}

/// Copies a text and frees it. Returns `None` for null.
///
/// # Safety
/// `text` is null or a text that DuckDB has allocated for the caller.
pub(super) unsafe fn take_text(text: *mut c_char) -> Option<String> {
    if text.is_null() {
        return None;
    }
    // SAFETY: guaranteed by the caller.
    unsafe {
        let copy = CStr::from_ptr(text).to_string_lossy().into_owned();
        ffi::duckdb_free(text.cast());
        Some(copy)
    }
}
