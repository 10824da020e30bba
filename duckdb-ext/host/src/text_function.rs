//! `_maniac_text(key, handle)` looks up a string by an integer key, or returns NULL. It passes
//! values into a statement more cheaply than a join or literals.
//!
//! The [handle](crate::Handle) refers to the map of strings.

#![allow(unsafe_code)]

use std::collections::HashMap;
use std::sync::Arc;

use libduckdb_sys as ffi;
use maniac_model::schema::ColumnType::{BigInt, Varchar};

use super::Session;
use super::handles::{Handle, HandleRegistry};
use super::scalar_function::{Arguments, Scalar, register_scalar};
use super::vector::{ColumnVector, Storage};
use maniac_model::error::{Error, Result};
use maniac_model::schema::Cell;
use maniac_model::sql::{AsSql, Sql, sql};

const NAME: &str = "_maniac_text";

type ByNumber = HashMap<i64, String>;

/// A map from keys to strings that statements can read until it is dropped.
pub struct Texts(Handle);

impl Texts {
    /// Registers the map with the session's instance.
    pub fn register(session: &Session, texts: ByNumber) -> Texts {
        Texts(session.register_reusable(Arc::new(texts)))
    }

    /// Returns the expression that looks up the value of a BIGINT column.
    pub fn of(&self, column: impl AsSql) -> Sql {
        sql!("{NAME}({column}, {})", self.0.number)
    }
}

/// Registers `_maniac_text`.
///
/// # Errors
/// Fails if DuckDB rejects it.
pub fn register_texts(session: &Session) -> Result<()> {
    // SAFETY: the body expects these types.
    unsafe {
        register_scalar(
            session,
            NAME,
            (&[BigInt; 2], Varchar),
            TextLookup(session.handles().clone()),
        )
    }
}

struct TextLookup(Arc<HandleRegistry>);

impl Scalar for TextLookup {
    unsafe fn compute(&self, arguments: &Arguments, output: ffi::duckdb_vector) -> Result<()> {
        // SAFETY: the arguments are two BIGINTs, and the result is a VARCHAR.
        unsafe {
            let integer = |index, row| {
                arguments
                    .is_valid(index, row)
                    .then(|| arguments.integers(index)[row])
            };
            // The handle is a constant of the statement, so any row has it. If it names no map, a
            // user has called the function.
            let handle = (0..arguments.rows).find_map(|row| integer(1, row));
            let Some(texts) = handle.and_then(|number| self.0.get::<ByNumber>(number)) else {
                return Err(Error::input(format!("{NAME} is an internal function")));
            };

            let mut output = ColumnVector::new(output, Storage::Text);
            for row in 0..arguments.rows {
                let text = integer(0, row).and_then(|number| texts.get(&number));
                let cell = text.map_or(Cell::Null, |text| Cell::Bytes(text.as_bytes()));
                output.write(row, &cell);
            }
        }
        Ok(())
    }
}
