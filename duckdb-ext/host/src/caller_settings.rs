//! Reads a setting of the connection that calls a function.
//!
//! The extension's own connections cannot see another connection's `SET`. The functions that can
//! are not in the version of the C API that the extension asks for, so this module calls them only
//! in hosts whose function table is known to have them at the places of our bindings. See
//! docs/design/mirrors.md#time-zones.

#![allow(unsafe_code)]

use std::ffi::CStr;
use std::sync::LazyLock;

use libduckdb_sys as ffi;

use super::owned::take_text;

/// The release that the bindings were generated from. DuckDB made its function table stable in the
/// next one.
const OLDEST_KNOWN_TABLE: [u32; 3] = [1, 5, 5];

/// True if the host has the functions that report a setting.
pub(super) static HAS_KNOWN_TABLE: LazyLock<bool> = LazyLock::new(|| {
    // SAFETY: DuckDB returns a static C string.
    let version = unsafe { CStr::from_ptr(ffi::duckdb_library_version()) };
    has_known_table(&version.to_string_lossy())
});

/// Returns false for older releases and for development builds, whose tables may differ.
fn has_known_table(version: &str) -> bool {
    let numbers: Result<Vec<u32>, _> = version
        .trim_start_matches('v')
        .split('.')
        .map(str::parse)
        .collect();
    numbers.is_ok_and(|numbers| numbers.len() == 3 && numbers[..] >= OLDEST_KNOWN_TABLE[..])
}

/// Returns the caller's `TimeZone`, or `None` if this DuckDB cannot report it. Without ICU, there
/// is no such setting, and asking for it does not load that extension.
///
/// # Safety
/// `info` is a valid bind info of a table function.
pub(super) unsafe fn time_zone(info: ffi::duckdb_bind_info) -> Option<String> {
    if !*HAS_KNOWN_TABLE {
        return None;
    }
    // SAFETY: the host has this function, and the caller guarantees `info`.
    unsafe {
        let mut context = std::ptr::null_mut();
        ffi::duckdb_table_function_get_client_context(info, &mut context);
        take_time_zone(context)
    }
}

/// Returns the `TimeZone` of a context, and destroys its handle.
///
/// # Safety
/// The host's function table is known, and the caller owns `context`.
pub(super) unsafe fn take_time_zone(mut context: ffi::duckdb_client_context) -> Option<String> {
    // SAFETY: we own the value, which is null for an unknown setting. The scope is optional.
    unsafe {
        let mut value = ffi::duckdb_client_context_get_config_option(
            context,
            c"TimeZone".as_ptr(),
            std::ptr::null_mut(),
        );
        ffi::duckdb_destroy_client_context(&mut context);
        let zone = if value.is_null() || ffi::duckdb_is_null_value(value) {
            None
        } else {
            take_text(ffi::duckdb_get_varchar(value))
        };
        ffi::duckdb_destroy_value(&mut value);
        zone
    }
}

#[cfg(test)]
mod tests {
    use super::has_known_table;

    #[test]
    fn only_releases_since_that_of_the_bindings_are_asked() {
        for version in ["v1.5.5", "v1.5.6", "v1.10.0", "v2.0.1"] {
            assert!(has_known_table(version), "{version}");
        }
        for version in ["v1.5.0", "v1.5.4", "v1.6.0-dev12", "b390a7c376", "1234567"] {
            assert!(!has_known_table(version), "{version}");
        }
    }
}
