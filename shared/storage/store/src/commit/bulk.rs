//! Stores the pages of a large transaction once, in packs. See
//! docs/design/log.md#bulk-transactions.
//!
//! ```text
//!   pages ──> chunks/N.bulk/*.pack ──rename──> a checkpoint with one more tree <── log entry
//! ```
//!
//! The checkpoint changes no branch. The transaction commits with the entry, which has no
//! [frames](maniac_log::FrameRef).

use std::sync::Arc;
use std::time::Duration;

use maniac_base::{BranchId, PageNo, PageSource, Version};
use maniac_chunk::{BulkPages, Dictionary, Method, Packs};
use maniac_log::Log;

use crate::checkpoint::checkpointer::{BulkTree, Checkpointer};
use crate::checkpoint::pack_numbers::Reservation;
use crate::error::StoreError;
use crate::lock::{CheckpointLock, reload_keys};
use crate::settings::Settings;
use crate::store::Store;

/// The packs of an open bulk transaction.
///
/// A *bulk transaction* is too large for memory. Its pages are not in the log, but in an extra tree
/// of a checkpoint, the *bulk tree*.
pub(crate) struct BulkWrite {
    pub pages: BulkPages,
    _reservation: Reservation,
    /// The number of the data key with which the first pack was encrypted.
    key: Option<u32>,
}

/// A checkpoint that holds a transaction's tree. No other checkpoint is made while this exists.
pub(crate) struct BulkCheckpoint {
    pub version: Version,
    _lock: CheckpointLock,
}

/// Returns the number of the store's newest data key, or `None` if it is not encrypted.
fn newest_key(log: &Log) -> Result<Option<u32>, StoreError> {
    reload_keys(log)?;
    Ok(log.data_keys().map(|keys| keys.newest().number()))
}

impl BulkWrite {
    /// Returns `None` in a cluster, or if the checkpoint lock stays busy. `train` is called if the
    /// store's compression uses a dictionary.
    pub(crate) fn begin(
        store: &Arc<Store>,
        page_size: u32,
        timeout: Duration,
        train: impl FnOnce() -> Option<Dictionary>,
    ) -> Result<Option<BulkWrite>, StoreError> {
        let log = store.log();
        if log.is_replica() {
            return Ok(None);
        }
        let Some(lock) = CheckpointLock::take(log, timeout)? else {
            return Ok(None);
        };
        // The pack numbers must follow those of the newest checkpoint, which another process may
        // have written.
        store.epochs().switch_if_outdated()?;
        let last_pack = store.epochs().current().index.read().last_pack();
        let reservation = Reservation::new(log, last_pack)?;
        let key = newest_key(log)?;
        drop(lock);
        let compression = Settings::new(store).compression()?;
        let dictionary = if compression.method == Method::Zstd {
            train()
        } else {
            None
        };
        // The set starts without packs, in the transaction's own directory.
        let packs = Packs::new(
            log.disk().clone(),
            reservation.directory.clone(),
            store.id().0,
            page_size,
            [],
        )
        .with_keys(log.shared_keys());
        let numbers = reservation.numbers.clone();
        let pack_bytes = store.limits().transaction_bytes;
        let pages = BulkPages::begin(packs, numbers, compression, dictionary.as_ref(), pack_bytes)?;
        Ok(Some(BulkWrite {
            pages,
            _reservation: reservation,
            key,
        }))
    }

    /// Writes the checkpoint for a transaction on `branch`, whose packs are finished. `buffered`
    /// lists its other pages. Returns `None` if the transaction must go through the log instead.
    pub(crate) fn checkpoint(
        &self,
        store: &Arc<Store>,
        branch: BranchId,
        (transaction, buffered): (&dyn PageSource, &[PageNo]),
        timeout: Duration,
    ) -> Result<Option<BulkCheckpoint>, StoreError> {
        let log = store.log();
        let Some(lock) = CheckpointLock::take(log, timeout)? else {
            return Ok(None);
        };
        // A key rotation has not seen these packs, and may have retired their key. Use the log if
        // the key has changed.
        if log.is_replica() || newest_key(log)? != self.key {
            return Ok(None);
        }
        // The transaction's base may not be visible yet, so publish it. A version has at most one
        // checkpoint, so add a version if the head already has one.
        log.publish_up_to(log.head().written(), log.truncations())?;
        store.epochs().switch_if_outdated()?;
        if store.epochs().refresh()? == store.epochs().current().index.read().start() {
            Settings::new(store).append_noop()?;
        }
        let checkpoint = Checkpointer::new(store).run_with(&BulkTree {
            branch,
            pages: &self.pages,
            transaction,
            buffered,
        })?;
        Ok(checkpoint.map(|checkpoint| BulkCheckpoint {
            version: checkpoint.version,
            _lock: lock,
        }))
    }
}
