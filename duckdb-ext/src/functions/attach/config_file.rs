//! Validates and applies the `config` option of `maniac_attach`. Errors name the line and key.

use std::sync::Arc;
use std::time::Duration;

use maniac_base::Version;
use maniac_duckdb_host::sessions::Lease;
use maniac_mirror::tiers::commit_definition;
use maniac_mirror::{Mirror, check_deterministic};
use maniac_model::config::{Config, Document, OptionError, ViewConfig};
use maniac_model::error::{Error, Result};
use maniac_model::source::{Source, SourceTable};

use crate::functions::map::configure;
use crate::functions::materialized_views::make_view;
use crate::instance::Instance;

/// How long to wait for a mirror to reach the source's latest schema.
const TIMEOUT: Duration = Duration::from_secs(3600);

/// A parsed configuration together with its text.
pub(crate) struct ConfigFile {
    document: Document,
    pub config: Config,
    /// The source tables against which `check` validated the configuration.
    schema: Vec<SourceTable>,
}

impl ConfigFile {
    /// Reads a configuration from its text or its path. A path must be one that DuckDB may read.
    pub(crate) fn read(instance: &Instance, given: &str) -> Result<ConfigFile> {
        if Document::is_path(given) {
            crate::functions::access::check(instance, given)?;
        }
        ConfigFile::parse(Document::open(given)?)
    }

    pub(crate) fn parse(document: Document) -> Result<ConfigFile> {
        let config = document.read()?;
        Ok(ConfigFile {
            document,
            config,
            schema: Vec::new(),
        })
    }

    /// Adds the key's line number to the error of an option.
    pub(crate) fn error_at(&self, error: &OptionError) -> Error {
        self.document.error_at(&error.key, &error.message)
    }

    /// Adds the line number to the error of a mapping. Other errors are returned unchanged.
    pub(crate) fn locate(&self, error: Error) -> Error {
        match error {
            Error::Mapping {
                table,
                key,
                message,
            } => self
                .document
                .error_at(&format!("tables.{table}.{key}"), &message),
            error => error,
        }
    }

    /// Fails if a mapped table does not exist in the source, or an expression is invalid.
    pub(crate) fn check(&mut self, session: &Lease, source: &dyn Source) -> Result<()> {
        self.schema = source.tables(source.head()?)?;
        let tables = &self.schema;
        for (name, mapping) in self.config.tables.iter() {
            let Some(table) = tables.iter().find(|table| table.name == name) else {
                let names: Vec<&str> = tables.iter().map(|table| table.name.as_str()).collect();
                // The source explains why it cannot supply a table that exists, such as a view or
                // an internal table.
                let message = source.refusal(source.head()?, name)?.unwrap_or_else(|| {
                    format!("the source has no such table, only {}", names.join(", "))
                });
                return Err(self.document.error_at(&format!("tables.{name}"), &message));
            };
            check_deterministic(session, table, mapping).map_err(|error| self.locate(error))?;
        }
        Ok(())
    }

    /// If the mirror started at an older schema than the configuration was validated against, waits
    /// for it to catch up and applies the configuration again. Does nothing if the mirror fails
    /// meanwhile. `began` is the version at which the mirror started.
    pub(crate) fn catch_up(&self, mirror: &Arc<Mirror>, began: Version) -> Result<()> {
        let source = &mirror.source;
        let mappings = self.config.tables.clone();
        let head = source.head()?;
        let is_behind = source.tables(began).ok().as_ref() != Some(&self.schema);
        if !is_behind {
            return Ok(());
        }
        let has_caught_up = mirror.wait(head, TIMEOUT).is_ok();
        // A mirror that is behind keeps the old mappings of tables that are yet to be renamed or
        // altered, so its mappings may differ from the configured ones.
        if !has_caught_up || mirror.report().mappings == mappings {
            return Ok(());
        }

        // A table that was renamed since would lose its mapping, so refuse a changed schema.
        if source.tables(source.head()?)? != self.schema {
            return Err(Error::input(
                "the source's schema has changed while the mirror caught up: attach it again",
            ));
        }
        configure(mirror, |applier, progress| {
            applier.configure(mappings, progress)
        })
        .map_err(|error| self.locate(error))?;
        Ok(())
    }

    /// Creates or replaces the configured views. An unchanged view that has stopped is not an
    /// error.
    pub(crate) fn make_views(&self, instance: &Arc<Instance>, mirror: &Mirror) -> Result<()> {
        let existing_views = mirror.report().materialized_views;
        for (name, config @ ViewConfig { query, .. }) in &self.config.views.0 {
            let has_stopped = existing_views
                .iter()
                .any(|view| view.name == *name && view.sql == *query && !view.is_live);
            match make_view(instance, mirror, name, config) {
                Err(Error::Input(_)) if has_stopped => {}
                Err(Error::Input(message)) => {
                    return Err(self.document.error_at(&format!("views.{name}"), &message));
                }
                Err(error) => return Err(error),
                Ok(_) => {}
            }
        }
        commit_definition(mirror)
    }
}
