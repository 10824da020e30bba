//! The threads, connections and open stores that the tenants of one set share.

use std::path::Path;
use std::sync::Arc;

use maniac_follow::{default_store, is_plain_file};
use maniac_mirror::WorkerPool;
use maniac_model::error::{Error, Result};
use maniac_model::source::Source;
use maniac_sink::Target;
use maniac_source::tenants::SourceCache;

use super::access;
use crate::instance::Instance;

pub struct SharedResources {
    pub workers: WorkerPool,
    /// `None` if the tenants are branches of one store.
    pub sources: Option<Arc<SourceCache>>,
    /// The database that has all tenants.
    pub target: Target,
}

impl SharedResources {
    /// Opens a tenant's source, which is a store or a plain file.
    pub fn open(
        &self,
        instance: &Instance,
        given: &str,
        branch: &str,
        keyfile: Option<&str>,
    ) -> Result<Arc<dyn Source>> {
        match &self.sources {
            None => maniac_source::open(given, branch, keyfile, None),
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

    /// Fails if a configuration file has chosen another database, or tiers.
    pub fn check_target(&self, target: &Target) -> Result<()> {
        if target.has_lake && !target.lake {
            return Err(Error::input(
                "a tenant cannot have tiers: remove them from its configuration",
            ));
        } else if target.catalog != self.target.catalog {
            return Err(Error::input(format!(
                "the configuration names the database {}, and the tenants are in {}: give lake := or database := to \
                 maniac_attach_all instead",
                target.catalog, self.target.catalog
            )));
        }
        Ok(())
    }
}
