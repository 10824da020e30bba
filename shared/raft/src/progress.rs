//! What a thread hears of an entry that it has proposed, while others see to it.

use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::time::{Duration, Instant};

use maniac_base::Version;
use maniac_store::{Acknowledged, OnWritten};

use crate::net::{NO_MAJORITY, Undecided};

enum News {
    Written(Version),
    Held(Version),
    Decided(Result<Version, Undecided>),
}

/// The side of those who see to it.
#[derive(Clone)]
pub struct ProgressSender(Sender<News>);

// A thread that does not listen any more needs no news.
impl ProgressSender {
    /// The node's log has the entry as a version.
    pub fn written(&self, version: Version) {
        let _ = self.0.send(News::Written(version));
    }

    /// As that version, it is as durable as was asked for.
    pub fn held(&self, version: Version) {
        let _ = self.0.send(News::Held(version));
    }

    pub fn decided(&self, outcome: Result<Version, Undecided>) {
        let _ = self.0.send(News::Decided(outcome));
    }
}

pub struct Progress(Receiver<News>);

impl Progress {
    pub fn new() -> (ProgressSender, Progress) {
        let (sender, news) = channel();
        (ProgressSender(sender), Progress(news))
    }

    /// Waits until the entry is decided, or is held and going to count. `written` hears of all
    /// versions that it has had until then.
    pub fn follow(self, within: Duration, written: OnWritten<'_>) -> Result<Acknowledged, Undecided> {
        let (began, mut counts, mut held) = (Instant::now(), None, None);
        loop {
            match self.0.recv_timeout(within.saturating_sub(began.elapsed())) {
                Ok(News::Written(version)) => counts = written(version).then_some(version),
                Ok(News::Held(version)) => held = Some(version),
                Ok(News::Decided(outcome)) => return outcome.map(Acknowledged::Committed),
                Err(RecvTimeoutError::Timeout) => return Err(Undecided::open(NO_MAJORITY)),
                Err(RecvTimeoutError::Disconnected) => return Err(Undecided::open("the node has stopped")),
            }
            if let Some(version) = held.filter(|_| held == counts) {
                return Ok(Acknowledged::Held(version));
            }
        }
    }
}
