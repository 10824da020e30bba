//! Answers the queries that SQLite connections route to a mirror.
//!
//! A *router* is the part of the SQLite extension that sends a connection's expensive queries to a
//! mirror. If it gets a [refusal](maniac_route::protocol::Refusal), it runs the query in SQLite.
//!
//! ```text
//!   socket ── RouteServer ── Executor ── MirrorSnapshot (a transaction at a known version)
//!                               │
//!                               └── Profiles (which columns have SQLite's values)
//! ```

mod executor;
mod profiles;
mod server;
mod slow_queries;
mod snapshot;

pub use server::RouteServer;
