//! Reports the size and health of a store.

use std::sync::Arc;

use maniac_base::{Version, size};
use maniac_chunk::Compression;
use maniac_log::Log;

use crate::checkpoint::usage::DiskUsage;
use crate::copied_store;
use crate::early_pruning::PruningCause;
use crate::epoch::retry_during_pruning;
use crate::error::StoreError;
use crate::followed_file::effective_compression;
use crate::key_rotation::KeyRotation;
use crate::manifests::catalog;
use crate::manifests::manifest::Manifest;
use crate::retention::Retention;
use crate::store::Store;
use crate::version_ref::time_text;

/// The result of [`Store::status`].
#[derive(Clone, Debug)]
pub struct Status {
    /// Newest visible version.
    pub head: Version,
    /// Newest version that is known to be on disk.
    pub durable: Version,
    /// Bytes of the log's files.
    pub log_bytes: u64,
    /// The number of log segments.
    pub segments: u64,
    /// The version of the newest checkpoint, or 0 if there is none.
    pub checkpoint: Version,
    /// The size of that checkpoint's packs, in bytes.
    pub pack_bytes: u64,
    /// The number of those packs.
    pub packs: u64,
    /// The uncompressed size of their pages, in bytes.
    pub plain_bytes: u64,
    /// The current retention setting.
    pub retention: Retention,
    /// The size and the reach of the history.
    pub history: HistoryStatus,
    /// The current compression setting.
    pub compression: Compression,
    /// The bytes that still use an older data key, or `None` if the store is not encrypted.
    pub older_key_bytes: Option<u64>,
    /// Memory of this process's index, in bytes.
    pub index_bytes: u64,
    /// The number of page frames in the log after the checkpoint.
    pub page_images: u64,
    /// The error of this process's last automatic checkpoint, if it failed.
    pub checkpoint_error: Option<String>,
    /// The first panic of any background thread of this process.
    pub thread_error: Option<&'static str>,
    /// Says what the store has lost: history to a lack of space, or commits to a copy.
    pub warning: Option<String>,
}

/// The part of a [`Status`] that describes the history. Sizes are in bytes.
#[derive(Clone, Copy, Debug)]
pub struct HistoryStatus {
    /// The size of the log, and of the packs that only older checkpoints use.
    pub bytes: u64,
    /// The size above which the oldest history is pruned.
    pub max_bytes: u64,
    /// The free space of the store's file system.
    pub free_bytes: u64,
    /// The free space below which the oldest history is pruned.
    pub min_free_bytes: u64,
    /// The version from which on every version can be opened.
    pub oldest_version: Version,
    /// The time of that version, in milliseconds since the Unix epoch.
    pub oldest_ms: i64,
}

impl HistoryStatus {
    /// Returns a warning if a lack of space has ended the retention where the history now starts.
    fn warning(&self, log: &Log) -> Option<String> {
        let PruningCause::MinFree(min_free) = PruningCause::read(log, self.oldest_version) else {
            return None;
        };
        Some(format!(
            "the history before version {} at {} was given up, because less than a min_free of {} was free",
            self.oldest_version,
            time_text(self.oldest_ms),
            size::format(min_free)
        ))
    }

    fn read(store: &Store) -> Result<HistoryStatus, StoreError> {
        let log = store.log();
        let limits = store.epochs().current().index.read().size_limits();
        retry_during_pruning(log, || {
            // The status must also be available while a manifest is corrupt, so skip unreadable
            // ones.
            let versions = catalog::versions(log)?;
            let checkpoints: Vec<Manifest> = versions
                .into_iter()
                .filter_map(|version| Manifest::read(log, version).ok())
                .collect();
            let usage = DiskUsage::read(log, &checkpoints)?;
            let start = log.start()?;
            // A pruned log can be read from its oldest checkpoint on, and a complete one from its
            // start.
            let (oldest_version, oldest_ms) = match checkpoints.first() {
                Some(base) if start > Version(0) => (base.version, base.time_ms),
                _ => (start, log.created_ms()),
            };
            Ok(HistoryStatus {
                bytes: usage.history_bytes(),
                max_bytes: limits.max_bytes_for(usage.database_bytes()),
                free_bytes: usage.space().free,
                min_free_bytes: limits.min_free_bytes_of(usage.space()),
                oldest_version,
                oldest_ms,
            })
        })
    }
}

impl Status {
    pub(crate) fn read(store: &Arc<Store>) -> Result<Status, StoreError> {
        let head = store.epochs().refresh()?;
        let (segments, log_bytes) = store.log().size()?;
        let older_key_bytes = KeyRotation::new(store).bytes_with_older_keys()?;
        let history = HistoryStatus::read(store)?;
        let warnings = [
            copied_store::warning(store.log())?,
            history.warning(store.log()),
        ];
        let warning = warnings
            .into_iter()
            .flatten()
            .reduce(|all, one| all + "; " + &one);
        let epoch = store.epochs().current();
        let index = epoch.index.read();
        let mut pack_count = 0;
        let mut pack_bytes = 0;
        let mut plain_bytes = 0;
        if let Some(packs) = &epoch.packs {
            for number in packs.numbers() {
                let pack = packs.pack(number)?;
                pack_count += 1;
                pack_bytes += pack.length();
                plain_bytes += pack.plain_bytes();
            }
        }
        let has_checkpoint = index.checkpoint_ms().is_some();
        Ok(Status {
            head,
            durable: store.log().head().durable(),
            log_bytes,
            segments: segments as u64,
            checkpoint: if has_checkpoint {
                index.start()
            } else {
                Version(0)
            },
            pack_bytes,
            packs: pack_count,
            plain_bytes,
            retention: index.retention(),
            history,
            compression: effective_compression(store.log(), &index),
            older_key_bytes,
            index_bytes: index.memory() as u64,
            page_images: index.page_images() as u64,
            checkpoint_error: store.checkpoint_scheduler().last_error(),
            thread_error: maniac_disk::threads::first_panic(),
            warning,
        })
    }
}
