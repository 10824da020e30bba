//! Proves that the cache of `maniac query` has not changed since a command closed it.
//!
//! Any client can write to a DuckDB file, so an attach normally compares the mirror with its
//! source. A command that closes a correct cache saves a fingerprint of its files. The next query
//! omits the comparison if the fingerprint still matches, and otherwise builds a new cache. Each
//! commit of DuckDB either extends the write-ahead log or changes the database's header, so the
//! proof does not depend on the clock.

use std::fs::{self, File};
use std::io::{self, ErrorKind, Read};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use maniac_base::checksum;

/// The three headers of a DuckDB file. Each checkpoint increments a counter in one of them.
const HEADER_BYTES: u64 = 3 * 4096;

/// Rises when a new mirror gets other defaults, so that the caches of earlier releases are rebuilt.
const GENERATION: u32 = 2;

/// Returns the path of the write-ahead log of a DuckDB file.
pub(crate) fn wal_of(database: &Path) -> PathBuf {
    database.with_added_extension("wal")
}

/// Returns true if the database is as it was at the last call of [`save`].
pub(crate) fn is_unchanged(database: &Path) -> bool {
    match (fs::read_to_string(path_of(database)), fingerprint(database)) {
        (Ok(saved), Ok(current)) => saved == current,
        _ => false,
    }
}

/// Saves the fingerprint of a database that DuckDB has closed.
///
/// # Errors
/// Fails if the database is unreadable, or the fingerprint cannot be written.
pub(crate) fn save(database: &Path) -> io::Result<()> {
    fs::write(path_of(database), fingerprint(database)?)
}

fn path_of(database: &Path) -> PathBuf {
    database.with_added_extension("fingerprint")
}

/// Returns a line each for the generation, the database and its write-ahead log.
fn fingerprint(database: &Path) -> io::Result<String> {
    let wal = match describe(&wal_of(database)) {
        Err(error) if error.kind() == ErrorKind::NotFound => "none".to_owned(),
        description => description?,
    };
    Ok(format!("{GENERATION}\n{}\n{wal}\n", describe(database)?))
}

/// Returns a file's inode, size and time of change, with the checksum of its first bytes.
fn describe(path: &Path) -> io::Result<String> {
    let file = File::open(path)?;
    let metadata = file.metadata()?;
    let mut header = Vec::new();
    file.take(HEADER_BYTES).read_to_end(&mut header)?;
    Ok(format!(
        "{} {} {}.{:09} {:016x}",
        metadata.ino(),
        metadata.len(),
        metadata.ctime(),
        metadata.ctime_nsec(),
        checksum(&header)
    ))
}
