//! A mirror at work: its settings and status, seen by SQL, and the thread that applies commits as they come.

mod checkpoints;
mod pace;
mod report;
mod status;
mod worker;

pub use report::State;
pub use status::{Half, Mirror, Settings, Wish};
pub use worker::{LONGEST_SLEEP, start, tables_of};
