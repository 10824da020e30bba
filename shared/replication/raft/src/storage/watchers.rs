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
        // Only a proposed transaction has an id. For other entries, nothing is registered.
        let identity = CommitId::of(entry);
        if let Some(identity) = identity {
            self.0.lock().insert(identity, Box::new(notify));
        }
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
        if callbacks.is_empty() {
            return;
        }
        for (entry, distance_from_last) in entries.rev().zip(0..) {
            if let Some(identity) = CommitId::of(entry)
                && let Some(notify) = callbacks.get(&identity)
            {
                notify(Version(last.0 - distance_from_last));
            }
        }
    }
}

impl Drop for Registration {
    fn drop(&mut self) {
        if let Some(identity) = self.identity {
            let callback = self.watchers.0.lock().remove(&identity);
            // Drop what the callback has captured only after the lock is released.
            drop(callback);
        }
    }
}
