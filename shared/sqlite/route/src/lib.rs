//! Chooses between SQLite and a mirror for a query, and sends the query to the mirror.
//!
//! ```text
//!   StatementText ── hint, shape ──────────────────┐
//!   Program (SQLite's bytecode) ── Work ──────> Estimator ── Choice
//!   b-trees ── row counts ──────────┘              │
//!                                    observed times, learned model
//!
//!   MirrorClient ── protocol ── the server in the DuckDB extension
//! ```
//!
//! Start from [`Estimator`], which compares the two engines for the [`Work`] that
//! [`estimate_work`] predicts. [`MirrorClient`] then runs the query in a mirror.
//!
//! This crate calls neither SQLite nor DuckDB: the SQLite extension supplies the bytecode, and the
//! DuckDB extension answers the [`protocol`]. See docs/design/routing.md#the-router.
//!
//! # Example
//! A small scan stays in SQLite, and a large one goes to the mirror:
//!
//! ```
//! use maniac_route::protocol::Tier;
//! use maniac_route::{Engine, Estimator, StatementText, Work};
//!
//! let shape = StatementText::new("SELECT sum(amount) FROM orders").shape();
//! let scan = |rows: f64| Work {
//!     visited_rows: rows,
//!     column_values: rows,
//!     ..Work::default()
//! };
//!
//! let estimator = Estimator::new(Tier::Native);
//! assert_eq!(estimator.choose(shape, &scan(1e3)).engine, Engine::Store);
//! assert_eq!(estimator.choose(shape, &scan(1e7)).engine, Engine::Mirror);
//! ```

#![warn(missing_docs)]

mod cardinality;
mod client;
mod estimator;
mod interpreter;
mod model;
mod program;
pub mod protocol;
mod text;
mod work;

pub use client::{MirrorClient, Progress, exchange};
pub use estimator::{Choice, Estimator, Stage};
pub use interpreter::estimate_work;
pub use program::{Instruction, Program};
pub use text::{Parameterized, StatementText};
pub use work::{Engine, Work};
