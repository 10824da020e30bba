//! Finds the mirror that a call names, by its name or by its source.
//!
//! Others may write a lake, so a lake never supplies a source.

use std::path::{Path, PathBuf};

use maniac_base::{Kind, SourceName};
use maniac_duckdb_host::sessions::Lease;
use maniac_model::config::{Attachment, Options};
use maniac_model::error::{Error, Result};
use maniac_model::source::{branch_of, store_name};
use maniac_model::sql::Name;

use super::existing::{Candidate, Existing};
use super::given::Call;
use super::host::Host;
use crate::stored::{find_mirrors, has_tenant_set};

const DEFAULT_BRANCH: &str = "main";

/// The search for the mirror of one call.
pub(super) struct MirrorFinder<'a> {
    pub host: &'a dyn Host,
    pub session: &'a Lease,
    pub call: &'a Call,
    pub given: &'a Options,
}

impl MirrorFinder<'_> {
    /// Returns the source to open, and the existing mirror that the call resumes, if there is one.
    pub(super) fn source_and_mirror(&self) -> Result<(String, Option<Existing>)> {
        let first = &self.call.first;
        let schema = self.given.mirror.schema.as_ref().map(Name::from);
        let is_path = first.contains('/');
        let has_other_name = schema.as_ref().is_some_and(|schema| schema != first);
        let may_be_name = !is_path && !has_other_name;
        if may_be_name && let Some(existing) = self.by_name(first)? {
            return Ok((
                source_of_named(self.host, first, &existing)?,
                Some(existing),
            ));
        }

        if may_be_name && !is_local_source(self.host, first) && has_tenant_set(self.session, first)?
        {
            return Err(Error::input(format!(
                "{first} is a set of tenants: resume it with CALL maniac_attach_all('{first}')"
            )));
        }

        let existing = match schema {
            Some(name) => self.by_name(&name)?,
            None => self.by_source()?,
        };
        // If the call names the store of a plain file that the mirror follows, open that file
        // instead, because the store might otherwise get no more commits.
        let file = match &existing {
            Some(existing)
                if self.given.mirror.store_dir.is_none() && !self.call.allows_stale() =>
            {
                followed_file(self.host, first, existing)
            }
            _ => None,
        };
        Ok((file.unwrap_or_else(|| first.clone()), existing))
    }

    /// Returns the running mirror with this name, or else the stored one.
    fn by_name(&self, name: &str) -> Result<Option<Existing>> {
        if let Some(mirror) = self.host.mirror(name) {
            return Ok(Some(Existing::of_running(&mirror)));
        }
        let mut candidates = Vec::new();
        for stored in find_mirrors(self.session, name)? {
            candidates.push(Candidate::of_mirror(stored, self.call.is_resync())?);
        }
        Existing::choose(candidates, self.given)
    }

    /// Returns the mirror with the source's default name, or else the only mirror of that source.
    fn by_source(&self) -> Result<Option<Existing>> {
        let source = &self.call.first;
        let branch = branch_of(source, self.given.mirror.branch.clone())?;
        let default = default_name(source, &branch);
        if !default.is_empty()
            && let Some(existing) = self.by_name(&default)?
        {
            return Ok(Some(existing));
        }

        let mut attachments = Vec::from_iter(
            self.host
                .running()
                .iter()
                .map(|mirror| mirror.attachment.clone()),
        );
        let listing = self.host.list_stored()?;
        // A lake that cannot be listed may have the mirror, and guessing could start a second one.
        if let Some(failure) = listing.failures.first() {
            return Err(Error::with_kind(
                failure.error.kind(),
                format!(
                    "cannot tell whether {} has a mirror of {source}: {}. Name the mirror with schema := '...'",
                    failure.database, failure.error
                ),
            ));
        }
        attachments.extend(
            listing
                .mirrors
                .into_iter()
                .filter_map(|stored| stored.state.ok()?.attachment().ok()),
        );

        let absolute = Attachment::absolute_source(source)?;
        let mut names = Vec::new();
        for attachment in attachments {
            let has_branch = attachment.options.mirror.branch.as_ref() == Some(&branch);
            if !attachment.is_tenant
                && has_branch
                && is_mirror_of(self.host, &attachment, &absolute)
            {
                names.extend(attachment.options.mirror.schema);
            }
        }
        names.sort();
        names.dedup();
        match names.as_slice() {
            [] => Ok(None),
            [name] => self.by_name(name),
            several => Err(Error::input(format!(
                "{source} has the mirrors {}: resume one by its name, or name a new one with schema := '...'",
                several.join(", ")
            ))),
        }
    }
}

