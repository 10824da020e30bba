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
//! This crate calls neither SQLite nor DuckDB. See docs/design/routing.md#the-router.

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
