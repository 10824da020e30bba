//! `_maniac_text(key, handle)` looks up a string by an integer key, or returns NULL. It passes
//! values into a statement more cheaply than a join or literals.

#![allow(unsafe_code)]

use std::collections::HashMap;
use std::sync::Arc;

use libduckdb_sys as ffi;

use super::Session;
use super::exit::watch;
use super::handles::{Handle, HandleRegistry};
use super::scalar_function::register_scalar;
use super::table_function::{Kind, contain};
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
    // SAFETY: the callback types match this registration.
    unsafe { register_scalar(session, NAME, ([Kind::Integer; 2], Kind::Text), session.handles().clone(), look_up) }
}

unsafe extern "C" fn look_up(
    info: ffi::duckdb_function_info,
    input: ffi::duckdb_data_chunk,
    output: ffi::duckdb_vector,
) {
    watch();
    contain(
        // SAFETY: the extra info was set at registration; DuckDB passes a chunk of two flat BIGINT
        // vectors, and a VARCHAR vector with capacity for as many rows. All are alive during the
        // call. NULL slots are not read.
        || unsafe {
            let handles = &*ffi::duckdb_scalar_function_get_extra_info(info).cast::<Arc<HandleRegistry>>();
            let rows = ffi::duckdb_data_chunk_get_size(input) as usize;
            let [numbers, entries] = [0, 1].map(|index| {
                let vector = ffi::duckdb_data_chunk_get_vector(input, index);
                let (data, mask) = (ffi::duckdb_vector_get_data(vector), ffi::duckdb_vector_get_validity(vector));
                move |row: usize| {
                    ffi::duckdb_validity_row_is_valid(mask, row as u64).then(|| *data.cast::<i64>().add(row))
                }
            });
            let texts = (0..rows).find_map(entries).and_then(|number| handles.get::<ByNumber>(number));
            let mut output = ColumnVector::new(output, Storage::Text);
            for row in 0..rows {
                let texts = texts.as_ref().ok_or_else(|| Error::input(format!("{NAME} is an internal function")))?;
                let text = numbers(row).and_then(|number| texts.get(&number));
                output.write(row, &text.map_or(Cell::Null, |text| Cell::Bytes(text.as_bytes())));
            }
            Ok(())
        },
        // SAFETY: as above; DuckDB copies the message.
        |message| unsafe { ffi::duckdb_scalar_function_set_error(info, message) },
    );
}
