//! `_maniac_text(number, texts)`: a text for each of some whole numbers, and NULL for others. It brings values into a statement
//! for less than a join or literals do.

#![allow(unsafe_code)]

use std::collections::HashMap;
use std::sync::Arc;

use libduckdb_sys as ffi;

use super::Session;
use super::exit::watch;
use super::loans::{Loan, Loans};
use super::scalar_function::register_scalar;
use super::table_function::{Kind, contain};
use super::vector::{ColumnVector, Storage};
use crate::error::{Error, Result};
use crate::schema::Cell;

const NAME: &str = "_maniac_text";

type ByNumber = HashMap<i64, String>;

/// Texts that a statement can name, until this is dropped.
pub struct Texts(Loan);

impl Texts {
    pub fn lend(session: &Session, texts: ByNumber) -> Texts {
        Texts(session.lend_briefly(Arc::new(texts)))
    }

    /// The expression for the text of a BIGINT column's value.
    pub fn of(&self, column: &str) -> String {
        format!("{NAME}({column}, {})", self.0.number)
    }
}

pub fn register_texts(session: &Session) -> Result<()> {
    // SAFETY: the callback takes its extra info and its vectors for what is given here.
    unsafe { register_scalar(session, NAME, ([Kind::Integer; 2], Kind::Text), session.loans().clone(), look_up) }
}

unsafe extern "C" fn look_up(
    info: ffi::duckdb_function_info,
    input: ffi::duckdb_data_chunk,
    output: ffi::duckdb_vector,
) {
    watch();
    contain(
        // SAFETY: the extra info is what registration left; DuckDB passes a chunk of two flat BIGINT vectors, and a VARCHAR vector
        // with room for as many rows. All are alive during the call. What is NULL is not looked at.
        || unsafe {
            let loans = &*ffi::duckdb_scalar_function_get_extra_info(info).cast::<Arc<Loans>>();
            let rows = ffi::duckdb_data_chunk_get_size(input) as usize;
            let [numbers, lent] = [0, 1].map(|place| {
                let vector = ffi::duckdb_data_chunk_get_vector(input, place);
                let (data, mask) = (ffi::duckdb_vector_get_data(vector), ffi::duckdb_vector_get_validity(vector));
                move |row: usize| {
                    ffi::duckdb_validity_row_is_valid(mask, row as u64).then(|| *data.cast::<i64>().add(row))
                }
            });
            let texts = (0..rows).find_map(lent).and_then(|number| loans.get::<ByNumber>(number));
            let mut output = ColumnVector::new(output, Storage::Text);
            for row in 0..rows {
                let texts = texts.as_ref().ok_or_else(|| Error::input(format!("{NAME} is the extension's own")))?;
                let text = numbers(row).and_then(|number| texts.get(&number));
                output.write(row, &text.map_or(Cell::Null, |text| Cell::Bytes(text.as_bytes())));
            }
            Ok(())
        },
        // SAFETY: as above; DuckDB copies the message.
        |message| unsafe { ffi::duckdb_scalar_function_set_error(info, message) },
    );
}
