//! Closes the local files of a new mirror to the users who cannot read its store.

use std::fs;
use std::io;
use std::path::Path;

use maniac_disk::Access;
use maniac_disk::os::{access_for_copy, is_exposed, restrict, restrict_unopened};
use maniac_duckdb_host::Session;
use maniac_model::error::{Error, Result};
use maniac_model::sql::{literal, sql};

use super::wal::{database_file, with_suffix};
use crate::mirror::Mirror;

/// The files that DuckDB and SQLite keep beside a database.
const SUFFIXES: [&str; 4] = ["", ".wal", "-wal", "-shm"];

/// Restricts the database file of a mirror that is new in its target, or its lake's directories
/// and catalog file. A source that is not a local store has no permissions to pass on.
pub(crate) fn restrict_new_mirror(session: &Session, mirror: &Mirror) -> Result<()> {
    let identity = mirror.source.identity();
    if identity.directory.is_none() {
        return Ok(());
    }
    let store = Path::new(&identity.location);
    let protect = |path: &Path, close: fn(&Path, Access) -> io::Result<()>| {
        let closed = access_for_copy(store, path).and_then(|access| close(path, access));
        closed.map_err(|error| Error::input(format!("{}: {error}", path.display())))
    };

    if mirror.target.as_lake().is_some() {
        let catalog = literal(&mirror.target.catalog);
        let data_path =
            session.value(&sql!("SELECT data_path FROM ducklake_settings({catalog})"))?;
        let cold_path = &mirror.attachment.options.tiers.cold_path;
        for directory in data_path.iter().chain(cold_path) {
            let directory = directory.strip_prefix("file://").unwrap_or(directory);
            if !directory.contains("://") {
                protect(Path::new(directory), restrict_directory)?;
            }
        }
    }
    let Some(database) = database_file(session, &mirror.target)? else {
        return Ok(());
    };
    for suffix in SUFFIXES {
        let path = with_suffix(&database, suffix);
        if path.exists() {
            // Closing a descriptor of the file would release the locks that DuckDB holds on it.
            protect(&path, restrict_unopened)?;
        }
    }
    Ok(())
}

/// Creates and restricts a directory of a lake, unless it has files that others may be reading.
fn restrict_directory(path: &Path, source: Access) -> io::Result<()> {
    if source.is_public() {
        return Ok(());
    }
    fs::create_dir_all(path)?;
    if is_exposed(path, source)? && fs::read_dir(path)?.next().is_some() {
        return Err(io::Error::other(
            "users who cannot read the source could read its rows in this directory, which has other files already: \
             run chmod go= on it, or use another lake. A mode that you change after the attach stays as it is",
        ));
    }
    restrict(path, source)
}
