//! Locates the frames of a compressed object.

use std::ops::Range;
use std::sync::Arc;

use object_store::path::Path;
use object_store::{ObjectStore, ObjectStoreExt, Result};
use tokio::sync::Mutex;

use crate::format::Encoding;
use crate::format::seekable::{FRAME_BYTES, decode_table, table_bytes};

/// The list of the frames' compressed sizes, at the end of a compressed object. Each Zstandard
/// frame has `FRAME_BYTES` of content. The table is downloaded when it is first needed.
pub(crate) struct SeekTable {
    /// The length of the object's content.
    pub length: u64,
    /// The offset of each frame, followed by that of the table.
    offsets: Mutex<Option<Vec<u64>>>,
}

impl SeekTable {
    /// Returns `None` for a plain object.
    pub(crate) fn of(encoding: Encoding, length: u64) -> Option<Arc<SeekTable>> {
        match encoding {
            Encoding::Plain => None,
            Encoding::Zstd => Some(Arc::new(SeekTable {
                length,
                offsets: Mutex::default(),
            })),
        }
    }

    /// Returns the range of the object that holds a range of its content, or `None` if the table is
    /// corrupt.
    pub(crate) async fn locate(
        &self,
        storage: &dyn ObjectStore,
        path: &Path,
        content: Range<u64>,
    ) -> Result<Option<Range<u64>>> {
        let mut offsets = self.offsets.lock().await;
        if offsets.is_none() {
            // Azure has no ranges that count from the end, so ask for the object's size first.
            let end = storage.head(path).await?.size;
            let Some(start) = end.checked_sub(table_bytes(self.length)) else {
                return Ok(None);
            };
            let table = storage.get_range(path, start..end).await?;
            *offsets = decode_table(&table, start, self.length);
        }
        let first = content.start / FRAME_BYTES;
        let end = content.end.div_ceil(FRAME_BYTES);
        Ok(offsets
            .as_ref()
            .map(|offsets| offsets[first as usize]..offsets[end as usize]))
    }

    /// Discards the table. A repair by another build may have compressed the content differently.
    pub(crate) async fn invalidate(&self) {
        *self.offsets.lock().await = None;
    }
}
