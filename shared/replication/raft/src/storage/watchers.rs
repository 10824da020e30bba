//! Notifies local writers when their transaction reaches this node's log. From then on the next
//! writer can build on it, without waiting for the commit.

use std::collections::HashMap;
use std::sync::Arc;

use maniac_base::Version;
use maniac_log::EntryCopy;
use maniac_store::CommitId;
use parking_lot::Mutex;

type Callback = Box<dyn Fn(Version) + Send>;

#[derive(Default)]
pub(crate) struct WriteWatchers(Mutex<HashMap<CommitId, Callback>>);

/// Unregisters a callback when dropped.
pub(crate) struct Registration {
    watchers: Arc<WriteWatchers>,
    identity: Option<CommitId>,
}

impl WriteWatchers {
    /// Registers a callback that receives the entry's version each time the entry is appended.
    pub(crate) fn register(
        self: &Arc<Self>,
        entry: &EntryCopy,
        notify: impl Fn(Version) + Send + 'static,
    ) -> Registration {
        let identity = CommitId::of(entry);
        self.0
            .lock()
            .extend(identity.map(|identity| (identity, Box::new(notify) as Callback)));
        Registration {
            watchers: self.clone(),
            identity,
        }
    }

    /// Runs the callbacks of newly appended entries, the last of which has version `last`.
    pub(crate) fn notify<'a>(
        &self,
        entries: impl DoubleEndedIterator<Item = &'a EntryCopy>,
        last: Version,
    ) {
        let callbacks = self.0.lock();
        if !callbacks.is_empty() {
            for (entry, n) in entries.rev().zip(0..) {
                let notify = CommitId::of(entry).and_then(|identity| callbacks.get(&identity));
                for notify in notify {
                    notify(Version(last.0 - n));
                }
            }
        }
    }
}

impl Drop for Registration {
    fn drop(&mut self) {
        self.identity
            .and_then(|identity| self.watchers.0.lock().remove(&identity));
    }
}
