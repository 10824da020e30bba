//! Table functions that give the result of a query of their own, with whatever columns it has.
//!
//! ```text
//!   bind: arguments ── Question ── ask: the query runs ── Answer: the function's columns ── its rows, chunk by chunk
//! ```
//!
//! The question is asked when the function is bound, on the thread of the caller: what columns the answer has may depend on what
//! the query finds. Each execution asks again, so that a prepared statement shows what is there then. Only an answer that can't
//! change is given out by the first one.

#![allow(unsafe_code)]

use std::ffi::CStr;
use std::sync::Arc;

use libduckdb_sys as ffi;
use parking_lot::Mutex;

use super::Session;
use super::caller::Context;
use super::exit::watch;
use super::result_columns::columns_of;
use super::session::ResultGuard;
use super::table_function::{Args, Parameter, Registered, c_string, contain, destroy, register_with};
use super::vector_copy::copy_vector;
use crate::error::{Error, Result};
use crate::schema::Names;

/// A function that asks.
pub struct QueryFunction<C: 'static> {
    pub name: &'static str,
    pub parameters: &'static [Parameter],
    pub bind: BindQuery<C>,
}

/// Makes a question of a call's arguments.
pub type BindQuery<C> = fn(&Arc<C>, &Args) -> Result<Box<dyn Question>>;

/// What a call asks.
pub trait Question: Send + Sync {
    /// Rows that are not wanted may be there nevertheless.
    fn ask(&self, wanted: Wanted) -> Result<Answer>;
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Wanted {
    Columns,
    Rows,
}

/// The result of a query.
pub struct Answer {
    result: ResultGuard,
    /// Names and types.
    columns: Vec<(String, String)>,
    is_final: bool,
}

// SAFETY: a result whose rows are all there depends on no connection, and one thread at a time reads it.
unsafe impl Send for Answer {}

impl Session {
    /// Runs a query whose columns may have any types.
    pub fn answer(&self, sql: &str) -> Result<Answer> {
        let mut result = self.start(sql)?.finish(sql)?;
        // SAFETY: the result is alive.
        let columns = unsafe { columns_of(result.raw()) };
        Ok(Answer { result, columns, is_final: false })
    }
}

impl Answer {
    /// The same question will always get this answer, with all of its rows.
    pub fn settle(&mut self) {
        self.is_final = true;
    }

