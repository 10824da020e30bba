//! The integration tests of this crate, linked into one binary.

mod backup;
mod bulk;
mod checkpoints;
mod commits;
mod common;
mod corruption;
mod encryption;
mod formats;
mod interrupted;
mod maintenance;
mod rebase;
mod recovery;
mod rekey;
mod simulation;
mod tail;
