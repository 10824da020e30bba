//! Applies DuckDB's `enable_external_access` and `allowed_directories` to the extension's own I/O.

use std::path::Path;

use crate::instance::Instance;

use maniac_model::error::{Error, Result};
use maniac_model::sql::{literal, sql};

/// Fails unless DuckDB may read the store and its key file.
pub(crate) fn check_store(
    instance: &Instance,
    location: &str,
    keyfile: Option<&str>,
) -> Result<()> {
    check(instance, location)?;
    keyfile
        .filter(|path| !path.is_empty())
        .map_or(Ok(()), |path| check(instance, path))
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
    let refused = || {
        Error::input(format!(
            "{subject} cannot listen, because enable_external_access is false"
        ))
    };
    is_unrestricted(instance)?.then_some(()).ok_or_else(refused)
}

/// Fails unless DuckDB itself may read the path.
pub(crate) fn check(instance: &Instance, path: &str) -> Result<()> {
    if is_unrestricted(instance)? {
        return Ok(());
    }
    let session = instance.sessions.lease()?;
    // Buckets and clusters need the network and a cache directory.
    let resolved = Path::new(path)
        .canonicalize()
        .ok()
        .filter(|_| !path.contains(':'));
    let probe = resolved.map(|path| {
        if path.is_dir() {
            path.join("HEAD")
        } else {
            path
        }
    });
    let glob = |path: &str| {
        session
            .run(&sql!("FROM system.main.glob({})", literal(path)))
            .is_ok()
    };
    if probe.as_deref().and_then(Path::to_str).is_some_and(glob) {
        Ok(())
    } else {
        Err(Error::input(format!(
            "{path} cannot be read: enable_external_access is false, so it must exist in one of the allowed_directories"
        )))
    }
}
