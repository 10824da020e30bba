//! Table functions that scan in parallel, with projection pushdown. Their arguments determine their
//! columns.
//!
//! ```text
//!   bind(arguments) ── ScanPlan ── start(columns asked for) ── Scan ── a Producer per thread
//! ```

#![allow(unsafe_code)]

use std::sync::Arc;

use libduckdb_sys as ffi;
use parking_lot::Mutex;

use super::Session;
use super::caller::Context;
use super::error::internal_error;
use super::exit::watch;
use super::owned::LogicalType;
use super::table_function::{
    Args, DynamicFunction, Registered, c_string, contain, destroy, register_with,
};
use super::vector::{ColumnVector, ShortTexts, Storage, logical_type_of, storage_of};
use maniac_model::error::{Error, Result};
use maniac_model::schema::{Cell, ColumnType, Fitted, Store};

/// The declaration of a parallel scan with projection pushdown.
pub type ScanFunction<C> = DynamicFunction<C, ScanPlan>;

/// A bound scan.
pub struct ScanPlan {
    /// The names and types of all result columns.
    pub columns: Vec<(String, ColumnType)>,
    /// Starts a scan of the columns with the given indexes. It is called once per execution.
    pub start: Box<Start>,
}

type Start = dyn Fn(&[usize]) -> Result<Scan> + Send + Sync;

/// A running scan.
pub struct Scan {
    threads: usize,
    producer: Box<dyn Fn() -> Producer + Send + Sync>,
}

impl Scan {
    /// Creates a scan for at most `threads` threads, each of which calls `producer` once. Each row
    /// must come from exactly one of the producers.
    pub fn new(threads: usize, producer: impl Fn() -> Producer + Send + Sync + 'static) -> Scan {
        Scan {
            threads,
            producer: Box::new(producer),
        }
    }
}

/// Produces one thread's share of a scan. Each call writes all columns of at most the given number
/// of rows, and returns how many it wrote. Zero ends the scan, and an error fails the query.
pub type Producer = Box<dyn FnMut(usize, &mut Columns) -> Result<usize> + Send>;

/// The output vectors of the projected columns, each with its capacity in rows.
pub struct Columns(Vec<(usize, ColumnVector)>);

/// The output slot for one column and row.
pub struct CellWriter<'c> {
    columns: &'c mut Columns,
    index: usize,
    row: usize,
}

impl<'a> Store<'a> for CellWriter<'_> {
    type Stored = Result<()>;

    #[inline(always)]
    fn store(self, fitted: Fitted<'a>) -> Result<()> {
        self.columns.put(self.index, self.row, &fitted.cell())
    }
}

