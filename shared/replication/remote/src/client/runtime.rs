//! Runs asynchronous storage requests for the hosts' blocking calls.

use std::future::Future;
use std::sync::Arc;
use std::sync::mpsc::{RecvTimeoutError, sync_channel};
use std::time::Duration;

use maniac_disk::os::{ProcessLocal, ignore_broken_pipes};
use parking_lot::Mutex;
use tokio::runtime::{Builder, Runtime};

/// The interval at which a waiter checks for cancellation.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// The number of threads that run requests and write downloads to disk.
const THREADS: usize = 4;

/// The lazily started runtime.
static RUNTIME: ProcessLocal<Mutex<Option<Arc<Runtime>>>> = ProcessLocal::new(Mutex::default);

/// Selects `ring` for TLS. This must be called before the first client is built.
pub(crate) fn install_tls_provider() {
    // This fails only if a provider is already installed, so the error is ignored.
    #[expect(
        deprecated,
        reason = "the provider with post-quantum key exchange would add a second C library"
    )]
    let _ = rustls::crypto::ring::default_provider().install_default();
}

/// Starts a runtime for network requests.
///
/// # Errors
/// Fails if the operating system lacks the resources.
#[expect(clippy::disallowed_methods, reason = "its threads report panics")]
pub fn new_runtime(name: &str, thread_count: usize) -> std::io::Result<Runtime> {
    let prepare = || {
        ignore_broken_pipes();
        maniac_disk::threads::report_panics();
    };
    Builder::new_multi_thread()
        .worker_threads(thread_count)
        // The renewals of leases in folders must not keep the threads for file operations alive.
        .thread_keep_alive(Duration::from_secs(1))
        .thread_name(name)
        .on_thread_start(prepare)
        .enable_all()
        .build()
}

fn runtime() -> std::io::Result<Arc<Runtime>> {
    let mut running = RUNTIME.lock();
    if let Some(runtime) = &*running {
        return Ok(runtime.clone());
    }
    let runtime = Arc::new(new_runtime("maniac-remote", THREADS)?);
    *running = Some(runtime.clone());
    Ok(runtime)
}

/// Blocks on a future, which is safe even on a thread of the host's own runtime. If the wait is
/// cancelled, this drops the future and returns `None`.
pub(crate) fn sync_await<T: Send + 'static>(
    future: impl Future<Output = T> + Send + 'static,
    should_continue: &dyn Fn() -> bool,
) -> std::io::Result<Option<T>> {
    let (send, receive) = sync_channel(1);
    let task = runtime()?.spawn(async move {
        // The send fails only if the caller has cancelled.
        let _ = send.send(future.await);
    });
    loop {
        match receive.recv_timeout(POLL_INTERVAL) {
            Ok(output) => return Ok(Some(output)),
            Err(RecvTimeoutError::Timeout) if should_continue() => (),
            Err(RecvTimeoutError::Timeout) => {
                task.abort();
                return Ok(None);
            }
            Err(RecvTimeoutError::Disconnected) => {
                return Err(std::io::Error::other("a request has panicked"));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_task_that_panics_is_reported_and_ends_the_wait() {
        assert!(sync_await::<()>(async { panic!("injected") }, &|| true).is_err());
        assert!(maniac_disk::threads::first_panic().is_some());
    }

    #[test]
    #[expect(clippy::disallowed_methods, reason = "the runtime is the host's")]
    fn waits_inside_another_runtime() {
        let host_runtime = Builder::new_current_thread().enable_all().build().unwrap();
        let answer = host_runtime.block_on(async { sync_await(async { 7 }, &|| true) });
        assert_eq!(answer.unwrap(), Some(7));
    }

    #[test]
    fn stops_waiting_when_cancelled() {
        let never = std::future::pending::<()>();
        assert_eq!(sync_await(never, &|| false).unwrap(), None);
    }
}
