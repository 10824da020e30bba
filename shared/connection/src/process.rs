//! State that all open databases of a process share.

use std::collections::HashMap;
use std::sync::{Arc, Weak};

use maniac_base::BranchId;
use maniac_store::Store;
use parking_lot::Mutex;

use crate::capture::Capture;
use crate::error::ConnectionError;
use crate::group::Groups;
use crate::peers::Writers;

/// Trackers by store (its address while it is open) and branch.
type Captures = HashMap<(usize, BranchId), Weak<Capture>>;

/// The commit groups and change trackers of one process.
pub struct Process {
    pub(crate) groups: Groups,
    pub(crate) writers: Arc<Writers>,
    captures: Mutex<Captures>,
    /// Writes a warning to the host's log.
    pub(crate) warn: fn(&str),
}

impl Process {
    /// Creates the state. `warn` writes to the host's log.
    pub fn new(warn: fn(&str)) -> Arc<Process> {
        let (groups, writers, captures) = (Groups::default(), Arc::default(), Mutex::default());
        Arc::new(Process { groups, writers, captures, warn })
    }

    /// Opens a commit group, named after SQLite's super-journal.
    pub fn open_group(&self, name: &[u8]) {
        self.groups.open(name);
    }

    /// Commits the members of the named group, if it exists. The commit is atomic within each
    /// store.
    ///
    /// # Errors
    /// Fails as [`Committer::commit`](crate::Committer::commit) does. Members in other stores may
    /// already be committed.
    pub fn commit_group(&self, name: &[u8]) -> Result<(), ConnectionError> {
        self.groups.commit(name)
    }

    /// Discards the named group, if it exists.
    pub fn close_group(&self, name: &[u8]) {
        self.groups.close(name);
    }

    /// Returns true if a database of this process has the store open.
    pub fn has_open(&self, store: &Arc<Store>) -> bool {
        let address = Arc::as_ptr(store) as usize;
        self.captures.lock().iter().any(|((of, _), capture)| *of == address && capture.strong_count() > 0)
    }

    pub(crate) fn capture(&self, store: &Arc<Store>, branch: BranchId) -> Arc<Capture> {
        let mut known = self.captures.lock();
        known.retain(|_, capture| capture.strong_count() > 0);
        let key = (Arc::as_ptr(store) as usize, branch);
        if let Some(capture) = known.get(&key).and_then(Weak::upgrade) {
            return capture;
        }
        let capture = Arc::new(Capture::default());
        known.insert(key, Arc::downgrade(&capture));
        capture
    }
}
