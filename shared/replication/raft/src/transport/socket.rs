//! The Unix socket on which a node accepts requests from other local processes.

use std::io;
use std::path::{Path, PathBuf};

use futures_util::Stream;
use futures_util::stream::unfold;
use maniac_disk::Disk;
use maniac_disk::os::copy_permissions;
use tokio::net::{UnixListener, UnixStream};

const NAME: &str = "SOCKET";

/// Listens in the store's directory. Falls back to a temporary directory if the path is too long or
/// the file system does not support sockets.
pub(crate) fn listen(disk: &dyn Disk, store: &Path) -> io::Result<(UnixListener, PathBuf)> {
    let path = store.join(NAME);
    // The path is stored in JSON, so it must be valid UTF-8.
    if path.to_str().is_some()
        && let Ok(listener) = bind(disk, &path, store)
    {
        return Ok((listener, path));
    }
    let directory = std::path::absolute(std::env::temp_dir())?
        .join(format!("maniac-{:08x}", disk.random()? as u32));
    disk.create_directory(&directory)?;
    tracing::debug!(
        ?directory,
        "cannot create the socket in the store; using a temporary directory"
    );
    let path = directory.join(NAME);
    Ok((bind(disk, &path, store)?, path))
}

/// Replaces any stale socket and gives the new one the store's permissions. The caller holds the
/// node lock.
fn bind(disk: &dyn Disk, path: &Path, store: &Path) -> io::Result<UnixListener> {
    if let Err(error) = disk.remove(path)
        && error.kind() != io::ErrorKind::NotFound
    {
        return Err(error);
    }
    let listener = UnixListener::bind(path)?;
    copy_permissions(store, path)?;
    Ok(listener)
}

/// Returns the stream of accepted connections.
pub(crate) fn incoming(listener: UnixListener) -> impl Stream<Item = io::Result<UnixStream>> {
    unfold(listener, async |listener| {
        Some((listener.accept().await.map(|(stream, _)| stream), listener))
    })
}
