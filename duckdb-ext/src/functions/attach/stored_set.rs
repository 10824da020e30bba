//! Resolves a call of `maniac_attach_all` against the
//! [set of tenants](maniac_mirror::tenants::TenantSet) that it resumes, and stores the result.
//!
//! Others may write a lake, so it never supplies a pattern, a key file or the path of a
//! configuration.

use maniac_duckdb_host::sessions::Lease;
use maniac_mirror::call::{Call, Candidate, Existing, unnamed_source};
use maniac_mirror::stored::{StoredTenants, write_tenants};
use maniac_model::config::{Attachment, Config, Document, Options, TenantDefinition};
use maniac_model::error::{Error, Result};
use maniac_model::sql::Name;
use maniac_sink::Target;

use crate::instance::Instance;

/// A set of tenants that runs or is stored.
pub(crate) struct ExistingSet {
    pub existing: Existing,
    /// The stored configuration for new tenants.
    pub config: Option<String>,
}

/// The sets of tenants that this process runs, and those that attached databases have stored.
pub(crate) struct KnownSets {
    running: Vec<TenantDefinition>,
    stored: Vec<StoredTenants>,
}

impl KnownSets {
    pub(crate) fn read(instance: &Instance) -> Result<KnownSets> {
        let listing = instance.list_detached()?;
        // A lake that cannot be listed may have the set, and guessing could start a second one.
        if let Some(failure) = listing.failures.first() {
            let message = format!(
                "cannot tell which sets of tenants {} has: {}",
                failure.database, failure.error
            );
            return Err(Error::with_kind(failure.error.kind(), message));
        }
        let running = instance
            .tenant_sets()
            .iter()
            .map(|set| set.definition.clone())
            .collect();
        Ok(KnownSets {
            running,
            stored: listing.tenant_sets,
        })
    }

    /// Returns the pattern that a call means, and the set that has its name or that pattern.
    pub(crate) fn find(
        &self,
        call: &Call,
        given: &Options,
    ) -> Result<(String, Option<ExistingSet>)> {
        let first = &call.first;
        if let Some(name) = &given.mirror.schema {
            return Ok((first.clone(), self.by_name(name, given)?));
        }
        // Without `schema`, the argument is tried as a stored pattern, then as a set's name.
        // Otherwise it is the pattern of a new set.
        let absolute = Attachment::absolute_source(first)?;
        if let Some(name) = self.name_of_pattern(&absolute, given)? {
            return Ok((first.clone(), self.by_name(&name, given)?));
        }
        let Some(set) = self.by_name(first, given)? else {
            return Ok((first.clone(), None));
        };
        if set.existing.is_from_lake {
            return Err(unnamed_source(first, &set.existing));
        }
        Ok((set.existing.attachment.source.clone(), Some(set)))
    }

    /// Returns the running set with this name, or else the stored one.
    pub(crate) fn by_name(&self, name: &str, given: &Options) -> Result<Option<ExistingSet>> {
        let name = Name::from(name);
        let has_name = |definition: &&TenantDefinition| name == name_of(definition);
        if let Some(definition) = self.running.iter().find(has_name) {
            let existing = Existing::of_attachment(definition.attachment.clone());
            return Ok(Some(ExistingSet {
                existing,
                config: definition.config.clone(),
            }));
        }

        let named = Vec::from_iter(self.stored.iter().filter(|set| set.name == name));
        let candidates = named.iter().map(|set| Candidate {
            database: set.database.clone(),
            name: set.name.clone(),
            attachment: Some(set.definition.attachment.clone()),
        });
        let Some(existing) = Existing::choose(candidates.collect(), given)? else {
            return Ok(None);
        };
        // Several databases may have the name. Take the configuration from the one that was chosen.
        let section = &existing.attachment.options.mirror;
        let home = section.database.as_ref().or(section.lake.as_ref());
        let chosen = named
            .iter()
            .find(|set| home.is_some_and(|home| set.database.name == *home));
        let config = chosen.and_then(|set| set.definition.config.clone());
        Ok(Some(ExistingSet { existing, config }))
    }

    /// Returns the name of the only set with this pattern, and with the call's `branches`.
    fn name_of_pattern(&self, pattern: &str, given: &Options) -> Result<Option<String>> {
        let stored = self.stored.iter().map(|set| &set.definition);
        let mut names = Vec::new();
        for definition in self.running.iter().chain(stored) {
            let branches = &definition.attachment.options.tenants.branches;
            let has_branches =
                given.tenants.branches.is_none() || given.tenants.branches == *branches;
            if has_branches && definition.attachment.has_source(pattern) {
                names.push(name_of(definition));
            }
        }
        names.sort_unstable();
        names.dedup();
        match names.as_slice() {
            [] => Ok(None),
            [name] => Ok(Some(name.to_string())),
            several => Err(Error::input(format!(
                "{pattern} has the sets of tenants {}: name one of them, or a new one, with schema := '...'",
                several.join(", ")
            ))),
        }
    }
}

fn name_of(definition: &TenantDefinition) -> &str {
    definition
        .attachment
        .options
        .mirror
        .schema
        .as_deref()
        .unwrap_or_default()
}

impl ExistingSet {
    /// Removes what the call replaces, and refuses a stored option that must not be trusted.
    pub(crate) fn prepare_for(&mut self, call: &Call) -> Result<()> {
        let stored = &mut self.existing.attachment.options;
        if let Some(file) = &call.config {
            // A tenant prefers the set's options to those of a configuration, so an old option
            // would otherwise hide the new configuration's value.
            let mut keys = file.config.options.keys();
            // The name and the target belong to the set itself, so they stay.
            keys.retain(|key| {
                !["mirror.schema", "mirror.lake", "mirror.database"].contains(&key.as_str())
            });
            *stored = stored.without(&keys);
        }

        let key = "tenants.tenant_config";
        let is_decided =
            call.options().has(key) || call.arguments.reset.iter().any(|reset| reset == key);
        if let Some(path) = &stored.tenants.tenant_config
            && self.existing.is_from_lake
            && !is_decided
        {
            return Err(Error::input(format!(
                "the set is stored in a lake, which others may write, so the call must name its files. The lake \
                 says that it has tenant_config := '{path}': give that again, or tenant_config := NULL"
            )));
        }
        Ok(())
    }
}

/// Returns the text in which a set stores its configuration.
pub(crate) fn config_text(config: &Config) -> Result<String> {
    let options = config.options.with_absolute_paths()?;
    Ok(Config {
        options,
        ..config.clone()
    }
    .to_text())
}

/// Removes the key file from a stored configuration, which a lake must neither hold nor supply.
pub(crate) fn without_keyfile(text: &str) -> Result<String> {
    let mut config = Document::stored(text).read()?;
    config.options.mirror.keyfile = None;
    Ok(config.to_text())
}

/// Stores a set's definition in its own schema. In a lake, it omits the key file.
pub(crate) fn write(session: &Lease, target: &Target, definition: &TenantDefinition) -> Result<()> {
    let mut stored = definition.clone();
    if target.is_lake() {
        stored.attachment.options.mirror.keyfile = None;
        if let Some(config) = &definition.config {
            stored.config = Some(without_keyfile(config)?);
        }
    }
    write_tenants(session, target, &stored)
}
