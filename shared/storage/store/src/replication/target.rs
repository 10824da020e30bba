//! The receiving side of replication: a store that follows a leader or a bucket.

use std::sync::Arc;
use std::time::Duration;

use maniac_log::{Log, LogError, StoreId, open_key_file};

use crate::checkpoint::checkpointer::Checkpointer;
use crate::epoch_set::EpochSet;
use crate::error::StoreError;
use crate::lock::with_checkpoint_lock;
use crate::open::key_choice;
use crate::replication::install::{
    ARRIVING, CheckpointImage, INCOMING, IncomingCheckpoint, finish_install,
    finish_interrupted_install,
};
use crate::store::Store;

/// Brings a replica up to date with the store that it follows.
pub struct ReplicationTarget<'a> {
    store: &'a Arc<Store>,
    log: &'a Arc<Log>,
    epochs: &'a EpochSet,
}

impl<'a> ReplicationTarget<'a> {
    pub(crate) fn new(store: &'a Arc<Store>) -> Self {
        ReplicationTarget {
            store,
            log: store.log(),
            epochs: store.epochs(),
        }
    }

    /// Indexes newly committed entries, and schedules a checkpoint if one is due.
    ///
    /// # Errors
    /// `Log` if a file cannot be read.
    pub fn catch_up(&self) -> Result<(), StoreError> {
        self.epochs.refresh()?;
        Checkpointer::new(self.store).schedule_if_due();
        Ok(())
    }

    /// Waits until everything that was committed at least `age` ago is visible. Returns at once if
    /// this process has no connection to a cluster.
    ///
    /// # Errors
    /// The errors of [`Cluster::read_within`](crate::Cluster::read_within).
    pub fn read_within(&self, age: Duration) -> Result<(), StoreError> {
        match self.store.cluster() {
            Some(cluster) if self.log.is_replica() => cluster.read_within(self.store, age),
            _ => Ok(()),
        }
    }

    /// Waits through an election until the node [is current](crate::ClusterNode::is_current).
    /// Returns at once if this process has no connection to a cluster.
    ///
    /// # Errors
    /// The errors of [`Cluster::wait_until_current`](crate::Cluster::wait_until_current).
    pub fn wait_until_current(&self) -> Result<(), StoreError> {
        match self.store.cluster() {
            Some(cluster) if !self.store.cluster_node().is_current() => {
                cluster.wait_until_current(self.store)
            }
            _ => Ok(()),
        }
    }

    /// Drops cached history and looks for a newer checkpoint, after files may have been repaired.
    ///
    /// # Errors
    /// `Log` if a file cannot be read.
    pub fn reload_checkpoints(&self) -> Result<(), StoreError> {
        self.epochs.clear_past();
        self.epochs.switch_if_outdated()
    }

    /// Replaces an empty store with a replica of the store `id`, whose `KEY` file is `key_file`.
    /// Returns the reopened store; all other users must reopen it too.
    ///
    /// # Errors
    /// `BadNode` if the store is not empty, or its key does not match.
    pub fn take_identity(
        &self,
        id: StoreId,
        key_file: Option<&[u8]>,
    ) -> Result<Arc<Store>, StoreError> {
        let path = self.log.path();
        // Load the key from the source with which this store was opened.
        let given = key_choice(self.log)
            .find()
            .map_err(|reason| StoreError::BadKey {
                path: path.to_owned(),
                reason,
            })?;
        let refused = |reason: &str| StoreError::BadNode {
            reason: format!("{} {reason}", path.display()),
        };
        if self.store.is_encrypted() && given.is_none() {
            return Err(refused(
                "is encrypted, and its key has been withdrawn: give it again before you join",
            ));
        }
        // The two stores must both be plain, or both be encrypted with the same master key.
        let keys = match (key_file, &given) {
            (None, None) => None,
            (Some(file), Some(given)) => match open_key_file(path, file, Some(given)) {
                Err(LogError::WrongKey {
                    from,
                    given,
                    wanted,
                    ..
                }) => {
                    return Err(refused(&format!(
                        "can't join: the cluster's store has key {wanted}, and {from} gave key {given}. Join with a new store \
                         that has the cluster's key"
                    )));
                }
                keys => Some((file, keys?)),
            },
            (Some(_), None) => {
                return Err(refused(
                    "is not encrypted, but the cluster's store is encrypted: join with a new one that has its key",
                ));
            }
            (None, Some(_)) => {
                return Err(refused(
                    "is encrypted, and the cluster's store is not: join with a new one without a key",
                ));
            }
        };
        // Refuse even a copy of the cluster's store, because it may have diverged.
        if !self.log.replace_by_copy(id, keys)? {
            return Err(refused("is not empty: join with a new store"));
        }
        self.store.reopen()
    }

    /// Replaces the content of the store with a checkpoint that is newer than all local entries.
    /// The log restarts after it.
    ///
    /// # Errors
    /// `Log` if a file operation fails. If the checkpoint was fully copied by then, the next open
    /// completes the installation.
    pub fn install(&self, image: &CheckpointImage) -> Result<(), StoreError> {
        with_checkpoint_lock(self.log, || {
            // `stage` copies the files into the store's directory, and `finish_install` swaps them
            // in.
            image.stage(self.log)?;
            finish_install(self.log)
        })?;
        tracing::info!(store = %self.log.path().display(), version = %image.version(), "checkpoint installed");
        self.epochs.switch_if_outdated()
    }

    /// Completes an installation that another process has begun and not survived. Opening a store
    /// does that too, so only a process that had it open already needs to call this.
    ///
    /// # Errors
    /// `Log` if a file operation fails.
    pub fn finish_interrupted_install(&self) -> Result<(), StoreError> {
        finish_interrupted_install(self.log)
    }

    /// Starts receiving a checkpoint, and discards any earlier incomplete one.
    ///
    /// # Errors
    /// `Log` if the staging directory cannot be created.
    pub fn begin_receive(&self) -> Result<IncomingCheckpoint, StoreError> {
        IncomingCheckpoint::new(self.store)
    }

    /// Returns the bytes of packs that any process has staged so far, as a measure of progress.
    pub fn received_bytes(&self) -> u64 {
        let disk = self.log.disk();
        let bytes_in = |directory| -> u64 {
            let packs = self.log.path().join(directory).join("chunks");
            let names = disk.list(&packs).unwrap_or_default();
            names
                .iter()
                .filter_map(|name| disk.stat(&packs.join(name)).ok())
                .map(|stat| stat.length)
                .sum()
        };
        // A checkpoint is first received into one directory, and then copied into the other.
        bytes_in(INCOMING) + bytes_in(ARRIVING)
    }
}
