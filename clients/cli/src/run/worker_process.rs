//! Starts one worker, answers its calls, and reports its end.

use std::env;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::os::unix::process::ExitStatusExt;
use std::process::Child;
use std::sync::Arc;
use std::sync::mpsc::{self, Receiver, Sender};
use std::time::Duration;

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

/// A change in the worker's state.
pub(crate) enum Event {
    /// The databases are ready. The worker waits until `started` reports the application's start.
    Prepared {
        is_offline: bool,
        started: Sender<()>,
    },
    Finished(Result),
    /// The worker has ended without an outcome. `is_fault` is false if it was killed.
    Died {
        failure: Failure,
        is_fault: bool,
    },
}

/// A running worker. Dropping it kills the process.
pub(crate) struct WorkerProcess {
    pub link: Arc<Link>,
    child: Child,
    /// `None` reports the end of the link.
    events: Receiver<Option<Event>>,
    /// Cancels the requests that the parent makes for this worker.
    calls: Stop,
}

impl WorkerProcess {
    pub(crate) fn start(assignment: Assignment, leases: Arc<Leases>) -> Result<WorkerProcess> {
        let (ours, theirs) = UnixStream::pair()?;
        let (sender, events) = mpsc::channel();
        let calls = Stop::default();
        ours.set_write_timeout(Some(WRITE_TIMEOUT))?;
        let stop = calls.clone();
        let closed = sender.clone();
        let report = move |event| drop(sender.send(Some(event)));
        let answer = move |call| match call {
            ToParent::Assignment => Ok(json!(assignment)),
            ToParent::Lease {
                url,
                options,
                store,
                action,
            } => Ok(json!(
                stop.enter(|| leases.perform(url, options, store, action))?
            )),
            ToParent::Prepared { is_offline } => {
                let (started, start) = mpsc::channel();
                report(Event::Prepared {
                    is_offline,
                    started,
                });
                start
                    .recv()
                    .map(|()| Value::Null)
                    .map_err(|error| Failure::new(Kind::Interrupted, error))
            }
            ToParent::Finished(outcome) => {
                report(Event::Finished(outcome));
                Ok(Value::Null)
            }
        };
        let link = Link::start(ours, answer, move || drop(closed.send(None)))?;
        // Without the application's words, a search for its process does not find this one.
        let options = env::args_os().skip(1).take_while(|word| word != "--");
        let child = own_command()
            .args(options)
            .args(["--worker", "--", "-"])
            .stdin(OwnedFd::from(theirs))
            .spawn()?;
        Ok(WorkerProcess {
            link,
            child,
            events,
            calls,
        })
    }

    /// Waits for the next event, up to `timeout`.
    pub(crate) fn event(&mut self, timeout: Duration) -> Option<Event> {
        self.events.recv_timeout(timeout).ok()?.or_else(|| {
            let status = self.child.kill().and_then(|()| self.child.wait());
            let is_fault = !status
                .as_ref()
                .is_ok_and(|status| status.signal() == Some(SIGKILL));
            let cause = status.map_or_else(|error| error.to_string(), |status| status.to_string());
            let failure = Failure::new(
                Kind::Unavailable,
                format!("the worker has ended with {cause}"),
            );
            Some(Event::Died { failure, is_fault })
        })
    }
}

impl Drop for WorkerProcess {
    fn drop(&mut self) {
        self.calls.request();
        // This fails only if the process is gone.
        let _ = self.child.kill().and_then(|()| self.child.wait());
    }
}
