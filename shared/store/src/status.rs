//! Reports the size and health of a store.

use std::sync::Arc;

use maniac_base::Version;
use maniac_chunk::Compression;

use crate::error::StoreError;
use crate::key_rotation::KeyRotation;
use crate::retention::Retention;
use crate::store::Store;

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
}

impl Status {
    pub(crate) fn read(store: &Arc<Store>) -> Result<Status, StoreError> {
        let head = store.epochs().refresh()?;
        let (segments, log_bytes) = store.log().size()?;
        let older_key_bytes = KeyRotation::new(store).bytes_with_older_keys()?;
        let epoch = store.epochs().current();
        let index = epoch.index.read();
        let packs: Vec<u32> = epoch.packs.iter().flat_map(|packs| packs.numbers()).collect();
        let (mut pack_bytes, mut plain_bytes) = (0, 0);
        for number in &packs {
            let pack = epoch.packs.as_ref().expect("there are packs").pack(*number)?;
            pack_bytes += pack.length();
            plain_bytes += pack.plain_bytes();
        }
        Ok(Status {
            head,
            durable: store.log().head().durable(),
            log_bytes,
            segments: segments as u64,
            checkpoint: index.checkpoint_ms().map_or(Version(0), |_| index.start()),
            pack_bytes,
            packs: packs.len() as u64,
            plain_bytes,
            retention: index.retention(),
            compression: index.compression(),
            older_key_bytes,
            index_bytes: index.memory() as u64,
            page_images: index.page_images() as u64,
            checkpoint_error: store.checkpoint_scheduler().last_error(),
        })
    }
}