/// Returns the plain file that a mirror follows, if the call has named that file's store. The
/// mirror must keep following it, because otherwise the store might get no more commits.
fn followed_file(host: &dyn Host, source: &str, existing: &Existing) -> Option<String> {
    let file = &existing.attachment.source;
    let store = match &existing.attachment.options.mirror.store_dir {
        // Others may write to a lake, so its `store_dir` is ignored in favour of the default store.
        Some(directory) if !existing.is_from_lake => PathBuf::from(directory),
        _ => host.default_store(Path::new(file)),
    };
    // A path that does not exist is not the file's store.
    let is_its_store = store.canonicalize().ok()? == Path::new(source).canonicalize().ok()?;
    // The application may have moved to the store, and left its old file behind.
    if is_its_store && host.follows_file(&store) && host.is_plain_file(Path::new(file)) {
        Some(file.clone())
    } else {
        None
    }
}

/// Returns true if a mirror has this source. A plain file and its default store are one source.
fn is_mirror_of(host: &dyn Host, attachment: &Attachment, source: &str) -> bool {
    let store_of = |file: &str| {
        host.default_store(Path::new(file))
            .to_string_lossy()
            .into_owned()
    };
    attachment.has_source(source)
        || attachment.has_source(&store_of(source))
        || store_of(&attachment.source) == source
}

fn is_local_source(host: &dyn Host, path: &str) -> bool {
    host.is_store(Path::new(path)) || host.is_plain_file(Path::new(path))
}

/// Returns the source of a mirror that a call has named by its name.
fn source_of_named(host: &dyn Host, name: &str, existing: &Existing) -> Result<String> {
    let stored = &existing.attachment.source;
    // The name is also a source in the working directory, which is unambiguous only if it is the
    // mirror's own.
    if is_local_source(host, name) {
        if existing
            .attachment
            .has_source(&Attachment::absolute_source(name)?)
        {
            return Ok(name.to_owned());
        }
        return Err(Error::with_kind(
            Kind::Exists,
            format!(
                "{name} is both a mirror and another source in the working directory: write './{name}' for that \
                 source, or give the mirror's own source and schema := '{name}'"
            ),
        ));
    }
    if existing.is_from_lake || stored.is_empty() {
        return Err(unnamed_source(name, existing));
    }
    if stored.starts_with('/') && !Path::new(stored).exists() {
        return Err(Error::not_found(format!(
            "the mirror {name} has the source {stored}, which does not exist: if it has moved, give its new \
             path, with schema := '{name}'"
        )));
    }
    Ok(stored.clone())
}

/// Returns the error for a call that must name the source, which is never taken from a lake.
pub fn unnamed_source(name: &str, existing: &Existing) -> Error {
    let stored = &existing.attachment.source;
    let message = match SourceName::parse(stored) {
        Ok(_) if existing.is_from_lake && !stored.is_empty() => format!(
            "{name} is stored in a lake, which others may write, so the call must name its source. The lake says \
             that this is {stored}: give that, and keyfile := '...' if it is encrypted"
        ),
        _ => format!("{name} has not stored its source: give that, with schema := '{name}'"),
    };
    Error::input(message)
}

/// Derives a mirror's name: `data/shop.maniac` gives `shop`, or `shop__dev` for the branch `dev`.
/// Returns an empty string for a cluster.
pub(super) fn default_name(location: &str, branch: &str) -> String {
    let Some(stem) = store_name(location) else {
        return String::new();
    };
    match branch {
        DEFAULT_BRANCH => stem.to_string(),
        _ => format!("{stem}__{branch}"),
    }
}

#[cfg(test)]
mod tests {
    use super::default_name;

    #[test]
    fn names_come_from_the_store() {
        assert_eq!(default_name("data/shop.maniac", "main"), "shop");
        assert_eq!(
            default_name("/a/b.c/shop.v2.maniac/", "dev"),
            "shop.v2__dev"
        );
        assert_eq!(
            default_name("s3://bucket/shop?cache_dir=/var/cache", "main"),
            "shop"
        );
        assert_eq!(default_name("shop", "main"), "shop");
        assert_eq!(default_name(".maniac", "main"), ".maniac");
        assert_eq!(default_name("maniac://localhost:5001/main", "main"), "");
    }
}
