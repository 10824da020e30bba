//! `maniac run`: runs an application while this process owns the prefixes of its databases.
//!
//! ```text
//!   parent (leases, the dashboard's port, signals) --+--> application
//!                                                    +--> worker (all stores and services)
//! ```
//!
//! The *parent* runs the application and holds the leases. The *worker* is its child process that
//! opens the stores and uploads them, and is restarted if it dies. The two call each other over a
//! [`Link`](crate::link::Link).
//!
//! The parent opens no store, so no failure of a store can end it. See
//! docs/design/services.md#running-an-application.

pub(crate) mod application;
mod assignment;
mod leases;
mod parent;
mod ports;
pub(crate) mod takeover;
mod worker;
mod worker_process;

use self::application::run_as_init;
use crate::args::Run;
use crate::context::Context;
use crate::failure::Result;

/// Returns the application's exit code, provided that all its commits are uploaded.
pub(crate) fn run(context: &Context, args: &Run) -> Result<u8> {
    if args.worker {
        worker::run(context, args)?;
        return Ok(0);
    }
    // As process 1 of a container, this process only reaps orphans, and a child does the work.
    match run_as_init()? {
        Some(code) => Ok(code),
        None => parent::run(context, args),
    }
}
