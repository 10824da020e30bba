//! Scalar functions that pass the rowids and keys of a scan to a registered filter.

#![allow(unsafe_code)]

use std::sync::Arc;

use libduckdb_sys as ffi;

use super::Session;
use super::exit::watch;
use super::handles::HandleRegistry;
use super::scalar_function::register_scalar;
use super::table_function::{Kind, contain};
use maniac_model::error::{Error, Result};

/// The declaration of a function of a rowid, a key as a BLOB, and the handle of a filter.
pub struct RowFilterFunction {
    /// The SQL name.
    pub name: &'static str,
    /// Resolves a handle to its filter.
    pub filter: fn(&HandleRegistry, i64) -> Option<Arc<dyn RowFilter>>,
}

/// The extra info that DuckDB stores with a registered function.
struct Registered {
    function: &'static RowFilterFunction,
    handles: Arc<HandleRegistry>,
}

/// A predicate on rows. DuckDB calls it from several threads, in any order of rows.
pub trait RowFilter: Send + Sync {
    /// Sets `marks[i]` if the row with `rowids[i]` and `keys[i]` matches. The slices have the same
    /// length, and `marks` starts all false. A NULL key is passed as an empty one.
    fn mark(&self, rowids: &[i64], keys: &[&[u8]], marks: &mut [bool]);
}

/// Registers the function.
///
/// # Errors
/// Fails if DuckDB rejects it.
pub fn register_row_filter(session: &Session, function: &'static RowFilterFunction) -> Result<()> {
    let extra = Registered { function, handles: session.handles().clone() };
    let signature = ([Kind::Integer, Kind::Blob, Kind::Integer], Kind::Boolean);
    // SAFETY: the callback types match this registration.
    unsafe { register_scalar(session, function.name, signature, extra, decide) }
}

unsafe extern "C" fn decide(
    info: ffi::duckdb_function_info,
    input: ffi::duckdb_data_chunk,
    output: ffi::duckdb_vector,
) {
    watch();
    contain(
        // SAFETY: the extra info was set at registration. DuckDB passes flat vectors of the
        // registered types, for this call's exclusive use. A NULL integer holds an arbitrary value,
        // and a NULL BLOB is not read. The output is zeroed before it is viewed as `bool`.
        || unsafe {
            let Registered { function, handles } =
                &*ffi::duckdb_scalar_function_get_extra_info(info).cast::<Registered>();
            let rows = ffi::duckdb_data_chunk_get_size(input) as usize;
            if rows == 0 {
                return Ok(());
            }
            let vector = |index| ffi::duckdb_data_chunk_get_vector(input, index);
            let numbers =
                |index| std::slice::from_raw_parts(ffi::duckdb_vector_get_data(vector(index)).cast::<i64>(), rows);
            let filter = (function.filter)(handles, numbers(2)[0])
                .ok_or_else(|| Error::input(format!("{} is an internal function", function.name)))?;
            let blobs = ffi::duckdb_vector_get_data(vector(1)).cast::<ffi::duckdb_string_t>();
            let validity = ffi::duckdb_vector_get_validity(vector(1));
            let key = |row: usize| match validity.is_null() || ffi::duckdb_validity_row_is_valid(validity, row as u64) {
                true => {
                    let length = ffi::duckdb_string_t_length(*blobs.add(row)) as usize;
                    std::slice::from_raw_parts(ffi::duckdb_string_t_data(blobs.add(row)).cast::<u8>(), length)
                }
                false => &[],
            };
            let marks = ffi::duckdb_vector_get_data(output).cast::<bool>();
            std::ptr::write_bytes(marks, 0, rows);
            let keys: Vec<&[u8]> = (0..rows).map(key).collect();
            filter.mark(numbers(0), &keys, std::slice::from_raw_parts_mut(marks, rows));
            Ok(())
        },
        // SAFETY: as above; DuckDB copies the message.
        |message| unsafe { ffi::duckdb_scalar_function_set_error(info, message) },
    );
}
