//! Loads the extension into a database instance.
//!
//! The database handle is valid only during the entry point, so all connections are opened here and
//! kept in a pool.

#![allow(unsafe_code)]

use std::ffi::{CStr, CString};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;

use libduckdb_sys as ffi;

use super::internals::References;
use super::{HandleRegistry, Release, Session, allocation, exit, python, shell_close};
use maniac_model::error::Result;

/// The version of the stable C API that the binary is built against. The extension file's footer
/// names the same version.
const API_VERSION: &CStr = c"v1.2.0";

/// The oldest supported DuckDB version. Older ones load the binary and then crash in table
/// functions.
const OLDEST_HOST: Release = Release(1, 5, 0);

/// Starts the extension in an instance, with its connections.
pub(crate) type Start = fn(Vec<Session>, Arc<HandleRegistry>) -> Result<()>;

/// Opens `connections` connections and passes them to `start`. On failure, reports the error to the
/// loader and returns false.
///
/// # Safety
/// `info` and `access` come from DuckDB's extension loader, whose call has not returned yet.
pub unsafe fn load(
    info: ffi::duckdb_extension_info,
    access: *const ffi::duckdb_extension_access,
    connections: usize,
    start: Start,
) -> bool {
    // SAFETY: the loader passes valid pointers that live until its call returns.
    let outcome = catch_unwind(AssertUnwindSafe(|| unsafe {
        try_load(info, access, connections, start)
    }));
    let message = match outcome {
        Ok(Ok(())) => return true,
        Ok(Err(message)) => message,
        Err(_) => {
            "maniac: the extension panicked while it was loaded; this is a defect".to_string()
        }
    };
    // A C string cannot contain NUL.
    let text = CString::new(message.replace('\0', " ")).unwrap_or_default();
    // SAFETY: as above; DuckDB copies the message.
    unsafe {
        if let Some(set_error) = (*access).set_error {
            set_error(info, text.as_ptr());
        }
    }
    false
}

/// Does the work of `load`. The error is the message for the loader.
///
/// # Safety
/// As `load`.
unsafe fn try_load(
    info: ffi::duckdb_extension_info,
    access: *const ffi::duckdb_extension_access,
    connections: usize,
    start: Start,
) -> std::result::Result<(), String> {
    // SAFETY: the pointers are valid for the whole call, and the function table that `get_api`
    // returns is a static of the host whose leading, stable part has not changed since the version
    // asked for. The version is read through that part alone before anything else of the table is
    // touched.
    unsafe {
        let get_api = (*access)
            .get_api
            .ok_or("maniac: this DuckDB offers no C extension API")?;
        let get_database = (*access)
            .get_database
            .ok_or("maniac: this DuckDB offers no C extension API")?;
        let api = get_api(info, API_VERSION.as_ptr()) as *const ffi::duckdb_ext_api_v1;
        if api.is_null() {
            // The host has set the error itself.
            return Err(
                "maniac: this DuckDB does not offer version v1.2.0 of the C extension API"
                    .to_string(),
            );
        }

        let version = (*api)
            .duckdb_library_version
            .ok_or("maniac: this DuckDB does not tell its version")?;
        let version = CStr::from_ptr(version()).to_string_lossy().into_owned();
        // This refuses a version of DuckDB that the extension does not support.
        check_host(&version)?;
        Release::record_host(&version);
        // Fill the function table through which all other calls of `ffi` go.
        ffi::duckdb_rs_extension_api_init(info, access, "v1.2.0").map_err(str::to_string)?;
        // These two functions can throw, so `allocation` calls them through a C++ wrapper.
        allocation::learn(
            (*api).duckdb_vector_assign_string_element_len,
            (*api).duckdb_list_vector_reserve,
        )
        .ok_or("maniac: this DuckDB lacks a part of the C extension API")?;

        let database = *get_database(info);
        let handles = Arc::new(HandleRegistry::default());
        let connect = || {
            let mut connection: ffi::duckdb_connection = std::ptr::null_mut();
            let state = ffi::duckdb_connect(database, &mut connection);
            if state != ffi::duckdb_state_DuckDBSuccess {
                return None;
            }
            Some(Session::adopt(connection, handles.clone()))
        };
        shell_close::confirm(connect);
        // Each connection adds a reference to the instance. Watching that reveals where the
        // reference count is, which later shows whether the application has closed the instance.
        let (references, sessions) = References::locate(database, connections, || {
            (0..connections)
                .map(|_| connect())
                .collect::<Option<Vec<_>>>()
        });
        let mut sessions =
            sessions.ok_or("maniac: DuckDB refused a connection to the extension")?;
        for session in &mut sessions {
            session.references = references;
        }

        let started = start(sessions, handles).map_err(|error| format!("maniac: {error}"));
        // Install the hooks for the exit of the process and of Python only now. The statements
        // above have made DuckDB create the static objects that the hooks need, and an exit
        // destroys those only after the handlers that were registered later.
        exit::watch();
        python::watch();
        started
    }
}

/// Rejects a DuckDB that is too old. Development builds, whose version is a hash, are accepted.
fn check_host(version: &str) -> std::result::Result<(), String> {
    if Release::parse(version).is_none_or(|release| release >= OLDEST_HOST) {
        return Ok(());
    }
    Err(format!(
        "maniac needs DuckDB {}.{} or newer, and this is {version}: upgrade DuckDB (for example: pip install -U duckdb)",
        OLDEST_HOST.0, OLDEST_HOST.1
    ))
}

#[cfg(test)]
mod tests {
    use super::check_host;

    #[test]
    fn old_hosts_are_refused_with_their_version() {
        assert!(check_host("v1.4.4").unwrap_err().contains("v1.4.4"));
        assert!(check_host("v0.10.2").is_err());
    }

    #[test]
    fn new_and_unversioned_hosts_are_accepted() {
        for version in [
            "v1.5.0",
            "v1.5.5",
            "1.10.0",
            "v2.0.0",
            "v1.5.6-dev12",
            "b390a7c376",
        ] {
            assert_eq!(check_host(version), Ok(()), "{version}");
        }
    }
}
