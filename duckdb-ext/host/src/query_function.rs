//! Table functions that run a nested query and return its result.
//!
//! The query first runs at bind time, on the caller's thread, because its column types may depend
//! on the data. Each execution runs it again, so that a prepared statement sees current rows. Only
//! an immutable result is reused, by the first execution.

#![allow(unsafe_code)]

use std::ffi::CStr;
use std::sync::Arc;

use libduckdb_sys as ffi;
use parking_lot::Mutex;

use super::Session;
use super::caller::Context;
use super::exit::watch;
use super::owned::{DataChunk, LogicalType};
use super::result_columns::columns_of;
use super::session::ResultGuard;
use super::table_function::{
    Args, DynamicFunction, Registered, c_string, contain, destroy, register_with,
};
use super::vector_copy::copy_vector;
use maniac_model::error::{Error, Result};
use maniac_model::schema::Names;
use maniac_model::sql::Sql;

/// The declaration of a table function that runs a nested query.
pub type QueryFunction<C> = DynamicFunction<C, Box<dyn BoundQuery>>;

/// A query that a table function runs on one of the extension's connections.
pub trait BoundQuery: Send + Sync {
    /// Runs the query. The result may contain rows even if only its columns were requested.
    ///
    /// # Errors
    /// Any error fails the calling statement.
    fn execute(&self, fetch: Fetch) -> Result<QueryResult>;
}

/// The part of a result that the caller needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fetch {
    /// Only the names and types.
    Columns,
    /// The rows too.
    Rows,
}

/// The result of a query.
pub struct QueryResult {
    result: ResultGuard,
    /// Names and types.
    columns: Vec<(String, String)>,
    /// True if the result has all its rows, and running the query again would return the same.
    is_final: bool,
}

// SAFETY: a fully materialized result depends on no connection, and one thread at a time reads it.
unsafe impl Send for QueryResult {}

impl Session {
    /// Runs a query whose columns may have any types.
    ///
    /// # Errors
    /// Returns DuckDB's error.
    pub fn query_result(&self, sql: &Sql) -> Result<QueryResult> {
        let mut result = self.start(sql)?.finish(sql)?;
        // SAFETY: the result is alive.
        let columns = unsafe { columns_of(result.raw()) };
        Ok(QueryResult {
            result,
            columns,
            is_final: false,
        })
    }
}

impl QueryResult {
    /// Marks the result as complete and immutable, so that the first execution can reuse it.
    pub fn mark_final(&mut self) {
        self.is_final = true;
    }

    /// Replaces a substring in the column names, which DuckDB may derive from expressions.
    pub fn rename(&mut self, from: &str, to: &str) {
        for (name, _) in &mut self.columns {
            *name = name.replace(from, to);
        }
    }
}

/// The state of a call that lasts from its bind over all of its executions.
struct BindData {
    query: Box<dyn BoundQuery>,
    /// The columns for which the statement was prepared.
    columns: Vec<(String, String)>,
    /// The immutable result from bind time, until the first execution takes it.
    answer: Mutex<Option<QueryResult>>,
}

/// Registers the function.
///
/// # Errors
/// Fails if DuckDB rejects it.
pub fn register_query<C: Context>(
    session: &Session,
    function: &'static QueryFunction<C>,
    context: &Arc<C>,
) -> Result<()> {
    let registered = Registered {
        function,
        context: context.clone(),
    };
    // SAFETY: the callback types match this registration.
    unsafe {
        register_with(
            session,
            function.name,
            function.parameters,
            registered,
            |table_function| {
                ffi::duckdb_table_function_set_bind(table_function, Some(bind::<C>));
                ffi::duckdb_table_function_set_init(table_function, Some(init));
                ffi::duckdb_table_function_set_function(table_function, Some(produce));
            },
        )
    }
}

