//! The calls that take room in a vector. It counts against DuckDB's `memory_limit`, and where there is none they throw an exception
//! of C++, which would abort the host on its way through Rust. So they are made in `room.cpp`, and unwind here as `NoRoom`, which
//! `contain` makes the query's error.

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
    fn maniac_reserve_list(reserve: Reserve, vector: ffi::duckdb_vector, values: u64) -> *const c_char;
}

/// The host's own functions: those of `ffi` are Rust's wrappers.
static CALLS: OnceLock<(Assign, Reserve)> = OnceLock::new();

/// DuckDB's message.
pub(super) struct NoRoom(pub String);

/// To be called before all else. `None` if the host lacks one of the functions.
pub(super) fn learn(assign: Option<Assign>, reserve: Option<Reserve>) -> Option<()> {
    _ = CALLS.set((assign?, reserve?));
    Some(())
}

fn calls() -> (Assign, Reserve) {
    *CALLS.get().expect("the extension is loaded")
}

/// Stores a copy of a text or a blob.
///
/// # Safety
/// The vector is alive and of strings, and the row within its capacity.
pub(super) unsafe fn assign_string(vector: ffi::duckdb_vector, row: usize, bytes: &[u8]) {
    // SAFETY: by the caller; DuckDB copies the bytes.
    unsafe { check(maniac_assign_string(calls().0, vector, row as u64, bytes.as_ptr().cast(), bytes.len() as u64)) }
}

/// Gives the child of a vector of lists room for so many values.
///
/// # Safety
/// The vector is alive and of lists.
pub(super) unsafe fn reserve_list(vector: ffi::duckdb_vector, values: u64) {
    // SAFETY: by the caller.
    unsafe { check(maniac_reserve_list(calls().1, vector, values)) }
}

/// # Safety
/// `thrown` is null or a text that ends with NUL.
unsafe fn check(thrown: *const c_char) {
    if thrown.is_null() {
        return;
    }
    // SAFETY: by the caller.
    let thrown = unsafe { CStr::from_ptr(thrown) }.to_string_lossy();
    // DuckDB's own exceptions tell themselves as JSON.
    let told = serde_json::from_str(&thrown).unwrap_or(Json::Null);
    let message = match (told["exception_type"].as_str(), told["exception_message"].as_str()) {
        (Some(kind), Some(message)) => format!("{kind} Error: {message}"),
        _ => thrown.into_owned(),
    };
    resume_unwind(Box::new(NoRoom(message)))
}
