//! Routes a connection's queries to SQLite or to a mirror. See docs/design/routing.md#the-router.
//!
//! ```text
//!   maniac_route_sql(query) ── a SELECT from a virtual table with the query's columns
//!                                 │ at each execution
//!   maniac_route(query) ──────> Decision ── a mirror, or else the query itself in SQLite
//! ```
//!
//! The two engines are SQLite, which the code calls the *store*, and DuckDB on a mirror. A *rule*
//! keeps a statement in SQLite whatever it costs, and a *hint* is a comment that asks for an
//! engine.
//!
//! Start from [`rewrite()`], which replaces a query by one that is routed, and from [`Decision`],
//! which routes one execution. [`Router`] describes the connection, and [`RouterState`] is what it
//! remembers between queries. The crate leaves the cost model and the protocol to `maniac-route`,
//! and the SQL functions and the virtual table to the extension.

#![warn(missing_docs)]

mod decision;
mod environment;
mod error;
mod rewrite;
mod state;
mod store_times;
mod values;

pub use decision::{Decision, Router, explain};
pub use error::RouterError;
pub use rewrite::{PACK, rewrite, signature};
pub use state::{LoggedQuery, RouterState};
pub use values::{bind, cell_of, output_of};
