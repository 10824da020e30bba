//! Keeps a connection's last snapshots between its transactions.

use maniac_base::Version;
use maniac_store::{Snapshot, SnapshotHolder};
use parking_lot::Mutex;

/// The store empties it after a checkpoint, so that an idle connection holds no deleted files. Its
/// mutexes are therefore never held during a call that may switch to a checkpoint.
#[derive(Default)]
pub(crate) struct SnapshotCache {
    /// The latest snapshot and the store's head at its creation. It is reused until the head moves.
    pub recent: Mutex<Option<(Version, Snapshot)>>,
    /// The connection's last commit, if it was acknowledged before the cluster committed it.
    pub pending: Mutex<Option<Snapshot>>,
}

impl SnapshotHolder for SnapshotCache {
    /// Drops the snapshots that still read from the files of an earlier checkpoint.
    fn release_outdated(&self) {
        let recent = self
            .recent
            .lock()
            .take_if(|(_, snapshot)| !snapshot.is_in_current_epoch());
        let pending = self
            .pending
            .lock()
            .take_if(|snapshot| !snapshot.is_in_current_epoch());
        // Close the files only after releasing the mutexes.
        drop((recent, pending));
    }
}
