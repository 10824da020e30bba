//! The integration tests of this crate, linked into one binary.

mod backup;
mod checkpoints;
mod commits;
mod common;
mod damage;
mod encryption;
mod formats;
mod interrupted;
mod recovery;
mod rekey;
mod simulation;
mod tail;
mod upkeep;
