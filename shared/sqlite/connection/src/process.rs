//! State that all open databases of a process share.

use std::sync::Arc;

use maniac_store::Store;

use crate::capture::Captures;
use crate::error::ConnectionError;
use crate::group::Groups;
use crate::peers::Writers;

/// The commit groups and writers of one process.
pub struct Process {
    pub(crate) groups: Groups,
    pub(crate) writers: Arc<Writers>,
    /// Writes a warning to the host's log.
    pub(crate) warn: fn(&str),
}

impl Process {
    /// Creates the state. `warn` writes to the host's log.
    pub fn new(warn: fn(&str)) -> Arc<Process> {
        Arc::new(Process {
            groups: Groups::default(),
            writers: Arc::default(),
            warn,
        })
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
        // Each open database refers to the capture of its branch, which the store keeps in this
        // cache.
        store.attachment::<Captures>().is_in_use()
    }
}