    /// Replaces a text in names, as columns have them that are called by their expressions.
    pub fn rename(&mut self, from: &str, to: &str) {
        self.columns.iter_mut().for_each(|(name, _)| *name = name.replace(from, to));
    }
}

struct Bound {
    question: Box<dyn Question>,
    /// Those that the statement was prepared for.
    columns: Vec<(String, String)>,
    /// Until an execution has taken it.
    answer: Mutex<Option<Answer>>,
}

/// Registers a function.
pub fn register_query<C: Context>(
    session: &Session,
    function: &'static QueryFunction<C>,
    context: &Arc<C>,
) -> Result<()> {
    let registered = Registered { function, context: context.clone() };
    // SAFETY: the callbacks take the extra info for what is given here.
    unsafe {
        register_with(session, function.name, function.parameters, registered, |table_function| {
            ffi::duckdb_table_function_set_bind(table_function, Some(bind::<C>));
            ffi::duckdb_table_function_set_init(table_function, Some(init));
            ffi::duckdb_table_function_set_function(table_function, Some(produce));
        })
    }
}

unsafe extern "C" fn bind<C: Context>(info: ffi::duckdb_bind_info) {
    watch();
    contain(
        // SAFETY: DuckDB passes a valid bind info, whose extra info is the `Registered` given at registration; bind data and
        // result columns are handed over as the API asks. It copies the names.
        || unsafe {
            let registered = &*ffi::duckdb_bind_get_extra_info(info).cast::<Registered<QueryFunction<C>, C>>();
            let args = Args::take(info, registered.function.parameters);
            let question = (registered.function.bind)(&registered.context, &args)?;
            let mut answer = question.ask(Wanted::Columns)?;
            let result = answer.result.raw();
            // A query may give one name to several columns, and a table can't.
            let mut names = Names::default();
            for (column, (name, _)) in (0..).zip(&answer.columns) {
                let mut logical = ffi::duckdb_column_logical_type(result, column);
                ffi::duckdb_bind_add_result_column(info, c_string(&names.claim(name)).as_ptr(), logical);
                ffi::duckdb_destroy_logical_type(&mut logical);
            }
            let columns = answer.columns.clone();
            let answer = Mutex::new(answer.is_final.then_some(answer));
            let bound = Bound { question, columns, answer };
            ffi::duckdb_bind_set_bind_data(info, Box::into_raw(Box::new(bound)).cast(), Some(destroy::<Bound>));
            Ok(())
        },
        // SAFETY: as above; DuckDB copies the message.
        |message| unsafe { ffi::duckdb_bind_set_error(info, message) },
    );
}

unsafe extern "C" fn init(info: ffi::duckdb_init_info) {
    contain(
        // SAFETY: the bind data is what `bind` left; DuckDB owns the init data from here on and frees it by the given function.
        // One thread produces rows, so that they stay in their order.
        || unsafe {
            let bound = &*ffi::duckdb_init_get_bind_data(info).cast::<Bound>();
            let taken = bound.answer.lock().take();
            let answer = taken.map_or_else(|| bound.question.ask(Wanted::Rows), Ok)?;
            if answer.columns != bound.columns {
                return Err(Error::input(
                    "the query has other columns, or other types, than when the statement was prepared: prepare it again",
                ));
            }
            let answer = Mutex::new(answer);
            ffi::duckdb_init_set_init_data(
                info,
                Box::into_raw(Box::new(answer)).cast(),
                Some(destroy::<Mutex<Answer>>),
            );
            ffi::duckdb_init_set_max_threads(info, 1);
            Ok(())
        },
        // SAFETY: as above; DuckDB copies the message.
        |message| unsafe { ffi::duckdb_init_set_error(info, message) },
    );
}

/// A chunk of a result, or null at its end.
struct Fetched(ffi::duckdb_data_chunk);

impl Drop for Fetched {
    fn drop(&mut self) {
        // SAFETY: the chunk is its own; DuckDB accepts null.
        unsafe { ffi::duckdb_destroy_data_chunk(&mut self.0) }
    }
}

unsafe extern "C" fn produce(info: ffi::duckdb_function_info, output: ffi::duckdb_data_chunk) {
    watch();
    contain(
        // SAFETY: the init data is what `init` left there, alive as long as the call. Both chunks are alive, and have room for
        // `duckdb_vector_size` rows. `init` made sure that they have the same columns.
        || unsafe {
            let answer = &*ffi::duckdb_function_get_init_data(info).cast::<Mutex<Answer>>();
            let mut answer = answer.lock();
            let result = answer.result.raw();
            let fetched = Fetched(ffi::duckdb_fetch_chunk(*result));
            let chunk = fetched.0;
            if chunk.is_null() {
                ffi::duckdb_data_chunk_set_size(output, 0);
                return Ok(());
            }
            let rows = ffi::duckdb_data_chunk_get_size(chunk);
            let unknown = (0..ffi::duckdb_column_count(result)).find(|column| {
                let vector = |chunk| ffi::duckdb_data_chunk_get_vector(chunk, *column);
                !copy_vector(vector(chunk), vector(output), rows as usize)
            });
            if let Some(column) = unknown {
                let name = CStr::from_ptr(ffi::duckdb_column_name(result, column)).to_string_lossy();
                return Err(Error::input(format!(
                    "column {name} of the query has a type that can't be handed on: cast it, to VARCHAR for example"
                )));
            }
            ffi::duckdb_data_chunk_set_size(output, rows);
            Ok(())
        },
        // SAFETY: as above; DuckDB copies the message.
        |message| unsafe { ffi::duckdb_function_set_error(info, message) },
    );
}
