//! Maps a plain SQLite file to its store, and starts following it.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use maniac_follow::{FileCapture, FollowError, default_store, is_plain_file};
use maniac_store::{KeyChoice, Store};

use maniac_model::error::{Error, Result};

/// A call fails if a capture in another process makes no progress for this long.
pub(super) const CAPTURE_TIMEOUT: Duration = Duration::from_secs(60);

/// Returns the default store of a plain file if it has one, and otherwise `location`.
pub fn store_of(location: String) -> String {
    if is_plain_file(Path::new(&location)) {
        let store = default_store(Path::new(&location));
        if Store::is_at(&store) {
            return store.to_string_lossy().into_owned();
        }
    }
    location
}

/// Follows `file` into the store at `directory`, which is created if necessary. Returns when the
/// store has the file's current content. There is no capture if this user may only read the store.
///
/// # Errors
/// Fails if the file or the store is unsuitable or cannot be read.
pub fn follow(
    file: &str,
    directory: &str,
    keyfile: Option<&str>,
) -> Result<Option<Arc<FileCapture>>> {
    // An empty key file means that the store has no key.
    let key = KeyChoice::of_parameter(keyfile);
    let store = maniac_follow::open_store(Path::new(file), Path::new(directory), &key)
        .map_err(of_capture)?;
    let capture = start_following(&store, file)?;
    if let Some(capture) = &capture {
        // The callback is told the progress, and never cancels the wait.
        capture
            .catch_up(CAPTURE_TIMEOUT, &mut |_, _| true)
            .map_err(of_capture)?;
    }
    Ok(capture)
}

/// Starts a capture unless the store is read-only, and returns at once.
pub(super) fn start_following(store: &Arc<Store>, file: &str) -> Result<Option<Arc<FileCapture>>> {
    let capture = FileCapture::start_if_writable(store, Path::new(file)).map_err(of_capture)?;
    Ok(capture.map(Arc::new))
}

pub(super) fn of_capture(error: FollowError) -> Error {
    Error::with_kind(error.kind(), error)
}
