//! Runs a mirror's worker thread: the scheduler decides, and the worker acts and reports.

mod batch_reader;
mod checkpoints;
pub mod scheduler;
mod thread;

pub use thread::start;
