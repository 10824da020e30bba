//! Defines what the resolution of a call asks of the process that it runs in.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use maniac_model::error::Result;

use crate::mirror::Mirror;
use crate::stored::Listing;

/// The mirrors of a DuckDB instance, and the stores on its machine.
pub trait Host {
    /// Returns the running mirror with this name.
    fn mirror(&self, name: &str) -> Option<Arc<Mirror>>;
    /// Returns all running mirrors.
    fn running(&self) -> Vec<Arc<Mirror>>;
    /// Lists the mirrors that are stored and do not run.
    ///
    /// # Errors
    /// Fails if the attached databases cannot be listed.
    fn list_stored(&self) -> Result<Listing>;

    /// Returns true for the directory of a store.
    fn is_store(&self, path: &Path) -> bool;
    /// Returns true for a store that follows a plain file.
    fn follows_file(&self, store: &Path) -> bool;
    /// Returns true for a plain SQLite file.
    fn is_plain_file(&self, path: &Path) -> bool;
    /// Returns the store that follows a plain file unless the user names another.
    fn default_store(&self, file: &Path) -> PathBuf;
}