impl Columns {
    /// Returns the slot for a column and row.
    #[inline(always)]
    pub fn at(&mut self, index: usize, row: usize) -> CellWriter<'_> {
        CellWriter {
            columns: self,
            index,
            row,
        }
    }

    /// Stores a cell.
    ///
    /// # Errors
    /// Returns an internal error if the position is out of range or the type differs.
    #[inline(always)]
    pub fn put(&mut self, index: usize, row: usize, cell: &Cell<'_>) -> Result<()> {
        // SAFETY: `produce` makes the columns from a live chunk, and `row` is below the limit it
        // gives.
        let written = self
            .0
            .get_mut(index)
            .is_some_and(|(limit, column)| row < *limit && unsafe { column.write(row, cell) });
        if written {
            Ok(())
        } else {
            Err(invalid_cell(index, row, &format!("{cell:?}")))
        }
    }

    /// Stores NULL.
    ///
    /// # Errors
    /// Fails like `put`.
    pub fn put_null(&mut self, index: usize, row: usize) -> Result<()> {
        self.put(index, row, &Cell::Null)
    }

    /// Returns a writable range of a column of 64-bit integers.
    ///
    /// # Errors
    /// Fails like `put`.
    pub fn integers(&mut self, index: usize, first: usize, rows: usize) -> Result<&mut [i64]> {
        self.elements(index, first, rows, Storage::I64)
    }

    /// Returns a writable range of a column of doubles.
    ///
    /// # Errors
    /// Fails like `put`.
    pub fn doubles(&mut self, index: usize, first: usize, rows: usize) -> Result<&mut [f64]> {
        self.elements(index, first, rows, Storage::F64)
    }

    /// Returns a range of a string column, for writing inline strings.
    ///
    /// # Errors
    /// Fails like `put`.
    pub fn short_texts(
        &mut self,
        index: usize,
        first: usize,
        rows: usize,
    ) -> Result<ShortTexts<'_>> {
        self.elements(index, first, rows, Storage::Text)
            .map(ShortTexts)
    }

    /// Stores strings that are too long to be inline. `joined` is their concatenation, and `rows`
    /// holds each one's row and length.
    ///
    /// # Errors
    /// Fails like `put`, or if the lengths are inconsistent.
    pub fn put_joined(
        &mut self,
        index: usize,
        rows: &[(usize, usize)],
        joined: &[u8],
    ) -> Result<()> {
        // The write concerns several rows, so the errors below name row 0, or the first one beyond
        // the capacity.
        let Some((limit, column)) = self.0.get_mut(index) else {
            return Err(invalid_cell(index, 0, "texts"));
        };
        if rows.iter().any(|(row, _)| row >= limit) {
            return Err(invalid_cell(index, *limit, "a text"));
        }
        // SAFETY: the column is of a live chunk, and the rows are below its capacity.
        if unsafe { column.write_joined(rows, joined) } {
            Ok(())
        } else {
            Err(invalid_cell(
                index,
                0,
                "texts that are short, or not what their lengths say",
            ))
        }
    }

    /// Returns `rows` slots of column `index` from row `first` on. `storage` must be the layout of
    /// `T`.
    fn elements<T>(
        &mut self,
        index: usize,
        first: usize,
        rows: usize,
        storage: Storage,
    ) -> Result<&mut [T]> {
        let fits = |limit: usize| first.checked_add(rows).is_some_and(|end| end <= limit);
        match self.0.get_mut(index) {
            // SAFETY: the column is of a live chunk, its storage is that of `T` by the callers
            // above, and the rows are below its capacity.
            Some((limit, column)) if fits(*limit) && column.storage() == storage => unsafe {
                Ok(column.elements(first, rows))
            },
            _ => Err(invalid_cell(
                index,
                first,
                &format!("{rows} values stored as {storage:?}"),
            )),
        }
    }
}

/// Returns the internal error for a write that does not match the output vectors.
#[cold]
fn invalid_cell(index: usize, row: usize, what: &str) -> Error {
    internal_error(
        format!("column {index} of a scan was given {what} in row {row}"),
        "scan",
    )
}

/// The state that the threads of one execution share.
struct RunningScan {
    scan: Scan,
    /// For each output column, true if it belongs to the table. DuckDB requests a virtual column to
    /// count rows.
    is_real_column: Vec<bool>,
}

/// The state of one thread of an execution.
type ThreadState = Mutex<Option<Producer>>;

/// Registers a scan.
///
/// # Errors
/// Fails if DuckDB rejects it.
pub fn register_scan<C: Context>(
    session: &Session,
    function: &'static ScanFunction<C>,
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
                ffi::duckdb_table_function_set_local_init(table_function, Some(local_init));
                ffi::duckdb_table_function_set_function(table_function, Some(produce));
                ffi::duckdb_table_function_supports_projection_pushdown(table_function, true);
            },
        )
    }
}

unsafe extern "C" fn bind<C: Context>(info: ffi::duckdb_bind_info) {
    watch();
    // SAFETY: DuckDB passes a valid bind info, whose extra info is the `Registered` given at
    // registration; bind data and result columns are handed over as the API asks.
    unsafe {
        contain(info, ffi::duckdb_bind_set_error, || {
            let registered =
                &*ffi::duckdb_bind_get_extra_info(info).cast::<Registered<ScanFunction<C>, C>>();
            let args = Args::take(info, registered.function.parameters);
            let plan = (registered.function.bind)(&registered.context, &args)?;
            for (name, column) in &plan.columns {
                ffi::duckdb_bind_add_result_column(
                    info,
                    c_string(name).as_ptr(),
                    logical_type_of(*column).0,
                );
            }
            ffi::duckdb_bind_set_bind_data(
                info,
                Box::into_raw(Box::new(plan)).cast(),
                Some(destroy::<ScanPlan>),
            );
            Ok(())
        });
    }
}

