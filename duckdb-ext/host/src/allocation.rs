//! Vector operations that allocate memory. At DuckDB's `memory_limit` they throw a C++ exception,
//! which must not unwind through Rust. `allocation.cpp` catches it, and this module raises
//! `AllocationError`, which [`contain`](crate::table_function::contain) turns into the query's
//! error.

#![allow(unsafe_code)]

use std::ffi::{CStr, c_char};
use std::panic::resume_unwind;
use std::sync::OnceLock;

use libduckdb_sys as ffi;
use serde_json::Value as Json;

type Assign = unsafe extern "C" fn(ffi::duckdb_vector, u64, *const c_char, u64);
type Reserve = unsafe extern "C" fn(ffi::duckdb_vector, u64) -> ffi::duckdb_state;

unsafe extern "C" {
    fn maniac_assign_string(
        assign: Assign,
        vector: ffi::duckdb_vector,
        row: u64,
        bytes: *const c_char,
        length: u64,
    ) -> *const c_char;
    fn maniac_reserve_list(
        reserve: Reserve,
        vector: ffi::duckdb_vector,
        values: u64,
    ) -> *const c_char;
}

/// The host's raw function pointers. The functions in `ffi` are Rust wrappers, through which an
/// exception must not unwind.
#[derive(Clone, Copy)]
struct HostFunctions {
    assign: Assign,
    reserve: Reserve,
}

static HOST_FUNCTIONS: OnceLock<HostFunctions> = OnceLock::new();

/// The panic payload for a failed allocation, with DuckDB's message.
pub(super) struct AllocationError(pub String);

/// Stores the host's function pointers at load time. Returns `None` if one is missing.
pub(super) fn learn(assign: Option<Assign>, reserve: Option<Reserve>) -> Option<()> {
    let functions = HostFunctions {
        assign: assign?,
        reserve: reserve?,
    };
    // Another instance in this process may have stored them already.
    _ = HOST_FUNCTIONS.set(functions);
    Some(())
}

fn host_functions() -> HostFunctions {
    *HOST_FUNCTIONS.get().expect("the extension is loaded")
}

/// Stores a copy of a text or a blob.
///
/// # Safety
/// The vector is alive and of strings, and the row within its capacity.
pub(super) unsafe fn assign_string(vector: ffi::duckdb_vector, row: usize, bytes: &[u8]) {
    // SAFETY: guaranteed by the caller; DuckDB copies the bytes.
    unsafe {
        check(maniac_assign_string(
            host_functions().assign,
            vector,
            row as u64,
            bytes.as_ptr().cast(),
            bytes.len() as u64,
        ))
    }
}

/// Reserves capacity for `values` values in the child of a list vector.
///
/// # Safety
/// The vector is a live list vector.
pub(super) unsafe fn reserve_list(vector: ffi::duckdb_vector, values: u64) {
    // SAFETY: guaranteed by the caller.
    unsafe {
        check(maniac_reserve_list(
            host_functions().reserve,
            vector,
            values,
        ))
    }
}

/// Raises an `AllocationError` if the C++ wrapper has returned the text of an exception.
///
/// # Safety
/// `thrown` is null or a text that ends with NUL.
unsafe fn check(thrown: *const c_char) {
    if thrown.is_null() {
        return;
    }
    // SAFETY: guaranteed by the caller.
    let thrown = unsafe { CStr::from_ptr(thrown) }.to_string_lossy();
    // DuckDB's exceptions describe themselves in JSON.
    let failure = serde_json::from_str(&thrown).unwrap_or(Json::Null);
    let message = match (
        failure["exception_type"].as_str(),
        failure["exception_message"].as_str(),
    ) {
        (Some(kind), Some(message)) => format!("{kind} Error: {message}"),
        _ => thrown.into_owned(),
    };
    // Unlike `panic!`, this does not run the panic hook, which would report a defect.
    resume_unwind(Box::new(AllocationError(message)))
}
