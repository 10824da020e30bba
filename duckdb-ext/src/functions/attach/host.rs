//! Tells the resolution of a call about this instance's mirrors, and about local stores.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use maniac_mirror::Mirror;
use maniac_mirror::call::Host;
use maniac_mirror::stored::Listing;
use maniac_model::error::Result;
use maniac_store::Store;

use crate::instance::Instance;

impl Host for Instance {
    fn mirror(&self, name: &str) -> Option<Arc<Mirror>> {
        Instance::mirror(self, name).ok()
    }

    fn running(&self) -> Vec<Arc<Mirror>> {
        self.mirrors()
    }

    fn list_stored(&self) -> Result<Listing> {
        self.list_detached()
    }

    fn is_store(&self, path: &Path) -> bool {
        Store::is_at(path)
    }

    fn follows_file(&self, store: &Path) -> bool {
        Store::follows_file(store)
    }

    fn is_plain_file(&self, path: &Path) -> bool {
        maniac_follow::is_plain_file(path)
    }

    fn default_store(&self, file: &Path) -> PathBuf {
        maniac_follow::default_store(file)
    }
}
