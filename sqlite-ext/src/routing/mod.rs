//! Routes a connection's queries to SQLite or to a mirror. See docs/design/096-query-routing.md.
//!
//! ```text
//!   maniac_route_sql(query) ── a SELECT from a virtual table with the query's columns
//!                                 │ at each execution
//!   maniac_route(query) ──────> Decision ── a mirror, or else the query itself in SQLite
//! ```

mod decision;
mod environment;
mod rewrite;
mod table;
mod values;

pub use decision::explain;
pub use rewrite::rewrite;
