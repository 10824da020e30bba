//! Scalar functions that reduce a list of HUGEINT to a DOUBLE in safe code.

#![allow(unsafe_code)]

use libduckdb_sys as ffi;

use super::Session;
use super::owned::LogicalType;
use super::scalar_function::{Arguments, Scalar, create, write_number};
use super::vector::logical_type_of;
use maniac_model::error::{Error, Result};
use maniac_model::schema::ColumnType;

type Reduce = fn(&mut [i128]) -> std::result::Result<f64, &'static str>;

/// Registers a deterministic function. `body` gets a copy of the items that are not NULL, and its
/// error fails the query. A NULL list gives NULL.
///
/// # Errors
/// Fails if DuckDB rejects the function.
pub fn register_list_function(session: &Session, name: &str, body: Reduce) -> Result<()> {
    // SAFETY: the guard owns the new type. The body reads and writes the same types.
    unsafe {
        let list = LogicalType(ffi::duckdb_create_list_type(
            logical_type_of(ColumnType::HugeInt).0,
        ));
        create(
            name,
            &[list],
            logical_type_of(ColumnType::Double),
            ListFunction(body),
        )
        .register(session, name)
    }
}

struct ListFunction(Reduce);

impl Scalar for ListFunction {
    unsafe fn compute(&self, arguments: &Arguments, output: ffi::duckdb_vector) -> Result<()> {
        // SAFETY: the child of a flat list is flat, and has the slots that a valid entry names.
        unsafe {
            let entries =
                ffi::duckdb_vector_get_data(arguments.vector(0)).cast::<ffi::duckdb_list_entry>();
            let child = ffi::duckdb_list_vector_get_child(arguments.vector(0));
            let slots = ffi::duckdb_vector_get_data(child).cast::<ffi::duckdb_hugeint>();
            let mask = ffi::duckdb_vector_get_validity(child);
            let mut items = Vec::new();
            for row in 0..arguments.rows {
                if !arguments.is_valid(0, row) {
                    write_number::<f64>(output, row, None);
                    continue;
                }
                // The items of all rows are in one child vector, of which each row names a range.
                let ffi::duckdb_list_entry { offset, length } = *entries.add(row);
                items.clear();
                for index in offset..offset + length {
                    // The mask marks the NULL items. A vector without any may have no mask.
                    if mask.is_null() || ffi::duckdb_validity_row_is_valid(mask, index) {
                        let item = *slots.add(index as usize);
                        items.push((i128::from(item.upper) << 64) | i128::from(item.lower));
                    }
                }
                let result = (self.0)(&mut items).map_err(Error::input)?;
                write_number(output, row, Some(result));
            }
        }
        Ok(())
    }
}
