//! Answers the queries that SQLite connections route to a mirror.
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
