//! Starts, checks and restarts the databases of `maniac serve`.
//!
//! A database has a thread only while it starts or finishes, because those steps may wait for a
//! bucket or a cluster. The calling thread checks the running ones in rotation.

use std::collections::VecDeque;
use std::sync::mpsc;
use std::thread;
use std::time::Duration;

use maniac_base::Kind;
use maniac_disk::threads;

use crate::failure::{Failure, Result};
use crate::signals;

pub const CHECK_INTERVAL: Duration = Duration::from_secs(2);
pub const RETRY_DELAY: Duration = Duration::from_secs(5);
const MAX_CHECKS_PER_INTERVAL: usize = 25;
/// A start delays the next one by at most this time. Parallel starts add up their buffers.
const START_DELAY: Duration = Duration::from_millis(50);

/// A service that needs no thread while it runs.
pub trait Supervised: Send {
    /// Starts the service, or continues a start that has failed.
    fn start(&mut self) -> Result;
    /// Fails if the service must be closed and started again.
    fn check(&mut self) -> Result;
    /// Reports a failure of `start` or `check`.
    fn report(&mut self, failure: Failure);
    /// Releases the service's resources before it is started again.
    fn close(&mut self);
    /// Stops the service after a signal, whether or not it has started.
    fn finish(self) -> Result;
}

/// Runs the services until a signal. Returns the first failure to finish one.
pub fn supervise(services: Vec<impl Supervised>) -> Result {
    let ((sender, started), mut running) = (mpsc::channel(), VecDeque::new());
    thread::scope(|scope| {
        let launch = |service, failure| {
            let sender = sender.clone();
            scope.spawn(move || sender.send(start(service, failure)).expect("the receiver outlives the scope"));
        };
        for service in services {
            launch(service, None);
            running.extend(started.recv_timeout(START_DELAY));
        }
        while signals::sleep(CHECK_INTERVAL).is_ok() {
            running.extend(started.try_iter());
            let due: Vec<_> = running.drain(..running.len().min(MAX_CHECKS_PER_INTERVAL)).collect();
            for mut service in due {
                match Supervised::check(&mut service) {
                    Err(failure) if signals::check().is_ok() => launch(service, Some(failure)),
                    _ => running.push_back(service),
                }
            }
        }
        drop(sender);
        let threads: Vec<_> =
            running.into_iter().chain(&started).map(|service| scope.spawn(|| service.finish())).collect();
        threads.into_iter().try_for_each(|thread| thread.join().expect("a service has panicked"))
    })
}

/// Returns when the service has started, or after a signal. `failure` is that of its last check.
fn start<S: Supervised>(mut service: S, failure: Option<Failure>) -> S {
    let mut failure = failure.inspect(|_| service.close());
    while signals::check().is_ok() {
        if let Some(failure) = failure {
            service.report(failure);
            if signals::sleep(RETRY_DELAY).is_err() {
                break;
            }
        }
        let started = threads::catch(|| service.start()).map_err(|panic| Failure::new(Kind::Internal, panic));
        let Err(next) = started.flatten() else { break };
        failure = Some(next);
    }
    service
}
