//! Applies DuckDB's `enable_external_access` and `allowed_directories` to the extension's own I/O.

use std::path::{Path, PathBuf};

use maniac_model::error::{Error, Result};
use maniac_model::sql::{literal, sql};

use crate::instance::Instance;

/// Fails unless DuckDB may read the store and its key file.
pub(crate) fn check_store(
    instance: &Instance,
    location: &str,
    keyfile: Option<&str>,
) -> Result<()> {
    check(instance, location)?;
    // An empty key file means that the store has no key.
    if let Some(path) = keyfile
        && !path.is_empty()
    {
        check(instance, path)?;
    }
    Ok(())
}

/// Returns the value of `enable_external_access`.
pub(crate) fn is_unrestricted(instance: &Instance) -> Result<bool> {
    let setting = instance
        .sessions
        .lease()?
        .value("SELECT current_setting('enable_external_access')::VARCHAR")?;
    Ok(setting.as_deref() == Some("true"))
}

/// Fails unless `subject` may open a socket.
pub(crate) fn check_listening(instance: &Instance, subject: &str) -> Result<()> {
    if is_unrestricted(instance)? {
        return Ok(());
    }
    Err(Error::input(format!(
        "{subject} cannot listen, because enable_external_access is false"
    )))
}

/// Fails unless DuckDB itself may read the path.
pub(crate) fn check(instance: &Instance, path: &str) -> Result<()> {
    if is_unrestricted(instance)? {
        return Ok(());
    }
    let session = instance.sessions.lease()?;

    // Let DuckDB decide, by asking it to list a file at the path.
    if let Some(file) = file_to_probe(path)
        && let Some(file) = file.to_str()
    {
        let glob = sql!("FROM system.main.glob({})", literal(file));
        if session.run(&glob).is_ok() {
            return Ok(());
        }
    }
    Err(Error::input(format!(
        "{path} cannot be read: enable_external_access is false, so it must exist in one of the allowed_directories"
    )))
}

/// Returns the file that stands for a local file or store, or `None` if there is no such path.
fn file_to_probe(path: &str) -> Option<PathBuf> {
    // Buckets and clusters need the network and a cache directory, so they are never allowed.
    if path.contains(':') {
        return None;
    }
    let path = Path::new(path).canonicalize().ok()?;
    // A store is a directory, and its file `HEAD` stands for it.
    if path.is_dir() {
        Some(path.join("HEAD"))
    } else {
        Some(path)
    }
}
