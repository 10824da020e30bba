//! Holds the arguments of `maniac_attach` and `maniac_attach_all`.

use maniac_model::config::{Arguments, OptionError, Options};
use maniac_model::error::Error;

use super::config_file::ConfigFile;

/// What a caller has given, before anything stored is known.
#[derive(Default)]
pub struct Call {
    /// The positional argument: a source, a pattern, or a name.
    pub first: String,
    /// The named arguments.
    pub arguments: Arguments,
    /// The configuration that they name.
    pub config: Option<ConfigFile>,
}

impl Call {
    /// Returns the call's own options, and those of its configuration for the rest.
    pub fn options(&self) -> Options {
        match &self.config {
            Some(file) => self.arguments.options.or(&file.config.options),
            None => self.arguments.options.clone(),
        }
    }

    /// Returns true if the caller accepts a source that may lack the newest commits.
    pub fn allows_stale(&self) -> bool {
        self.arguments.call.allow_stale == Some(true)
    }

    /// Returns true if the caller asks to reload all tables.
    pub fn is_resync(&self) -> bool {
        self.arguments.call.resync == Some(true)
    }

    pub(super) fn may_move(&self) -> bool {
        self.arguments.call.may_move == Some(true)
    }

    /// Returns the error of an option, which says where its value came from.
    pub fn refusal(&self, error: &OptionError) -> Error {
        if self.arguments.options.has(&error.key) {
            return Error::input(error.to_string());
        }
        if let Some(file) = &self.config
            && file.config.options.has(&error.key)
        {
            return file.error_at(error);
        }
        // Neither the call nor its configuration has the option, so it was stored. DuckDB's limits
        // are no parameters, and cannot be reset with NULL.
        let way_out = if error.key.starts_with("duckdb.") {
            "give another in config := ...".to_owned()
        } else {
            format!("{} := NULL removes it", error.name())
        };
        Error::input(format!(
            "{error}. An earlier attach has stored this option, and {way_out}"
        ))
    }
}
