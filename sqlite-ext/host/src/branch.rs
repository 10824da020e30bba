//! The branch that a connection has open, and the calls to its VFS that SQL cannot express.

use std::sync::Arc;

use maniac_base::{BranchId, Version};
use maniac_connection::{BranchWriter, Process};
use maniac_store::{Snapshot, Store};

use crate::connection::Connection;
use crate::error::Result;

/// The VFS: the layer through which the connections of SQLite read and write stores.
pub trait Vfs: Sync {
    /// Returns the state that all databases of this process share.
    fn process(&self) -> &Arc<Process>;

    /// Returns the snapshot that a connection sees.
    ///
    /// # Errors
    /// Fails if the connection has no store, or the store cannot be read.
    fn snapshot(&self, db: &Connection) -> Result<Snapshot>;

    /// Sets the version that the connection's commits record as merged.
    ///
    /// # Errors
    /// Fails if the connection has no store.
    fn set_merged(&self, db: &Connection, merged: Option<(BranchId, Version)>) -> Result<()>;

    /// Sets the version from which the connection's commits record that they restore rows.
    ///
    /// # Errors
    /// Fails if the connection has no store.
    fn set_restored(&self, db: &Connection, restored: Option<Version>) -> Result<()>;

    /// Runs a statement that begins or commits a transaction. The connection needs no store.
    ///
    /// # Errors
    /// An I/O error has the message of the VFS, which says whether a commit is in doubt.
    fn execute(&self, db: &Connection, sql: &'static str) -> Result<()>;

    /// Returns true if the connection's running statement is interrupted.
    fn is_interrupted(&self, db: &Connection) -> bool;
}

/// A branch of an open store.
pub struct Branch {
    /// The VFS of the connections to the store.
    pub vfs: &'static dyn Vfs,
    /// The store that has the branch.
    pub store: Arc<Store>,
    /// The branch's identifier in that store.
    pub id: BranchId,
}

impl Branch {
    /// Returns the newest snapshot, with the commits that a cluster has acknowledged early.
    ///
    /// # Errors
    /// Fails if the branch was dropped, or those commits do not reach a quorum.
    pub fn head(&self) -> Result<Snapshot> {
        self.store.cluster_node().wait_for_pending()?;
        Ok(self.store.newest_snapshot(self.id)?.1)
    }

    /// Takes the write lock, within the busy timeout of `db`.
    ///
    /// # Errors
    /// Fails as [`BranchWriter::lock`] does.
    pub fn lock(
        &self,
        db: &Connection,
        should_continue: &dyn Fn() -> bool,
    ) -> Result<BranchWriter> {
        let timeout = db.busy_timeout_setting()?;
        // The writer must build on the commits that this machine has already acknowledged.
        self.store.cluster_node().wait_for_pending()?;
        Ok(BranchWriter::lock(
            self.vfs.process(),
            &self.store,
            self.id,
            timeout,
            &|| !should_continue(),
        )?)
    }
}
