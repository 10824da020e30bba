//! The system tables, such as `maniac_log`. Their columns and rows are defined once, so that they
//! are the same in SQLite and in DuckDB:
//!
//! ```text
//!   relations    columns, rows of `Field`s
//!      |--> sqlite-ext   CREATE TABLE x(...), a text for a time
//!      '--> duckdb-ext   result columns, a TIMESTAMP for a time
//! ```
//!
//! A host may append columns of its own.

mod branches;
mod changes;
mod diff;
mod diff_sql;
mod events;
mod fsck;
mod functions;
mod log;
mod migrations;
mod relation;
mod remote;
mod row_history;
mod store;
mod tables;
mod tags;

pub use branches::{BRANCHES, branches};
pub use changes::{CHANGES, ChangesOf, changes};
pub use diff::{DIFF, Point, diff, row_diff};
pub use diff_sql::{DIFF_SQL, diff_sql};
pub use events::{EVENTS, EventsOf, events};
pub use fsck::{FSCK, fsck};
pub use functions::{FUNCTIONS, FunctionInfo, functions};
pub use log::{LOG, LogOf, log, log_newest_first};
pub use migrations::{MIGRATIONS, migrations};
pub use relation::{Field, Relation, Row, Rows, Type};
pub use remote::{REMOTE, remote};
pub use row_history::{BLAME, ROW_HISTORY, blame, row_history};
pub use store::{STORE, store};
pub use tables::{TABLES, declared, tables};
pub use tags::{TAGS, tags};
