//! The integration tests of this crate, linked into one binary.

mod simulation;
mod suite;
