//! Manifest files. They are named by version and stored in `catalog/`, with copies in `chunks/`.

use std::ffi::OsString;
use std::path::{Path, PathBuf};

use maniac_base::Version;
use maniac_disk::{Disk, read_whole, replace_whole};
use maniac_log::Log;

use crate::error::StoreError;
use crate::files::remove_file;

pub(crate) fn directory(store: &Path) -> PathBuf {
    store.join("catalog")
}

/// Returns the directory of the manifest copies, which protect against the loss of the catalog.
fn copies(store: &Path) -> PathBuf {
    store.join("chunks")
}

fn path_in(dir: &Path, version: Version) -> PathBuf {
    dir.join(format!("{:016x}.manifest", version.0))
}

pub(crate) fn path_of(store: &Path, version: Version) -> PathBuf {
    path_in(&directory(store), version)
}

pub(crate) fn path_of_copy(store: &Path, version: Version) -> PathBuf {
    path_in(&copies(store), version)
}

/// Returns the path of a manifest relative to the store's directory.
pub(crate) fn file_of(version: Version) -> PathBuf {
    path_in(Path::new("catalog"), version)
}

/// Lists the checkpoint versions in ascending order, from the copies if the catalog is empty.
pub(crate) fn list(disk: &dyn Disk, store: &Path) -> Result<Vec<Version>, StoreError> {
    let originals = list_originals(disk, store)?;
    if originals.is_empty() {
        list_copies(disk, store)
    } else {
        Ok(originals)
    }
}

/// Returns [`list`] for an open store.
pub(crate) fn versions(log: &Log) -> Result<Vec<Version>, StoreError> {
    list(&**log.disk(), log.path())
}

/// Lists the versions in the catalog, in ascending order.
pub(crate) fn list_originals(disk: &dyn Disk, store: &Path) -> Result<Vec<Version>, StoreError> {
    list_in(disk, &directory(store))
}

/// Lists the versions of the manifest copies, in ascending order.
pub(crate) fn list_copies(disk: &dyn Disk, store: &Path) -> Result<Vec<Version>, StoreError> {
    list_in(disk, &copies(store))
}

/// Lists a directory, and treats a missing one as empty.
pub(crate) fn names_in(disk: &dyn Disk, dir: &Path) -> Result<Vec<OsString>, StoreError> {
    match disk.list(dir) {
        Err(error)
            if matches!(
                error.kind(),
                std::io::ErrorKind::NotFound | std::io::ErrorKind::NotADirectory
            ) =>
        {
            Ok(Vec::new())
        }
        names => names.map_err(StoreError::io(dir, "list")),
    }
}

/// Returns the versions of the files in `dir` that are named `<16 hex digits>.manifest`, sorted.
fn list_in(disk: &dyn Disk, dir: &Path) -> Result<Vec<Version>, StoreError> {
    let version = |name: &OsString| {
        let stem = name
            .to_str()?
            .strip_suffix(".manifest")
            .filter(|stem| stem.len() == 16)?;
        u64::from_str_radix(stem, 16).ok().map(Version)
    };
    let mut versions: Vec<Version> = names_in(disk, dir)?.iter().filter_map(version).collect();
    versions.sort_unstable();
    Ok(versions)
}

/// Removes a manifest and its copy, if they exist. The copy goes first, because after a crash the
/// manifest would be restored from it, possibly without the later checkpoints that its log needs.
pub(crate) fn remove(disk: &dyn Disk, store: &Path, version: Version) -> Result<(), StoreError> {
    remove_file(disk, &path_of_copy(store, version))?;
    remove_file(disk, &path_of(store, version))
}

/// Writes the copy of a manifest.
pub(crate) fn copy(disk: &dyn Disk, store: &Path, version: Version) -> Result<(), StoreError> {
    copy_from(disk, &directory(store), &copies(store), version)
}

/// Restores a manifest from its copy. The caller must sync the catalog directory.
pub(crate) fn restore(disk: &dyn Disk, store: &Path, version: Version) -> Result<(), StoreError> {
    copy_from(disk, &copies(store), &directory(store), version)
}

/// Copies a manifest between the catalogs of two directories. The caller must sync the target.
pub(crate) fn copy_between(
    disk: &dyn Disk,
    from: &Path,
    to: &Path,
    version: Version,
) -> Result<(), StoreError> {
    copy_from(disk, &directory(from), &directory(to), version)
}

fn copy_from(disk: &dyn Disk, from: &Path, to: &Path, version: Version) -> Result<(), StoreError> {
    put(disk, to, version, &bytes_of(disk, &path_in(from, version))?)
}

pub(crate) fn bytes_of(disk: &dyn Disk, path: &Path) -> Result<Vec<u8>, StoreError> {
    read_whole(disk, path, u64::MAX).map_err(StoreError::io(path, "read"))
}

/// Writes a manifest file under a temporary name, syncs it and renames it.
pub(crate) fn put(
    disk: &dyn Disk,
    dir: &Path,
    version: Version,
    bytes: &[u8],
) -> Result<(), StoreError> {
    let path = path_in(dir, version);
    let written = replace_whole(disk, &path, |file| {
        file.write_all_at(bytes, 0)?;
        file.sync_all()
    });
    written.map_err(StoreError::io(&path, "write"))
}
