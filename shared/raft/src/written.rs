//! Transactions that somebody of this machine has proposed, and wants to know of when this node's log has them: from then on
//! the next writer can build on them, long before they are committed.

use std::collections::HashMap;
use std::sync::Arc;

use maniac_base::Version;
use maniac_log::EntryCopy;
use maniac_store::CommitId;
use parking_lot::Mutex;

type Tell = Box<dyn Fn(Version) + Send>;

#[derive(Default)]
pub struct Written(Mutex<HashMap<CommitId, Tell>>);

/// As long as it is there, its owner is told.
pub struct Awaited {
    written: Arc<Written>,
    identity: Option<CommitId>,
}

impl Written {
    /// Has `tell` called with the version under which an entry is written, each time it is.
    pub fn expect(self: &Arc<Self>, entry: &EntryCopy, tell: impl Fn(Version) + Send + 'static) -> Awaited {
        let identity = CommitId::of(entry);
        self.0.lock().extend(identity.map(|identity| (identity, Box::new(tell) as Tell)));
        Awaited { written: self.clone(), identity }
    }

    /// Entries are in the log, of which the last one has this version.
    pub fn tell<'a>(&self, entries: impl DoubleEndedIterator<Item = &'a EntryCopy>, last: Version) {
        let expected = self.0.lock();
        if !expected.is_empty() {
            for (entry, n) in entries.rev().zip(0..) {
                let tell = CommitId::of(entry).and_then(|identity| expected.get(&identity));
                tell.into_iter().for_each(|tell| tell(Version(last.0 - n)));
            }
        }
    }
}

impl Drop for Awaited {
    fn drop(&mut self) {
        self.identity.and_then(|identity| self.written.0.lock().remove(&identity));
    }
}
