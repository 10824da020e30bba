//! What a thread hears of an entry that it has proposed, while threads of the node see to it.

use std::sync::mpsc::{Receiver, Sender, channel};

use maniac_base::Version;

use crate::net::Undecided;

enum News {
    Written(Version),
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

    pub fn decided(&self, outcome: Result<Version, Undecided>) {
        let _ = self.0.send(News::Decided(outcome));
    }
}

/// Has something begun, and waits for the decision. `written` hears of all versions that the entry has had until then.
pub fn follow(begin: impl FnOnce(ProgressSender), written: &mut dyn FnMut(Version)) -> Result<Version, Undecided> {
    let (sender, news): (_, Receiver<News>) = channel();
    begin(ProgressSender(sender));
    for news in news {
        match news {
            News::Written(version) => written(version),
            News::Decided(outcome) => return outcome,
        }
    }
    Err(Undecided { is_open: true, reason: "the node has stopped".into() })
}
