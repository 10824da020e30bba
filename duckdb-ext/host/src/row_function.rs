//! Scalar functions that compute each row in safe code. A NULL argument gives a NULL result.

#![allow(unsafe_code)]

use libduckdb_sys as ffi;

use super::Session;
use super::allocation::assign_string;
use super::scalar_function::{Arguments, Scalar, register_scalar, write_number};
use super::session::bytes_of;
use maniac_model::error::{Error, Result};
use maniac_model::schema::ColumnType;

/// The `N` arguments of one row. Each method panics if the argument has another type.
pub struct ArgumentRow<const N: usize> {
    /// The type of each argument, and the pointer to its slots.
    columns: [(ColumnType, *mut std::ffi::c_void); N],
    row: usize,
}

impl<const N: usize> ArgumentRow<N> {
    /// Returns the address of argument `index` in the current row.
    fn slot<T>(&self, index: usize, expected: ColumnType) -> *mut T {
        let (column_type, data) = self.columns[index];
        assert!(column_type == expected);
        data.cast::<T>().wrapping_add(self.row)
    }

    /// Returns a DOUBLE.
    pub fn double(&self, index: usize) -> f64 {
        // SAFETY: the slot has this type, and is not NULL.
        unsafe { *self.slot(index, ColumnType::Double) }
    }

    /// Returns a BIGINT.
    pub fn integer(&self, index: usize) -> i64 {
        // SAFETY: the slot has this type, and is not NULL.
        unsafe { *self.slot(index, ColumnType::BigInt) }
    }

    /// Returns a HUGEINT.
    pub fn wide(&self, index: usize) -> i128 {
        // SAFETY: the slot has this type, and is not NULL.
        let wide: ffi::duckdb_hugeint = unsafe { *self.slot(index, ColumnType::HugeInt) };
        (i128::from(wide.upper) << 64) | i128::from(wide.lower)
    }

    /// Returns a VARCHAR.
    pub fn text(&self, index: usize) -> &str {
        let slot = self.slot(index, ColumnType::Varchar);
        // SAFETY: the slot has this type, and is not NULL. DuckDB admits only UTF-8 to a VARCHAR.
        unsafe { std::str::from_utf8_unchecked(bytes_of(slot)) }
    }
}

/// The result for one row. The trait is not exported, so it has no other implementations.
pub trait Output: 'static {
    /// The type in DuckDB.
    const TYPE: ColumnType;

    /// # Safety
    /// `output` is a vector of `TYPE` with a slot `row`, and `data` points to its slots.
    unsafe fn write(self, output: ffi::duckdb_vector, data: *mut std::ffi::c_void, row: usize);
}

impl Output for f64 {
    const TYPE: ColumnType = ColumnType::Double;

    #[inline]
    unsafe fn write(self, _: ffi::duckdb_vector, data: *mut std::ffi::c_void, row: usize) {
        // SAFETY: guaranteed by the caller.
        unsafe { data.cast::<f64>().add(row).write(self) }
    }
}

impl Output for i64 {
    const TYPE: ColumnType = ColumnType::BigInt;

    #[inline]
    unsafe fn write(self, _: ffi::duckdb_vector, data: *mut std::ffi::c_void, row: usize) {
        // SAFETY: guaranteed by the caller.
        unsafe { data.cast::<i64>().add(row).write(self) }
    }
}

impl Output for i128 {
    const TYPE: ColumnType = ColumnType::HugeInt;

    #[inline]
    unsafe fn write(self, _: ffi::duckdb_vector, data: *mut std::ffi::c_void, row: usize) {
        let wide = ffi::duckdb_hugeint {
            lower: self as u64,
            upper: (self >> 64) as i64,
        };
        // SAFETY: guaranteed by the caller.
        unsafe { data.cast::<ffi::duckdb_hugeint>().add(row).write(wide) }
    }
}

impl Output for String {
    const TYPE: ColumnType = ColumnType::Varchar;

    unsafe fn write(self, output: ffi::duckdb_vector, _: *mut std::ffi::c_void, row: usize) {
        // SAFETY: guaranteed by the caller. DuckDB copies the text.
        unsafe { assign_string(output, row, self.as_bytes()) }
    }
}

/// Registers a deterministic function. `body` returns an `f64`, an `i64`, an `i128` or a `String`,
/// or `None` for NULL. Its error fails the query.
///
/// # Errors
/// Fails if DuckDB rejects the function.
pub fn register_row_function<const N: usize, T: Output>(
    session: &Session,
    name: &str,
    parameters: [ColumnType; N],
    body: impl Fn(&ArgumentRow<N>) -> std::result::Result<Option<T>, &'static str>
    + Send
    + Sync
    + 'static,
) -> Result<()> {
    // SAFETY: the body reads and writes the same types.
    unsafe {
        register_scalar(
            session,
            name,
            (&parameters, T::TYPE),
            RowFunction { parameters, body },
        )
    }
}

struct RowFunction<const N: usize, F> {
    parameters: [ColumnType; N],
    body: F,
}

impl<const N: usize, T: Output, F> Scalar for RowFunction<N, F>
where
    F: Fn(&ArgumentRow<N>) -> std::result::Result<Option<T>, &'static str> + Send + Sync + 'static,
{
    unsafe fn compute(&self, arguments: &Arguments, output: ffi::duckdb_vector) -> Result<()> {
        // SAFETY: each vector has a slot for each row, and each mask a bit.
        unsafe {
            let vectors: [_; N] = std::array::from_fn(|index| arguments.vector(index as u64));
            let masks = vectors.map(|vector| ffi::duckdb_vector_get_validity(vector));
            let columns = std::array::from_fn(|index| {
                (
                    self.parameters[index],
                    ffi::duckdb_vector_get_data(vectors[index]),
                )
            });
            let data = ffi::duckdb_vector_get_data(output);
            for row in 0..arguments.rows {
                // A mask has one bit for each row, which is 0 for NULL. A vector without NULLs may
                // have no mask.
                let is_valid = masks
                    .iter()
                    .all(|mask| mask.is_null() || (*mask.add(row / 64) >> (row % 64)) & 1 == 1);
                let result = if is_valid {
                    (self.body)(&ArgumentRow { columns, row })
                } else {
                    Ok(None)
                };
                match result {
                    Ok(Some(value)) => value.write(output, data, row),
                    // Writing a NULL touches only the mask, so the type of the slot is irrelevant.
                    Ok(None) => write_number::<()>(output, row, None),
                    Err(reason) => return Err(Error::input(reason)),
                }
            }
        }
        Ok(())
    }
}
