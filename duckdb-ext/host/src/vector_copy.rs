//! Copies rows between vectors of any type.

#![allow(unsafe_code)]

use std::ptr;

use libduckdb_sys as ffi;

use super::allocation::{assign_string, reserve_list};
use super::session::bytes_of;

/// The physical layout of a vector.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Form {
    /// Values of this many bytes.
    Fixed(usize),
    Bytes,
    /// Offsets and lengths into one child vector.
    List,
    /// This many child vectors, with one value per row each.
    Struct(u64),
    /// One child vector, with this many values per row.
    Array(usize),
}

/// Copies the first `rows` rows of a flat vector to one of the same type. Returns false for an
/// unsupported type.
///
/// # Safety
/// Both vectors are alive and have that capacity, and `to` has not been written to.
pub(super) unsafe fn copy_vector(
    from: ffi::duckdb_vector,
    to: ffi::duckdb_vector,
    rows: usize,
) -> bool {
    // SAFETY: guaranteed by the caller. Each arm accesses the layout of its `Form`, and reads child
    // vectors within the sizes that `from` reports. A child of `to` is looked up only after its
    // capacity has been reserved.
    unsafe {
        let Some(form) = form_of(from) else {
            return false;
        };
        if form_of(to) != Some(form) {
            return false;
        }

        // Copy the NULLs. The mask has one bit for each row, in 64-bit words, and may be absent if
        // no row is NULL.
        let validity = ffi::duckdb_vector_get_validity(from);
        if !validity.is_null() && rows > 0 {
            ffi::duckdb_vector_ensure_validity_writable(to);
            ptr::copy_nonoverlapping(
                validity,
                ffi::duckdb_vector_get_validity(to),
                rows.div_ceil(64),
            );
        }

        let source = ffi::duckdb_vector_get_data(from);
        let destination = ffi::duckdb_vector_get_data(to);
        match form {
            Form::Fixed(size) => {
                ptr::copy_nonoverlapping(
                    source.cast::<u8>(),
                    destination.cast::<u8>(),
                    rows * size,
                );
                true
            }
            // A long string points into memory that `from` owns, so each string is copied by
            // DuckDB.
            Form::Bytes => {
                for row in 0..rows {
                    if validity.is_null() || ffi::duckdb_validity_row_is_valid(validity, row as u64)
                    {
                        assign_string(
                            to,
                            row,
                            bytes_of(source.cast::<ffi::duckdb_string_t>().add(row)),
                        );
                    }
                }
                true
            }
            Form::List => {
                // The offsets stay valid, because the whole child vector is copied.
                let entries = source.cast::<ffi::duckdb_list_entry>();
                ptr::copy_nonoverlapping(
                    entries,
                    destination.cast::<ffi::duckdb_list_entry>(),
                    rows,
                );
                let values = ffi::duckdb_list_vector_get_size(from);
                reserve_list(to, values);
                ffi::duckdb_list_vector_set_size(to, values);
                let from_child = ffi::duckdb_list_vector_get_child(from);
                let to_child = ffi::duckdb_list_vector_get_child(to);
                copy_vector(from_child, to_child, values as usize)
            }
            Form::Struct(children) => {
                for index in 0..children {
                    let child = |vector| ffi::duckdb_struct_vector_get_child(vector, index);
                    if !copy_vector(child(from), child(to), rows) {
                        return false;
                    }
                }
                true
            }
            Form::Array(size) => {
                let child = |vector| ffi::duckdb_array_vector_get_child(vector);
                copy_vector(child(from), child(to), rows * size)
            }
        }
    }
}

