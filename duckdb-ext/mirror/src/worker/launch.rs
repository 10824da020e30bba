//! Starts the worker of a mirror that has just been attached.

use std::sync::Arc;

use maniac_disk::threads;
use maniac_duckdb_host::sessions::Sessions;
use maniac_model::error::{Error, Result};

use crate::mirror::Mirror;
use crate::pipeline::Pipeline;
use crate::worker::thread::Worker;

/// Runs a mirror's worker on a thread of its own, with the connection that attached it.
///
/// # Errors
/// Fails if DuckDB cannot be queried for the database's file, or if the thread cannot be spawned.
pub fn start(sessions: &Arc<Sessions>, mirror: &Arc<Mirror>, pipeline: Pipeline) -> Result<()> {
    // Other threads watch and interrupt the worker's statements through this activity.
    mirror
        .activity
        .get_or_init(|| pipeline.applier.connection().session.activity().clone());
    let mut worker = Worker::new(sessions, mirror, pipeline)?;
    // A worker outside a pool has no turns, and no connection to return.
    let run = move || {
        worker.run(None);
        worker.finish(None);
    };
    let thread = threads::spawn(&format!("maniac {}", mirror.name), run)
        .map_err(|error| Error::input(error.to_string()))?;
    mirror.set_thread(thread);
    Ok(())
}
