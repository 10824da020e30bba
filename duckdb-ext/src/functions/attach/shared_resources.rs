//! The threads, connections and open stores that the tenants of one
//! [set](maniac_mirror::tenants::TenantSet) share.

use std::path::Path;
use std::sync::Arc;

use maniac_follow::{default_store, is_plain_file};
use maniac_mirror::WorkerPool;
use maniac_model::config::Options;
use maniac_model::error::{Error, Result};
use maniac_model::source::Source;
use maniac_sink::Target;
use maniac_source::tenants::SourceCache;

use crate::functions::access;
use crate::instance::Instance;

pub(crate) struct SharedResources {
    pub workers: WorkerPool,
    /// `None` if the tenants are branches of one store.
    pub sources: Option<Arc<SourceCache>>,
    /// The database that has all tenants.
    pub target: Target,
}

impl SharedResources {
    /// Opens a tenant's source, which is a store or a plain file.
    pub(crate) fn open(
        &self,
        instance: &Instance,
        given: &str,
        branch: &str,
        keyfile: Option<&str>,
    ) -> Result<Arc<dyn Source>> {
        match &self.sources {
            // The branches of one store share its open files, so they need no cache.
            None => maniac_source::open(given, branch, keyfile, None),
            // The cache opens the file's store, and follows the file while that is open.
            Some(sources) if is_plain_file(Path::new(given)) => {
                let store = default_store(Path::new(given))
                    .to_string_lossy()
                    .into_owned();
                access::check(instance, &store)?;
                sources.open(&store, branch, keyfile, Some(given))
            }
            Some(sources) => sources.open(given, branch, keyfile, None),
        }
    }

    /// Fails if a configuration file has chosen another database.
    pub(crate) fn check_configured_target(&self, configured: &Options) -> Result<()> {
        let catalog = &self.target.catalog;
        let mut named = [&configured.mirror.lake, &configured.mirror.database]
            .into_iter()
            .flatten();
        match named.find(|name| **name != *catalog) {
            None => Ok(()),
            Some(other) => Err(Error::input(format!(
                "the configuration names the database {other}, and the tenants are in {catalog}: give lake := or \
                 database := to maniac_attach_all instead"
            ))),
        }
    }
}