/// Returns the layout of a vector, or `None` for an unsupported type.
///
/// # Safety
/// The vector is live.
unsafe fn form_of(vector: ffi::duckdb_vector) -> Option<Form> {
    // SAFETY: guaranteed by the caller; the type is destroyed here.
    unsafe {
        let mut logical = ffi::duckdb_vector_get_column_type(vector);
        let form = match ffi::duckdb_get_type_id(logical) {
            ffi::DUCKDB_TYPE_DUCKDB_TYPE_LIST | ffi::DUCKDB_TYPE_DUCKDB_TYPE_MAP => {
                Some(Form::List)
            }
            ffi::DUCKDB_TYPE_DUCKDB_TYPE_STRUCT => {
                Some(Form::Struct(ffi::duckdb_struct_type_child_count(logical)))
            }
            // The first child holds the tag.
            ffi::DUCKDB_TYPE_DUCKDB_TYPE_UNION => Some(Form::Struct(
                ffi::duckdb_union_type_member_count(logical) + 1,
            )),
            ffi::DUCKDB_TYPE_DUCKDB_TYPE_ARRAY => Some(Form::Array(
                ffi::duckdb_array_type_array_size(logical) as usize,
            )),
            ffi::DUCKDB_TYPE_DUCKDB_TYPE_VARCHAR
            | ffi::DUCKDB_TYPE_DUCKDB_TYPE_BLOB
            | ffi::DUCKDB_TYPE_DUCKDB_TYPE_BIT
            | ffi::DUCKDB_TYPE_DUCKDB_TYPE_BIGNUM => Some(Form::Bytes),
            ffi::DUCKDB_TYPE_DUCKDB_TYPE_DECIMAL => {
                size_of_type(ffi::duckdb_decimal_internal_type(logical))
            }
            ffi::DUCKDB_TYPE_DUCKDB_TYPE_ENUM => {
                size_of_type(ffi::duckdb_enum_internal_type(logical))
            }
            id => size_of_type(id),
        };
        ffi::duckdb_destroy_logical_type(&mut logical);
        form
    }
}

/// Returns the layout of a type whose values have a fixed size, and otherwise `None`.
fn size_of_type(id: ffi::duckdb_type) -> Option<Form> {
    Some(Form::Fixed(match id {
        ffi::DUCKDB_TYPE_DUCKDB_TYPE_BOOLEAN
        | ffi::DUCKDB_TYPE_DUCKDB_TYPE_TINYINT
        | ffi::DUCKDB_TYPE_DUCKDB_TYPE_UTINYINT => 1,
        ffi::DUCKDB_TYPE_DUCKDB_TYPE_SMALLINT | ffi::DUCKDB_TYPE_DUCKDB_TYPE_USMALLINT => 2,
        ffi::DUCKDB_TYPE_DUCKDB_TYPE_INTEGER
        | ffi::DUCKDB_TYPE_DUCKDB_TYPE_UINTEGER
        | ffi::DUCKDB_TYPE_DUCKDB_TYPE_FLOAT
        | ffi::DUCKDB_TYPE_DUCKDB_TYPE_DATE
        | ffi::DUCKDB_TYPE_DUCKDB_TYPE_SQLNULL => 4,
        ffi::DUCKDB_TYPE_DUCKDB_TYPE_BIGINT
        | ffi::DUCKDB_TYPE_DUCKDB_TYPE_UBIGINT
        | ffi::DUCKDB_TYPE_DUCKDB_TYPE_DOUBLE
        | ffi::DUCKDB_TYPE_DUCKDB_TYPE_TIME
        | ffi::DUCKDB_TYPE_DUCKDB_TYPE_TIME_NS
        | ffi::DUCKDB_TYPE_DUCKDB_TYPE_TIME_TZ
        | ffi::DUCKDB_TYPE_DUCKDB_TYPE_TIMESTAMP
        | ffi::DUCKDB_TYPE_DUCKDB_TYPE_TIMESTAMP_S
        | ffi::DUCKDB_TYPE_DUCKDB_TYPE_TIMESTAMP_MS
        | ffi::DUCKDB_TYPE_DUCKDB_TYPE_TIMESTAMP_NS
        | ffi::DUCKDB_TYPE_DUCKDB_TYPE_TIMESTAMP_TZ => 8,
        ffi::DUCKDB_TYPE_DUCKDB_TYPE_HUGEINT
        | ffi::DUCKDB_TYPE_DUCKDB_TYPE_UHUGEINT
        | ffi::DUCKDB_TYPE_DUCKDB_TYPE_UUID
        | ffi::DUCKDB_TYPE_DUCKDB_TYPE_INTERVAL => 16,
        _ => return None,
    }))
}
