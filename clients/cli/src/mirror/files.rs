//! Names mirrors, and chooses the directory of their databases.

use std::fs::{self, DirBuilder};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::{Path, PathBuf};

use maniac_disk::os::{cache_directory, process_access};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};

use crate::context::{is_url, link_target, source_name};

const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'_').remove(b'-');

/// Returns the absolute path, with the links resolved in the part that exists, or the URL.
pub(crate) fn resolved(path: &Path) -> PathBuf {
    if is_url(&path.to_string_lossy()) {
        return path.to_owned();
    }
    let path = link_target(std::path::absolute(path).unwrap_or_else(|_| path.to_owned()));
    let resolve = |base: &Path| {
        let existing = base.canonicalize().ok()?;
        let rest = path.strip_prefix(base).ok()?;
        Some(existing.iter().chain(rest).collect())
    };
    // The nearest ancestor that exists is resolved, and the rest is appended as it is.
    path.ancestors().find_map(resolve).unwrap_or(path)
}

/// Returns `app` for `app.db` and for its store, and `app__dev` for their branch `dev`.
pub(crate) fn default_name(path: &Path, branch: &str) -> String {
    let name = source_name(path)
        .ok()
        .and_then(|source| source.file_name())
        .unwrap_or_default();
    let stem = Path::new(name.trim_end_matches(".maniac"))
        .file_stem()
        .unwrap_or("mirror".as_ref())
        .to_string_lossy();
    if branch == "main" {
        stem.into()
    } else {
        format!("{stem}__{branch}")
    }
}

/// Returns the name of a database file. The prefix distinguishes its catalog from the schema.
pub(crate) fn database_name(prefix: &str, name: &str) -> String {
    format!("{prefix}-{}.duckdb", utf8_percent_encode(name, ESCAPED))
}

pub(crate) fn is_encrypted(store: &Path) -> bool {
    store.join("KEY").exists()
}

/// Returns the directory beside the store in which this user keeps mirrors. Users do not share it,
/// because opening a DuckDB file means trusting its author.
pub(crate) fn directory_of(store: &Path) -> io::Result<PathBuf> {
    let mut path = store.canonicalize()?.into_os_string();
    let user = process_access().user;
    // The store's owner gets the plain name, and every other user one with their id.
    path.push(if fs::metadata(store)?.uid() == user {
        "-mirrors".into()
    } else {
        format!("-mirrors-{user}")
    });
    Ok(path.into())
}

/// Returns the directories in which a service may keep its notes on the mirrors of a store: the one
/// beside it, and for a URL or a read-only place one among the user's caches.
pub(crate) fn service_directories(store: &Path) -> impl Iterator<Item = PathBuf> {
    let resolved = resolved(store);
    // Neither the branch nor the settings of a URL name another store.
    let name = source_name(&resolved).map(|source| source.location);
    let hash = maniac_base::checksum(name.unwrap_or_default().as_bytes());
    let cached = cache_directory().map(|caches| caches.join(format!("served-{hash:016x}")));
    directory_of(store).ok().into_iter().chain(cached)
}

/// Creates the first of the [`service_directories`] that this user can have.
pub(crate) fn create_service_directory(store: &Path) -> io::Result<PathBuf> {
    let mut error = io::Error::other("there is no directory for caches: set MANIAC_CACHE_DIR");
    for directory in service_directories(store) {
        match create_private_with_parents(&directory) {
            Ok(()) => return Ok(directory),
            Err(failure) => error = failure,
        }
    }
    Err(error)
}

fn create_private_with_parents(directory: &Path) -> io::Result<()> {
    let parent = directory.parent().unwrap_or(directory);
    DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(parent)?;
    create_private(directory)
}

/// Creates a directory that only this user can enter, or checks that the user owns it.
pub(crate) fn create_private(directory: &Path) -> io::Result<()> {
    if let Err(error) = DirBuilder::new().mode(0o700).create(directory)
        && error.kind() != ErrorKind::AlreadyExists
    {
        return Err(error);
    }
    if fs::symlink_metadata(directory)?.uid() != process_access().user {
        return Err(io::Error::new(
            ErrorKind::PermissionDenied,
            "it belongs to another user",
        ));
    }
    Ok(())
}
