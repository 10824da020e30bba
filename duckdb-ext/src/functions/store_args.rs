//! Resolves the arguments of functions that read a store directly.

use std::path::Path;
use std::sync::Arc;

use maniac_duckdb_host::Args;
use maniac_follow::FileCapture;
use maniac_model::error::{Error, Result};
use maniac_store::Store;

use super::access;
use crate::instance::Instance;

/// The store, branch and key file that a call refers to.
pub(crate) struct StoreArgs {
    pub location: String,
    pub branch: String,
    pub keyfile: Option<String>,
}

impl StoreArgs {
    /// Resolves the first argument, which is a store, a followed file or the name of a mirror.
    /// A mirror also supplies the defaults for `branch` and `keyfile`.
    pub(crate) fn resolve(instance: &Instance, args: &Args) -> Result<StoreArgs> {
        let mut location = args.text_at(0, "the store to read")?;
        let mut branch = args.text("branch");
        let mut keyfile = args.text("keyfile");
        // A store in the working directory takes precedence over a mirror with the same name.
        if let Ok(mirror) = instance.mirror(&location)
            && !Store::is_at(Path::new(&location))
        {
            location = mirror.location.clone();
            branch = branch.or_else(|| Some(mirror.source.identity().branch));
            keyfile = keyfile.or_else(|| mirror.attachment.options.mirror.keyfile.clone());
        }
        // A plain file stands for its store.
        let location = maniac_source::store_of(location);
        // This also applies to a mirror's store, which may have columns that the mirror excludes.
        access::check_store(instance, &location, keyfile.as_deref())?;
        Ok(StoreArgs {
            branch: maniac_model::source::branch_of(&location, branch)?,
            location,
            keyfile,
        })
    }

    /// Records the newest commits of the plain file, if the call names that and not its store or a
    /// mirror. Returns the capture, which runs until it is dropped.
    pub(crate) fn follow_named_file(
        &self,
        instance: &Instance,
        args: &Args,
    ) -> Result<Option<Arc<FileCapture>>> {
        let file = args.text_at(0, "the store to read")?;
        if file == self.location || maniac_source::store_of(file.clone()) != self.location {
            return Ok(None);
        }
        access::check(instance, &file)?;
        maniac_source::follow(&file, &self.location, self.keyfile.as_deref()).map_err(|error| {
            let message = format!("{error}. To use the store as it is, name {}", self.location);
            Error::with_kind(error.kind(), message)
        })
    }
}
