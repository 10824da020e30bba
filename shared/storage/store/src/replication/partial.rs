//! Chooses the disk for a store that may be only partly downloaded from a bucket.

use std::path::Path;
use std::sync::Arc;

use maniac_disk::Disk;
use maniac_disk::os::Os;

use crate::error::StoreError;

/// The file that names the bucket of a store until all of the store has been downloaded.
pub const ORIGIN: &str = "ORIGIN";

/// Returns a disk that fetches the missing parts of the store at a path when they are read.
pub type PartialDiskOpener = fn(&Path) -> Result<Arc<dyn Disk>, StoreError>;

/// Returns the disk from which the store at `path` must be read.
pub(crate) fn disk_at(
    path: &Path,
    partial_disk: Option<PartialDiskOpener>,
) -> Result<Arc<dyn Disk>, StoreError> {
    if Os.stat(&path.join(ORIGIN)).is_err() {
        return Ok(Arc::new(Os));
    }
    match partial_disk {
        Some(open) => open(path),
        None => Err(StoreError::PartlyDownloaded {
            path: path.to_owned(),
        }),
    }
}
