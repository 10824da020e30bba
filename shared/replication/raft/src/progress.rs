//! A channel that reports the progress of a proposed entry to the committing thread.

use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::time::{Duration, Instant};

use maniac_base::Version;
use maniac_store::{Acknowledged, OnWritten};

use crate::transport::{CommitError, NO_QUORUM};

enum Event {
    Written(Version),
    Acknowledged(Version),
    Decided(Result<Version, CommitError>),
}

#[derive(Clone)]
pub(crate) struct ProgressSender(Sender<Event>);

// A send fails only if the committing thread has already returned.
impl ProgressSender {
    /// Reports that the entry is in the local log as `version`.
    pub(crate) fn written(&self, version: Version) {
        let _ = self.0.send(Event::Written(version));
    }

    /// Reports that `version` has reached the requested durability.
    pub(crate) fn acknowledged(&self, version: Version) {
        let _ = self.0.send(Event::Acknowledged(version));
    }

    pub(crate) fn decided(&self, outcome: Result<Version, CommitError>) {
        let _ = self.0.send(Event::Decided(outcome));
    }
}

pub(crate) struct ProgressReceiver(Receiver<Event>);

impl ProgressReceiver {
    pub(crate) fn new() -> (ProgressSender, ProgressReceiver) {
        let (sender, events) = channel();
        (ProgressSender(sender), ProgressReceiver(events))
    }

    /// Waits for the final outcome or an early acknowledgement. `written` is called for each
    /// version that the entry gets, and must return true for that version to be acknowledged early.
    pub(crate) fn follow(
        self,
        within: Duration,
        written: OnWritten<'_>,
    ) -> Result<Acknowledged, CommitError> {
        let started = Instant::now();
        // The two events can arrive in either order, so remember both.
        let mut accepted_write = None;
        let mut acknowledged = None;
        loop {
            match self
                .0
                .recv_timeout(within.saturating_sub(started.elapsed()))
            {
                Ok(Event::Written(version)) => accepted_write = written(version).then_some(version),
                Ok(Event::Acknowledged(version)) => acknowledged = Some(version),
                Ok(Event::Decided(outcome)) => return outcome.map(Acknowledged::Committed),
                Err(RecvTimeoutError::Timeout) => return Err(CommitError::in_doubt(NO_QUORUM)),
                Err(RecvTimeoutError::Disconnected) => {
                    return Err(CommitError::in_doubt("the node has stopped"));
                }
            }
            if let Some(version) = acknowledged
                && accepted_write == Some(version)
            {
                return Ok(Acknowledged::Pending(version));
            }
        }
    }
}
