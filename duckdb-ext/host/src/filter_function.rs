//! Scalar functions that test whether an integer is in a registered set.
//!
//! DuckDB pushes such a filter into a scan, which then reads the other columns of matching rows
//! only.

#![allow(unsafe_code)]

use std::sync::Arc;

use libduckdb_sys as ffi;

use super::Session;
use super::exit::watch;
use super::handles::HandleRegistry;
use super::scalar_function::register_scalar;
use super::table_function::{Kind, contain};
use maniac_model::error::{Error, Result};

/// The declaration of a function of an integer and the handle of a set.
pub struct FilterFunction {
    /// The SQL name.
    pub name: &'static str,
    /// Resolves a handle to its set, whose members must not change.
    pub set: fn(&HandleRegistry, i64) -> Option<Arc<dyn NumberSet>>,
}

/// The extra info that DuckDB stores with a registered filter.
struct Registered {
    function: &'static FilterFunction,
    handles: Arc<HandleRegistry>,
}

/// A set of integers with a vectorized membership test.
pub trait NumberSet: Send + Sync {
    /// Sets `marks[i]` if `numbers[i]` is a member. `marks` has the same length and starts all
    /// false.
    fn mark(&self, numbers: &[i64], marks: &mut [bool]);
}

/// Registers the function.
///
/// # Errors
/// Fails if DuckDB rejects it.
pub fn register_filter(session: &Session, function: &'static FilterFunction) -> Result<()> {
    let extra = Registered { function, handles: session.handles().clone() };
    // SAFETY: the callback types match this registration.
    unsafe { register_scalar(session, function.name, ([Kind::Integer; 2], Kind::Boolean), extra, decide) }
}

unsafe extern "C" fn decide(
    info: ffi::duckdb_function_info,
    input: ffi::duckdb_data_chunk,
    output: ffi::duckdb_vector,
) {
    watch();
    contain(
        // SAFETY: the extra info was set at registration. DuckDB passes two flat BIGINT vectors and
        // a BOOLEAN vector of the same capacity, for this call's exclusive use. A NULL slot holds
        // an arbitrary integer whose result DuckDB ignores. The output is zeroed before it is
        // viewed as `bool`.
        || unsafe {
            let Registered { function, handles } =
                &*ffi::duckdb_scalar_function_get_extra_info(info).cast::<Registered>();
            let rows = ffi::duckdb_data_chunk_get_size(input) as usize;
            if rows == 0 {
                return Ok(());
            }
            let numbers = |index| {
                let data = ffi::duckdb_vector_get_data(ffi::duckdb_data_chunk_get_vector(input, index));
                std::slice::from_raw_parts(data.cast::<i64>(), rows)
            };
            let set = (function.set)(handles, numbers(1)[0])
                .ok_or_else(|| Error::input(format!("{} is an internal function", function.name)))?;
            let marks = ffi::duckdb_vector_get_data(output).cast::<bool>();
            std::ptr::write_bytes(marks, 0, rows);
            set.mark(numbers(0), std::slice::from_raw_parts_mut(marks, rows));
            Ok(())
        },
        // SAFETY: as above; DuckDB copies the message.
        |message| unsafe { ffi::duckdb_scalar_function_set_error(info, message) },
    );
}
