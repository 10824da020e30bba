//! Finds and loads the extensions.

use std::env;
use std::path::PathBuf;
use std::sync::OnceLock;

use rusqlite::{Connection, LoadExtensionGuard};

use crate::error::{Error, Result};

/// Returns the path of an extension's file.
pub(crate) fn find(name: &str) -> Result<PathBuf> {
    let directories = match env::var_os("MANIAC_LIB_DIR") {
        Some(directory) => vec![PathBuf::from(directory)],
        None => env::current_exe()
            .iter()
            .flat_map(|program| [".", "../lib", ".."].map(|up| program.with_file_name(up)))
            .collect(),
    };
    directories.iter().find_map(|directory| directory.join(name).canonicalize().ok()).ok_or_else(|| {
        let searched: Vec<_> = directories.iter().map(|directory| directory.display().to_string()).collect();
        let searched = searched.join(", ");
        Error::Open(format!("maniac: unavailable: {name} is not in {searched}: set MANIAC_LIB_DIR to its directory"))
    })
}

/// Loads the SQLite extension into this process, unless it is loaded. Every later `rusqlite`
/// connection has the VFS `maniac` and the `maniac_*` functions.
///
/// # Errors
/// Fails if `maniac.so` cannot be found or loaded.
#[allow(unsafe_code)]
pub fn load() -> Result<()> {
    static LOADED: OnceLock<()> = OnceLock::new();
    if LOADED.get().is_none() {
        let (connection, path) = (Connection::open_in_memory()?, find("maniac.so")?);
        // SAFETY: the library is Maniac's, and the connection runs no other SQL.
        unsafe {
            let _guard = LoadExtensionGuard::new(&connection)?;
            connection.load_extension(path, None::<&str>)?;
        }
        LOADED.get_or_init(|| ());
    }
    Ok(())
}
