//! Passes the caller's time zone to a scalar function, whose callback cannot ask for it.

#![allow(unsafe_code)]

use libduckdb_sys as ffi;

use super::caller_settings::{HAS_KNOWN_TABLE, take_time_zone};
use super::owned::ScalarFunction;
use super::table_function::{contain, destroy};

/// Makes each execution of a scalar function save its caller's `TimeZone` for `saved_time_zone`.
pub(super) fn save_time_zone(scalar: &ScalarFunction) {
    if *HAS_KNOWN_TABLE {
        // SAFETY: the host has this function, and the guard keeps `scalar` alive.
        unsafe { ffi::duckdb_scalar_function_set_init(scalar.0, Some(init_scalar)) };
    }
}

unsafe extern "C" fn init_scalar(info: ffi::duckdb_init_info) {
    // SAFETY: the host has these functions, and frees the state with the given destructor.
    unsafe {
        contain(info, ffi::duckdb_scalar_function_init_set_error, || {
            let mut context = std::ptr::null_mut();
            ffi::duckdb_scalar_function_init_get_client_context(info, &mut context);
            if let Some(zone) = take_time_zone(context) {
                let state = Box::into_raw(Box::new(zone));
                ffi::duckdb_scalar_function_init_set_state(
                    info,
                    state.cast(),
                    Some(destroy::<String>),
                );
            }
            Ok(())
        });
    }
}

/// Returns the caller's `TimeZone`, or `None` if this DuckDB cannot report it.
///
/// # Safety
/// `info` belongs to a running call of a function that was passed to `save_time_zone`.
pub(super) unsafe fn saved_time_zone(info: ffi::duckdb_function_info) -> Option<String> {
    if !*HAS_KNOWN_TABLE {
        return None;
    }
    // SAFETY: the state is null, or the string that `init_scalar` has saved.
    unsafe {
        let state = ffi::duckdb_scalar_function_get_state(info);
        state.cast::<String>().as_ref().cloned()
    }
}
