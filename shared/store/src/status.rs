//! What a store can say about its own size and health.

use maniac_base::Version;
use maniac_chunk::Compression;

use crate::error::StoreError;
use crate::retention::Retention;
use crate::store::Store;

#[derive(Clone, Debug)]
pub struct Status {
    /// Newest visible version.
    pub head: Version,
    /// Newest version that is known to be on disk.
    pub durable: Version,
    /// Bytes of the log's files.
    pub log_bytes: u64,
    pub segments: u64,
    /// The newest checkpoint; 0 without one. Bytes and number of the packs that it refers to.
    pub checkpoint: Version,
    pub pack_bytes: u64,
    pub packs: u64,
    /// Bytes of the pages in them without compression.
    pub plain_bytes: u64,
    pub retention: Retention,
    pub compression: Compression,
    /// Bytes of files that are sealed with an older data key than the newest; nothing if the store is not encrypted.
    pub older_key_bytes: Option<u64>,
    /// Memory of this process's index, in bytes.
    pub index_bytes: u64,
    /// Page images that the log holds.
    pub page_images: u64,
    /// Why this process's last automatic checkpoint has failed, if it has.
    pub checkpoint_error: Option<String>,
}

impl Store {
    pub fn status(&self) -> Result<Status, StoreError> {
        let head = self.refresh()?;
        let (segments, log_bytes) = self.log.size()?;
        let older_key_bytes = self.bytes_with_older_keys()?;
        let epoch = self.now();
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
            durable: self.log.head().durable(),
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
            checkpoint_error: self.tending.failure.lock().as_ref().map(|(_, error)| error.clone()),
        })
    }
}