unsafe extern "C" fn bind<C: Context>(info: ffi::duckdb_bind_info) {
    watch();
    // SAFETY: DuckDB passes a valid bind info, whose extra info is the `Registered` given at
    // registration; bind data and result columns are handed over as the API asks. It copies the
    // names.
    unsafe {
        contain(info, ffi::duckdb_bind_set_error, || {
            let registered =
                &*ffi::duckdb_bind_get_extra_info(info).cast::<Registered<QueryFunction<C>, C>>();
            let args = Args::take(info, registered.function.parameters);
            let query = (registered.function.bind)(&registered.context, &args)?;
            let mut answer = query.execute(Fetch::Columns)?;
            let result = answer.result.raw();

            // A table function needs unique column names, so duplicates are renamed.
            let mut names = Names::default();
            for (column, (name, _)) in (0..).zip(&answer.columns) {
                let logical = LogicalType(ffi::duckdb_column_logical_type(result, column));
                ffi::duckdb_bind_add_result_column(
                    info,
                    c_string(&names.claim(name)).as_ptr(),
                    logical.0,
                );
            }

            let columns = answer.columns.clone();
            // The first execution can reuse a final result. Any other result is dropped.
            let answer = Mutex::new(answer.is_final.then_some(answer));
            let bound = BindData {
                query,
                columns,
                answer,
            };
            ffi::duckdb_bind_set_bind_data(
                info,
                Box::into_raw(Box::new(bound)).cast(),
                Some(destroy::<BindData>),
            );
            Ok(())
        });
    }
}

unsafe extern "C" fn init(info: ffi::duckdb_init_info) {
    // SAFETY: `bind` has set the bind data; DuckDB owns the init data from here on and frees it
    // with the given destructor. One thread produces rows, so that they stay in their order.
    unsafe {
        contain(info, ffi::duckdb_init_set_error, || {
            let bound = &*ffi::duckdb_init_get_bind_data(info).cast::<BindData>();
            let from_bind = bound.answer.lock().take();
            let answer = match from_bind {
                Some(answer) => answer,
                None => bound.query.execute(Fetch::Rows)?,
            };
            // DuckDB allocates the output vectors for the types that `bind` has declared.
            if answer.columns != bound.columns {
                return Err(Error::input(
                    "the query has other columns, or other types, than when the statement was prepared: prepare it again",
                ));
            }
            let answer = Mutex::new(answer);
            ffi::duckdb_init_set_init_data(
                info,
                Box::into_raw(Box::new(answer)).cast(),
                Some(destroy::<Mutex<QueryResult>>),
            );
            ffi::duckdb_init_set_max_threads(info, 1);
            Ok(())
        });
    }
}

unsafe extern "C" fn produce(info: ffi::duckdb_function_info, output: ffi::duckdb_data_chunk) {
    watch();
    // SAFETY: `init` has set the init data, which outlives the call. Both chunks are alive, and
    // have capacity for `duckdb_vector_size` rows. `init` has checked that they have the same
    // columns.
    unsafe {
        contain(info, ffi::duckdb_function_set_error, || {
            let answer = &*ffi::duckdb_function_get_init_data(info).cast::<Mutex<QueryResult>>();
            let mut answer = answer.lock();
            let result = answer.result.raw();
            let fetched = DataChunk(ffi::duckdb_fetch_chunk(*result));
            let chunk = fetched.0;
            // The result is exhausted. An empty chunk tells DuckDB that the scan has ended.
            if chunk.is_null() {
                ffi::duckdb_data_chunk_set_size(output, 0);
                return Ok(());
            }

            let rows = ffi::duckdb_data_chunk_get_size(chunk);
            for column in 0..ffi::duckdb_column_count(result) {
                let from = ffi::duckdb_data_chunk_get_vector(chunk, column);
                let to = ffi::duckdb_data_chunk_get_vector(output, column);
                // The copy fails only for a type whose layout `copy_vector` does not know.
                if copy_vector(from, to, rows as usize) {
                    continue;
                }
                let name =
                    CStr::from_ptr(ffi::duckdb_column_name(result, column)).to_string_lossy();
                return Err(Error::input(format!(
                    "column {name} of the query has a type that can't be handed on: cast it, to VARCHAR for example"
                )));
            }
            ffi::duckdb_data_chunk_set_size(output, rows);
            Ok(())
        });
    }
}
