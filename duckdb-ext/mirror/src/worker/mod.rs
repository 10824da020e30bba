//! Runs a mirror's worker, on its own thread or in a pool: the scheduler decides, and the worker
//! acts and reports.

mod checkpoints;
mod lake_watch;
mod launch;
pub mod overdue;
mod pool;
pub(crate) mod scheduler;
mod thread;
mod tier_loads;
mod turn;

pub use launch::start;
pub use pool::WorkerPool;
