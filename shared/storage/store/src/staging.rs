//! Recognizes the directory that an interrupted restore or clone has left.

use std::path::Path;

use maniac_disk::Disk;

use crate::error::StoreError;

/// The names in such a directory, without the suffixes of temporary files.
const NAMES: [&str; 14] = [
    "LOCK",
    "HEAD",
    "KEY",
    "CLOCK",
    "ERASED",
    "PRUNED",
    "SYNC",
    "SYNC_BUDGET",
    "ORIGIN",
    "RESTORED",
    "GENERATION",
    "log",
    "chunks",
    "catalog",
];

/// Checks that a directory in which a store is to be assembled may be reused or removed.
///
/// # Errors
/// `BadTarget` if it has an entry that Maniac does not create there.
pub fn check_staging(disk: &dyn Disk, directory: &Path) -> Result<(), StoreError> {
    let is_ours = |name: &str| {
        NAMES
            .iter()
            .any(|ours| name == *ours || (name.starts_with(ours) && name.ends_with(".new")))
    };
    // Treat an unreadable directory as empty, because the caller's next step reports it.
    let names = disk.list(directory).unwrap_or_default();
    match names
        .iter()
        .find(|name| !name.to_str().is_some_and(is_ours))
    {
        Some(name) => Err(StoreError::BadTarget {
            path: directory.to_owned(),
            reason: format!(
                "it is needed for temporary files, but holds {}: move it away",
                name.display()
            ),
        }),
        None => Ok(()),
    }
}
