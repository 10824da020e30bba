//! Threads of this crate's own, so that it works in any host.

use std::future::Future;
use std::io;
use std::sync::mpsc;

use maniac_disk::os::ignore_broken_pipes;
use maniac_store::StoreError;
use tokio::runtime::{Builder, Handle, Runtime};

use crate::config::refused;

pub fn threads(count: usize) -> io::Result<Runtime> {
    let mut threads = Builder::new_multi_thread();
    threads.worker_threads(count).thread_name("maniac-raft").on_thread_start(ignore_broken_pipes).enable_all().build()
}

/// Threads that end with whoever has them: that may be one of them, which can't wait for itself.
pub struct Threads(Option<Runtime>);

impl Threads {
    pub fn begin(count: usize) -> io::Result<Threads> {
        threads(count).map(|threads| Threads(Some(threads)))
    }

    pub fn handle(&self) -> &Handle {
        self.0.as_ref().expect("they end with this").handle()
    }
}

impl Drop for Threads {
    fn drop(&mut self) {
        self.0.take().into_iter().for_each(Runtime::shutdown_background);
    }
}

/// Waits for a future, from any thread: also from one that belongs to a runtime of the host's.
pub fn wait<T: Send + 'static>(on: &Handle, future: impl Future<Output = T> + Send + 'static) -> Result<T, StoreError> {
    let (sender, outcome) = mpsc::sync_channel(1);
    drop(on.spawn(async move {
        // Whoever asked waits until this comes.
        let _ = sender.send(future.await);
    }));
    outcome.recv().map_err(|_| refused("the node has stopped"))
}

/// Runs work on so many bytes. If they are many, another thread serves the node's connections meanwhile.
pub fn blocking_if_large<T>(bytes: usize, work: impl FnOnce() -> T) -> T {
    if bytes > 8 << 20 { tokio::task::block_in_place(work) } else { work() }
}
