//! Starts one worker, answers its calls, and reports its end.

use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::os::unix::process::ExitStatusExt;
use std::process::{Child, ExitStatus};
use std::sync::Arc;
use std::sync::mpsc::{self, Receiver, Sender};
use std::time::Duration;
use std::{env, io};

use maniac_base::Kind;
use serde_json::{Value, json};
use signal_hook::consts::SIGKILL;

use super::assignment::Assignment;
use super::leases::Leases;
use crate::executable::own_command;
use crate::failure::{Failure, Result};
use crate::link::{Link, ToParent};
use crate::stop::Stop;

/// A worker that reads nothing for this long is replaced, so that it cannot block the parent.
const WRITE_TIMEOUT: Duration = Duration::from_secs(5);

/// What the end of a worker says about the stores.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Suspicion {
    /// The worker was killed, or has reported its own failure.
    None,
    /// A store may have crashed the worker, so the next one first checks the stores.
    CorruptStore,
}

/// A change in the worker's state.
pub(crate) enum WorkerEvent {
    /// The databases are ready. The worker waits until `started` reports the application's start.
    Prepared {
        is_offline: bool,
        started: Sender<()>,
    },
    Finished(Result),
    /// The worker has ended without an outcome.
    Died {
        failure: Failure,
        suspicion: Suspicion,
    },
}

/// A running worker. Dropping it kills the process.
pub(crate) struct WorkerProcess {
    pub link: Arc<Link>,
    child: Child,
    /// `None` reports the end of the link.
    events: Receiver<Option<WorkerEvent>>,
    /// Cancels the requests that the parent makes for this worker.
    calls: Stop,
}

impl WorkerProcess {
    pub(crate) fn start(assignment: Assignment, leases: Arc<Leases>) -> Result<WorkerProcess> {
        let (parent_end, worker_end) = UnixStream::pair()?;
        let (sender, events) = mpsc::channel();
        let calls = Stop::default();
        parent_end.set_write_timeout(Some(WRITE_TIMEOUT))?;

        // A send fails only after this value was dropped, when the event is no longer needed.
        let stop = calls.clone();
        let closed = sender.clone();
        let report = move |event| {
            let _ = sender.send(Some(event));
        };
        let answer = move |call| match call {
            ToParent::Assignment => Ok(json!(assignment)),
            ToParent::Lease {
                url,
                options,
                store,
                action,
            } => {
                let status = stop.enter(|| leases.perform(url, options, store, action))?;
                Ok(json!(status))
            }
            ToParent::Prepared { is_offline } => {
                let (started, start) = mpsc::channel();
                report(WorkerEvent::Prepared {
                    is_offline,
                    started,
                });
                // The worker's call returns only once the application has started.
                start
                    .recv()
                    .map_err(|error| Failure::new(Kind::Interrupted, error))?;
                Ok(Value::Null)
            }
            ToParent::Finished(outcome) => {
                report(WorkerEvent::Finished(outcome));
                Ok(Value::Null)
            }
        };
        let on_close = move || {
            let _ = closed.send(None);
        };
        let link = Link::start(parent_end, answer, on_close)?;

        // Omit the application's words, so that a search for its process does not find the worker.
        let options = env::args_os().skip(1).take_while(|word| word != "--");
        let child = own_command()
            .args(options)
            // The command line requires an application, for which `-` stands in.
            .args(["--worker", "--", "-"])
            .stdin(OwnedFd::from(worker_end))
            .spawn()?;
        Ok(WorkerProcess {
            link,
            child,
            events,
            calls,
        })
    }

    /// Waits for the next event, up to `timeout`.
    pub(crate) fn event(&mut self, timeout: Duration) -> Option<WorkerEvent> {
        // A timeout returns `None` at once. A received `None` is the end of the link.
        if let Some(event) = self.events.recv_timeout(timeout).ok()? {
            return Some(event);
        }

        // The link has ended without an outcome.
        let (cause, suspicion) = match self.kill() {
            Ok(status) if status.signal() == Some(SIGKILL) => (status.to_string(), Suspicion::None),
            Ok(status) => (status.to_string(), Suspicion::CorruptStore),
            Err(error) => (error.to_string(), Suspicion::CorruptStore),
        };
        let failure = Failure::new(
            Kind::Unavailable,
            format!("the worker has ended with {cause}"),
        );
        Some(WorkerEvent::Died { failure, suspicion })
    }

    /// Kills the process unless it has ended, and returns its exit status.
    fn kill(&mut self) -> io::Result<ExitStatus> {
        self.child.kill()?;
        self.child.wait()
    }
}

impl Drop for WorkerProcess {
    fn drop(&mut self) {
        self.calls.request();
        // Ignore a failure, which means that the process is gone.
        let _ = self.kill();
    }
}
