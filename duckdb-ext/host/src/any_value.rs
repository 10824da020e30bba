//! Converts DuckDB arguments of any type to SQLite values.

#![allow(unsafe_code)]

use libduckdb_sys as ffi;

use super::owned::take_text;
use maniac_model::source::Value;

/// Returns the named fields of a struct, the items of a list, or the scalar itself. Only a field
/// has a name, and the others get an empty one.
///
/// # Safety
/// `value` is alive.
pub(super) unsafe fn values_of(value: ffi::duckdb_value) -> Vec<(String, Value)> {
    // SAFETY: guaranteed by the caller; a value's type lives as long as the value, and children are
    // destroyed by `take_value`.
    unsafe {
        // Without this test, a NULL struct or list would be asked for its children.
        if ffi::duckdb_is_null_value(value) {
            return vec![(String::new(), Value::Null)];
        }
        let logical = ffi::duckdb_get_value_type(value);
        match ffi::duckdb_get_type_id(logical) {
            ffi::DUCKDB_TYPE_DUCKDB_TYPE_STRUCT => {
                let child = |index| {
                    let name = take_text(ffi::duckdb_struct_type_child_name(logical, index))
                        .unwrap_or_default();
                    (name, take_value(ffi::duckdb_get_struct_child(value, index)))
                };
                (0..ffi::duckdb_struct_type_child_count(logical))
                    .map(child)
                    .collect()
            }
            ffi::DUCKDB_TYPE_DUCKDB_TYPE_LIST => {
                let child = |index| {
                    (
                        String::new(),
                        take_value(ffi::duckdb_get_list_child(value, index)),
                    )
                };
                (0..ffi::duckdb_get_list_size(value)).map(child).collect()
            }
            _ => vec![(String::new(), convert_scalar(value))],
        }
    }
}

/// Converts a value, and destroys it.
///
/// # Safety
/// `value` is null or a value that the caller owns.
unsafe fn take_value(mut value: ffi::duckdb_value) -> Value {
    // SAFETY: guaranteed by the caller.
    unsafe {
        let copy = if value.is_null() {
            Value::Null
        } else {
            convert_scalar(value)
        };
        ffi::duckdb_destroy_value(&mut value);
        copy
    }
}

/// Converts numbers and blobs directly, and all other types to DuckDB's text form.
///
/// # Safety
/// `value` is alive.
unsafe fn convert_scalar(value: ffi::duckdb_value) -> Value {
    // SAFETY: guaranteed by the caller; the buffers that DuckDB allocates are copied and freed.
    unsafe {
        if ffi::duckdb_is_null_value(value) {
            return Value::Null;
        }
        let text = || take_text(ffi::duckdb_get_varchar(value)).unwrap_or_default();
        match ffi::duckdb_get_type_id(ffi::duckdb_get_value_type(value)) {
            ffi::DUCKDB_TYPE_DUCKDB_TYPE_BOOLEAN
            | ffi::DUCKDB_TYPE_DUCKDB_TYPE_TINYINT
            | ffi::DUCKDB_TYPE_DUCKDB_TYPE_SMALLINT
            | ffi::DUCKDB_TYPE_DUCKDB_TYPE_INTEGER
            | ffi::DUCKDB_TYPE_DUCKDB_TYPE_BIGINT
            | ffi::DUCKDB_TYPE_DUCKDB_TYPE_UTINYINT
            | ffi::DUCKDB_TYPE_DUCKDB_TYPE_USMALLINT
            | ffi::DUCKDB_TYPE_DUCKDB_TYPE_UINTEGER => Value::Integer(ffi::duckdb_get_int64(value)),
            ffi::DUCKDB_TYPE_DUCKDB_TYPE_FLOAT | ffi::DUCKDB_TYPE_DUCKDB_TYPE_DOUBLE => {
                Value::Real(ffi::duckdb_get_double(value))
            }
            // An integral value is parsed from text, because a double could round it.
            ffi::DUCKDB_TYPE_DUCKDB_TYPE_DECIMAL
            | ffi::DUCKDB_TYPE_DUCKDB_TYPE_UBIGINT
            | ffi::DUCKDB_TYPE_DUCKDB_TYPE_HUGEINT
            | ffi::DUCKDB_TYPE_DUCKDB_TYPE_UHUGEINT => match text().parse() {
                Ok(whole) => Value::Integer(whole),
                // The number has a fraction, or does not fit into 64 bits.
                Err(_) => Value::Real(ffi::duckdb_get_double(value)),
            },
            ffi::DUCKDB_TYPE_DUCKDB_TYPE_BLOB => {
                let blob = ffi::duckdb_get_blob(value);
                let bytes = if blob.data.is_null() {
                    Vec::new()
                } else {
                    std::slice::from_raw_parts(blob.data.cast::<u8>(), blob.size as usize).to_vec()
                };
                ffi::duckdb_free(blob.data);
                Value::Blob(bytes.into())
            }
            _ => Value::Text(text().into_bytes().into()),
        }
    }
}
