//! The boundary to DuckDB's C API: everything that is `unsafe`, and nothing that decides.
//!
//! - `entry`: loads the extension into a database instance
//! - `session`: a connection that runs statements and reads text results
//! - `chunk`: typed rows written into a table through the appender
//! - `columns`: what columns a table has
//! - `table_function`: Rust functions that SQL calls as tables
//! - `scan_function`: the same for tables whose columns the arguments tell, filled by several threads
//! - `any_value`: arguments of any type
//! - `query_function`: table functions that give a query's result; `result_columns` compares two results,
//!   and `vector_copy` hands the rows on
//! - `lookup_function`: scalar functions that look a number up
//! - `number_function`: scalar functions that compute one
//! - `filter_function`: conditions on whole numbers that SQL calls
//! - `text_function`: a text for each of some numbers; `scalar_function` registers these three
//! - `loans`: what our own statements name by number
//! - `hold`, `hold_function`: keep DuckDB's workers out of a statement
//! - `caller`: keeps a call on its caller's thread, so that DuckDB's workers are free for what it asks of DuckDB
//! - `vector`: one column of a chunk
//! - `room`: the calls on vectors that may find no memory
//! - `activity`: shows other threads what a session is doing, and lets them interrupt it
//! - `internals`: two facts that the C API does not report
//! - `priority`: lets other threads go first
//! - `exit`, `python`: hold our threads still when the process, or Python in it, ends

mod activity;
mod any_value;
mod caller;
mod chunk;
mod columns;
mod entry;
mod exit;
mod filter_function;
mod hold;
mod hold_function;
mod internals;
mod loans;
mod lookup_function;
mod number_function;
mod priority;
mod python;
mod query_function;
mod reopen_guard;
mod result_columns;
mod room;
mod scalar_function;
mod scan_function;
mod session;
mod table_function;
mod text_function;
mod vector;
mod vector_copy;

pub use activity::Activity;
pub use caller::{Context, WorkersHeld};
pub use chunk::TableWriter;
pub use columns::columns;
pub use entry::load;
pub use exit::{Busy, busy};
pub use filter_function::{FilterFunction, NumberSet, register_filter};
pub use hold::Hold;
pub use hold_function::bind_hold;
pub use internals::Caller;
pub use loans::{Loan, Loans};
pub use lookup_function::{LookupFunction, register_lookup};
pub use number_function::{NumberFunction, register_number};
pub use priority::give_way;
pub use query_function::{Answer, QueryFunction, Question, Wanted, register_query};
pub use reopen_guard::ReopenGuard;
pub use scan_function::{Columns, Producer, Scan, ScanFunction, ScanPlan, register_scan};
pub use session::{Prepared, Session, TextRow};
pub use table_function::{Args, Field, Function, Kind, Parameter, Rows, register};
pub use text_function::{Texts, register_texts};
