//! A store as one node of a Raft cluster. The store's own log is Raft's log, and what Raft has committed is what readers
//! see. See docs/design/050-raft.md.
//!
//! ```text
//!   a leader's writers ─────────────────> Intake ──> Log: entries     one write, before Raft has heard of it
//!   openraft ──append, vote──> LogStore ──> Intake, Log: RAFT       one fsync for all who wait
//!            ──committed────-> Machine  ──> HEAD: visible           nothing is copied: the pages are there already
//! ```
//!
//! `start` runs a node with threads and a network of its own; tests put the same parts into a simulation.
//!
//! Everything that openraft's interface asks for is in this crate, and nothing of it shows outside.

mod client;
mod config;
mod copy;
mod election;
mod intake;
#[cfg(test)]
mod intake_tests;
mod location;
mod log_store;
mod machine;
mod member;
mod members;
mod net;
mod node;
mod point;
mod progress;
mod propose;
mod purge;
mod reader;
mod rollback_check;
mod settings;
mod socket;
mod threads;
mod tls;
mod types;
mod worker;
mod written;

pub use client::{attach, nodes};
pub use config::Config;
pub use copy::open_copy;
pub use election::{stand_again, vote};
pub use intake::Intake;
pub use location::Location;
pub use log_store::LogStore;
pub use machine::{Builder, Checkpointed, Machine};
pub use member::{GoOn, Member, create, ready_to_join, running, start, stop};
pub use members::Address;
pub use net::{MemberState, read_messages};
pub use node::{Node, safe_settings};
pub use propose::Proposals;
pub use types::{Payload, Types};
pub use worker::{Job, Worker, WorkerThread};
