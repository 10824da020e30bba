//! The integration tests of this crate, linked into one binary.

mod common;
mod model;
mod simulation;
mod transitions;
