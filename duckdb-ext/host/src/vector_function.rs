//! `maniac_vector(blob)` reads a blob of little-endian 32-bit floats as a `FLOAT[]`.

#![allow(unsafe_code)]

use libduckdb_sys as ffi;

use super::Session;
use super::scalar_function::{Arguments, Scalar, register_scalar};
use super::session::bytes_of;
use super::vector::{ColumnVector, Storage};
use maniac_model::error::{Error, Result};
use maniac_model::schema::{Cell, ColumnType, Element};

const NAME: &str = "maniac_vector";

/// Registers `maniac_vector`.
///
/// # Errors
/// Fails if DuckDB rejects it.
pub fn register_vector(session: &Session) -> Result<()> {
    // SAFETY: the body expects these types.
    unsafe {
        register_scalar(
            session,
            NAME,
            (&[ColumnType::Blob], ColumnType::Vector(Element::Float)),
            FloatVector,
        )
    }
}

struct FloatVector;

impl Scalar for FloatVector {
    unsafe fn compute(&self, arguments: &Arguments, output: ffi::duckdb_vector) -> Result<()> {
        // SAFETY: the argument is a BLOB, whose NULLs are not read, and the result is a FLOAT[].
        unsafe {
            let mut output = ColumnVector::new(output, Storage::List(Element::Float));
            for row in 0..arguments.rows {
                if !arguments.is_valid(0, row) {
                    output.write(row, &Cell::Null);
                    continue;
                }
                let bytes = bytes_of(arguments.strings(0).add(row));
                let length = bytes.len();
                // The write fails if the blob is not a whole number of floats.
                if !output.write(row, &Cell::Bytes(bytes)) {
                    return Err(Error::input(format!(
                        "{NAME} needs 4 bytes for each float, and a blob has {length}"
                    )));
                }
            }
        }
        Ok(())
    }
}
