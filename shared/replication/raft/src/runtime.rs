//! Private Tokio runtimes, so that this crate works in any host process.

use std::future::Future;
use std::sync::mpsc;

use maniac_store::StoreError;
use tokio::runtime::{Handle, Runtime};

use crate::config::cluster_error;

/// Work on more bytes than this would delay the runtime's other tasks.
const LARGE_WORK_BYTES: usize = 8 << 20;

pub(crate) fn new_runtime(threads: usize) -> Result<Runtime, StoreError> {
    maniac_remote::new_runtime("maniac-raft", threads).map_err(cluster_error)
}

/// A runtime that shuts down without blocking, so it can be dropped on one of its own threads.
pub(crate) struct BackgroundRuntime(Option<Runtime>);

impl BackgroundRuntime {
    pub(crate) fn start(threads: usize) -> Result<BackgroundRuntime, StoreError> {
        let runtime = new_runtime(threads)?;
        Ok(BackgroundRuntime(Some(runtime)))
    }

    pub(crate) fn handle(&self) -> &Handle {
        self.0
            .as_ref()
            .expect("the runtime is taken only on drop")
            .handle()
    }
}

impl Drop for BackgroundRuntime {
    fn drop(&mut self) {
        if let Some(runtime) = self.0.take() {
            runtime.shutdown_background();
        }
    }
}

/// Runs a future on a runtime and blocks until it finishes. Unlike `Handle::block_on`, this also
/// works on a thread of the host's own runtime.
pub(crate) fn wait<T: Send + 'static>(
    runtime: &Handle,
    future: impl Future<Output = T> + Send + 'static,
) -> Result<T, StoreError> {
    let (sender, outcome) = mpsc::sync_channel(1);
    drop(runtime.spawn(async move {
        // The caller is blocked on the receiver, so the send cannot fail.
        let _ = sender.send(future.await);
    }));
    outcome
        .recv()
        .map_err(|_| cluster_error("the node has stopped"))
}

/// Runs `work`. If it processes many bytes, the runtime's other tasks move to another thread.
pub(crate) fn blocking_if_large<T>(bytes: usize, work: impl FnOnce() -> T) -> T {
    if bytes > LARGE_WORK_BYTES {
        tokio::task::block_in_place(work)
    } else {
        work()
    }
}
