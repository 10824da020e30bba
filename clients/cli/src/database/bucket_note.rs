//! Tells other processes that a store is meant to have a bucket, which it has not reached yet.
//!
//! A store saves its bucket only once that has accepted it, and would look healthy until then.

use std::fs::{self, File};
use std::io::Write;
use std::path::Path;

const NAME: &str = "CONNECTING";

/// Replaces the note. A failure must not prevent the backup, and the service logs the reason itself.
pub(crate) fn write(store: &Path, reason: &str) {
    remove(store);
    // Unlike opening an existing file, this follows no link that the store's owner has made.
    let _ =
        File::create_new(store.join(NAME)).and_then(|mut file| file.write_all(reason.as_bytes()));
}

pub(crate) fn remove(store: &Path) {
    let _ = fs::remove_file(store.join(NAME));
}

/// Returns the problem that the note describes. It counts only while the store has no bucket.
pub(crate) fn read(store: &Path) -> Option<String> {
    let path = store.join(NAME);
    path.exists().then(|| {
        format!(
            "nothing has been uploaded yet: {}",
            fs::read_to_string(path).unwrap_or_default()
        )
    })
}
