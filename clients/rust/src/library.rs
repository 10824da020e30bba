//! Finds and loads the extensions.

use std::env;
use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, OnceLock, PoisonError};

use rusqlite::Connection;

use crate::error::{Error, Result};

/// Returns the path of an extension's file.
fn find(name: &str) -> Result<PathBuf> {
    let directories = library_directories();
    for directory in &directories {
        // This fails if the file is not in this directory.
        if let Ok(path) = directory.join(name).canonicalize() {
            return Ok(path);
        }
    }

    let searched = if directories.is_empty() {
        "a known directory, because the program's own path is unknown".to_owned()
    } else {
        let names: Vec<_> = directories
            .iter()
            .map(|directory| directory.display().to_string())
            .collect();
        names.join(", ")
    };
    let advice = if cfg!(target_env = "musl") && name.ends_with(".duckdb_extension") {
        "mirrors load it into DuckDB, and only the packages for glibc have it. Install one of those, or set"
    } else {
        "set"
    };
    Err(Error::Open(format!(
        "maniac: unavailable: {name} is not in {searched}: {advice} MANIAC_LIB_DIR to its directory"
    )))
}

/// Returns the directories that may have the extensions, in the order of the search.
fn library_directories() -> Vec<PathBuf> {
    if let Some(directory) = env::var_os("MANIAC_LIB_DIR") {
        return vec![PathBuf::from(directory)];
    }
    let Ok(program) = env::current_exe() else {
        return Vec::new();
    };
    [".", "../lib", ".."]
        .map(|relative| program.with_file_name(relative))
        .to_vec()
}

/// Returns the path of the DuckDB extension.
///
/// # Errors
/// Fails if `maniac.duckdb_extension` cannot be found.
pub fn duckdb_extension() -> Result<PathBuf> {
    find("maniac.duckdb_extension")
}

/// Loads the SQLite extension into this process, unless it is loaded. Every later `rusqlite`
/// connection has the VFS `maniac` and the `maniac_*` functions.
///
/// # Errors
/// Fails if `maniac.so`, or `maniac.dylib` on macOS, cannot be found or loaded.
pub fn load() -> Result<()> {
    loader()?;
    Ok(())
}

/// Returns the connection that has loaded the extension.
fn loader() -> Result<&'static Mutex<Connection>> {
    static LOADER: OnceLock<Mutex<Connection>> = OnceLock::new();
    if let Some(loader) = LOADER.get() {
        return Ok(loader);
    }
    let connection = connect_with_extension()?;
    Ok(LOADER.get_or_init(|| Mutex::new(connection)))
}

#[cfg(not(feature = "static"))]
#[allow(unsafe_code)]
fn connect_with_extension() -> Result<Connection> {
    let connection = Connection::open_in_memory()?;
    let path = find(&format!("maniac{}", env::consts::DLL_SUFFIX))?;
    // SAFETY: the library is Maniac's, and the connection runs no SQL while it may load one.
    unsafe {
        let _guard = rusqlite::LoadExtensionGuard::new(&connection)?;
        // Without a name, SQLite derives the entry point from the file's name.
        connection.load_extension(path, None::<&str>)?;
    }
    Ok(connection)
}

#[cfg(feature = "static")]
#[allow(unsafe_code)]
fn connect_with_extension() -> Result<Connection> {
    use std::ffi::{c_char, c_int};

    use rusqlite::ffi::{sqlite3, sqlite3_api_routines};

    unsafe extern "C" {
        fn sqlite3_maniac_auto_init(
            _: *mut sqlite3,
            _: *mut *mut c_char,
            _: *const sqlite3_api_routines,
        ) -> c_int;
    }
    // The extension is linked into the program, and SQLite starts it for each new connection.
    // SAFETY: the function is an entry point that opens no connection itself.
    unsafe { rusqlite::auto_extension::register_auto_extension(sqlite3_maniac_auto_init)? };
    Ok(Connection::open_in_memory()?)
}

/// Returns the store beside a followed file, even if the file is lost, or `None` if it has none.
///
/// # Errors
/// As for [`load`].
pub fn store_of(file: &Path) -> Result<Option<PathBuf>> {
    query_path("SELECT CAST(_maniac_store_of(?) AS BLOB)", file)
}

/// Returns the directory in which a plain file's store is by default, whether or not it exists.
///
/// # Errors
/// As for [`load`].
pub fn default_store(file: &Path) -> Result<PathBuf> {
    query_path("SELECT CAST(_maniac_store_of(?, 'new') AS BLOB)", file)
        .map(Option::unwrap_or_default)
}

/// Runs a query that maps a path to a path or NULL. Both are blobs, since they need not be UTF-8.
fn query_path(sql: &str, file: &Path) -> Result<Option<PathBuf>> {
    let connection = loader()?.lock().unwrap_or_else(PoisonError::into_inner);
    let bytes: Option<Vec<u8>> =
        connection.query_row(sql, [file.as_os_str().as_encoded_bytes()], |row| row.get(0))?;
    Ok(bytes.map(|bytes| OsString::from_vec(bytes).into()))
}
