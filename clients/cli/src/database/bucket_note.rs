//! Tells other processes that a store is meant to have a bucket, which it has not reached yet.
//!
//! A store saves its bucket only once that has accepted it, and would look healthy until then.

use std::fs::{self, File};
use std::io::Write;
use std::path::Path;

const NAME: &str = "CONNECTING";

/// Replaces the note. A failure is ignored, because it must not prevent the backup, and the service
/// logs the reason itself.
pub(crate) fn write(store: &Path, reason: &str) {
    remove(store);
    // Create a new file, because opening an existing one would follow a link that the store's owner
    // has made.
    if let Ok(mut file) = File::create_new(store.join(NAME)) {
        let _ = file.write_all(reason.as_bytes());
    }
}

pub(crate) fn remove(store: &Path) {
    let _ = fs::remove_file(store.join(NAME));
}

/// Returns the problem that the note describes. It counts only while the store has no bucket.
pub(crate) fn read(store: &Path) -> Option<String> {
    let path = store.join(NAME);
    if !path.exists() {
        return None;
    }
    let reason = fs::read_to_string(path).unwrap_or_default();
    Some(format!("nothing has been uploaded yet: {reason}"))
}