unsafe extern "C" fn init(info: ffi::duckdb_init_info) {
    // SAFETY: `bind` has set the bind data; DuckDB owns the init data from here on and frees it
    // with the given destructor.
    unsafe {
        contain(info, ffi::duckdb_init_set_error, || {
            let plan = &*ffi::duckdb_init_get_bind_data(info).cast::<ScanPlan>();
            let mut is_real_column = Vec::new();
            let mut projection = Vec::new();
            for at in 0..ffi::duckdb_init_get_column_count(info) {
                let index = ffi::duckdb_init_get_column_index(info, at);
                // An index beyond the plan's columns is that of the virtual column.
                let is_real = index < plan.columns.len() as u64;
                is_real_column.push(is_real);
                if is_real {
                    projection.push(index as usize);
                }
            }

            let scan = (plan.start)(&projection)?;
            ffi::duckdb_init_set_max_threads(info, scan.threads.max(1) as u64);
            let running = Box::new(RunningScan {
                scan,
                is_real_column,
            });
            ffi::duckdb_init_set_init_data(
                info,
                Box::into_raw(running).cast(),
                Some(destroy::<RunningScan>),
            );
            Ok(())
        });
    }
}

unsafe extern "C" fn local_init(info: ffi::duckdb_init_info) {
    // The global state is not accessible here, so the producer is created on first use.
    let local: Box<ThreadState> = Box::default();
    // SAFETY: DuckDB owns the state from here on and frees it with the given destructor.
    unsafe {
        ffi::duckdb_init_set_init_data(
            info,
            Box::into_raw(local).cast(),
            Some(destroy::<ThreadState>),
        )
    };
}

unsafe extern "C" fn produce(info: ffi::duckdb_function_info, output: ffi::duckdb_data_chunk) {
    // SAFETY: `init` and `local_init` have set the init data and the local init data, which
    // outlive the call. The chunk has the projected columns and capacity for
    // `duckdb_vector_size` rows, and the types are read from the chunk itself. A producer has
    // written all columns of the rows that it counts.
    unsafe {
        contain(info, ffi::duckdb_function_set_error, || {
            let running = &*ffi::duckdb_function_get_init_data(info).cast::<RunningScan>();
            let local = &*ffi::duckdb_function_get_local_init_data(info).cast::<ThreadState>();
            let mut local = local.lock();
            let producer = local.get_or_insert_with(&running.scan.producer);

            let limit = ffi::duckdb_vector_size() as usize;
            let mut columns = Vec::with_capacity(running.is_real_column.len());
            for (at, is_real) in running.is_real_column.iter().enumerate() {
                // The producer was not asked for the virtual column, so it gets no vector for it.
                if !is_real {
                    continue;
                }
                let vector = ffi::duckdb_data_chunk_get_vector(output, at as u64);
                let storage = storage_of(LogicalType(ffi::duckdb_vector_get_column_type(vector)).0);
                let storage = storage.ok_or_else(|| {
                    Error::input("a scan has a column of a type that it never has")
                })?;
                let mut column = ColumnVector::new(vector, storage);
                // An unwritten string slot would otherwise hold an invalid pointer.
                column.clear_texts(limit);
                columns.push((limit, column));
            }

            let filled = producer(limit, &mut Columns(columns))?;
            if filled > limit {
                // The error must name a column, so the first one stands for all.
                return Err(invalid_cell(0, filled, "more rows than there is room for"));
            }
            ffi::duckdb_data_chunk_set_size(output, filled as u64);
            Ok(())
        });
    }
}
