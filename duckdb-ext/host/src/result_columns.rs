//! Describes the columns of a result, so that two results can be compared.

#![allow(unsafe_code)]

use std::ffi::CStr;

use libduckdb_sys as ffi;

use super::owned::take_text;

/// Returns each column's name and a string that uniquely identifies its type.
///
/// # Safety
/// The result is alive.
pub(super) unsafe fn columns_of(result: *mut ffi::duckdb_result) -> Vec<(String, String)> {
    // SAFETY: guaranteed by the caller; the names are the result's, and each type is destroyed by
    // `describe_type`.
    unsafe {
        let column = |index| {
            let name = CStr::from_ptr(ffi::duckdb_column_name(result, index))
                .to_string_lossy()
                .into_owned();
            let data_type = describe_type(ffi::duckdb_column_logical_type(result, index));
            (name, data_type)
        };
        (0..ffi::duckdb_column_count(result)).map(column).collect()
    }
}

/// Returns the type's numeric id, followed by its parameters or the descriptions of its children.
///
/// # Safety
/// The type is alive; it is destroyed here.
unsafe fn describe_type(mut logical: ffi::duckdb_logical_type) -> String {
    // SAFETY: guaranteed by the caller. Each accessor is called only on the types that it supports,
    // with indexes in range. This function frees the types and names that DuckDB returns.
    unsafe {
        let to_string = |text| take_text(text).unwrap_or_default();
        let id = ffi::duckdb_get_type_id(logical);
        let parts: Vec<String> = match id {
            ffi::DUCKDB_TYPE_DUCKDB_TYPE_DECIMAL => {
                vec![format!(
                    "{},{}",
                    ffi::duckdb_decimal_width(logical),
                    ffi::duckdb_decimal_scale(logical)
                )]
            }
            ffi::DUCKDB_TYPE_DUCKDB_TYPE_ENUM => {
                let values = 0..u64::from(ffi::duckdb_enum_dictionary_size(logical));
                values
                    .map(|index| to_string(ffi::duckdb_enum_dictionary_value(logical, index)))
                    .collect()
            }
            ffi::DUCKDB_TYPE_DUCKDB_TYPE_LIST => {
                vec![describe_type(ffi::duckdb_list_type_child_type(logical))]
            }
            ffi::DUCKDB_TYPE_DUCKDB_TYPE_MAP => {
                vec![
                    describe_type(ffi::duckdb_map_type_key_type(logical)),
                    describe_type(ffi::duckdb_map_type_value_type(logical)),
                ]
            }
            ffi::DUCKDB_TYPE_DUCKDB_TYPE_ARRAY => {
                let size = ffi::duckdb_array_type_array_size(logical).to_string();
                vec![
                    size,
                    describe_type(ffi::duckdb_array_type_child_type(logical)),
                ]
            }
            ffi::DUCKDB_TYPE_DUCKDB_TYPE_STRUCT => {
                let mut fields = Vec::new();
                for index in 0..ffi::duckdb_struct_type_child_count(logical) {
                    fields.push(to_string(ffi::duckdb_struct_type_child_name(
                        logical, index,
                    )));
                    fields.push(describe_type(ffi::duckdb_struct_type_child_type(
                        logical, index,
                    )));
                }
                fields
            }
            ffi::DUCKDB_TYPE_DUCKDB_TYPE_UNION => {
                let mut members = Vec::new();
                for index in 0..ffi::duckdb_union_type_member_count(logical) {
                    members.push(to_string(ffi::duckdb_union_type_member_name(
                        logical, index,
                    )));
                    members.push(describe_type(ffi::duckdb_union_type_member_type(
                        logical, index,
                    )));
                }
                members
            }
            _ => Vec::new(),
        };
        ffi::duckdb_destroy_logical_type(&mut logical);
        format!("{id}{parts:?}")
    }
}
