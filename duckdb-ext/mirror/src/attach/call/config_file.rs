//! Validates the `config` option of `maniac_attach`. Errors name the line and key.

use maniac_duckdb_host::sessions::Lease;
use maniac_model::config::{Config, Document, OptionError};
use maniac_model::error::{Error, Result};
use maniac_model::source::{Source, SourceTable};

use crate::convert::expressions::check_deterministic;

/// A parsed configuration together with its text.
pub struct ConfigFile {
    /// The text, which locates errors.
    pub document: Document,
    /// The options, the mappings and the views.
    pub config: Config,
    /// The source tables against which `check` validated the configuration.
    pub schema: Vec<SourceTable>,
}

impl ConfigFile {
    /// Parses a configuration.
    ///
    /// # Errors
    /// Fails if it is not valid.
    pub fn parse(document: Document) -> Result<ConfigFile> {
        let config = document.read()?;
        Ok(ConfigFile {
            document,
            config,
            schema: Vec::new(),
        })
    }

    /// Adds the key's line number to the error of an option.
    pub fn error_at(&self, error: &OptionError) -> Error {
        self.document.error_at(&error.key, &error.message)
    }

    /// Adds the line number to the error of a mapping. Other errors are returned unchanged.
    pub fn locate(&self, error: Error) -> Error {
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
    ///
    /// # Errors
    /// The error names the line and the key.
    pub fn check(&mut self, session: &Lease, source: &dyn Source) -> Result<()> {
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
}
