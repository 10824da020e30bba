//! Reads the arguments of `maniac_attach` and `maniac_attach_all`.

use std::time::Duration;

use maniac_duckdb_host::{Args, Kind, Parameter};
use maniac_model::config::{self, Arguments, OptionError, OptionKind, Options, Scope};
use maniac_model::error::{Error, Result};

use super::config_file::ConfigFile;
use crate::functions::transaction;
use crate::functions::wait_options::{DEFAULT_TIMEOUT, WaitOptions};
use crate::instance::Instance;

/// Returns one positional parameter, and a named one for each option.
pub(crate) fn parameters(first: &'static str, scope: Scope) -> Vec<Parameter> {
    let mut parameters = vec![Parameter::Positional(first, Kind::Text)];
    for option in config::parameters(scope) {
        let kind = match option.kind {
            OptionKind::Text => Kind::Text,
            OptionKind::Integer => Kind::Integer,
            OptionKind::Boolean => Kind::Boolean,
            OptionKind::Duration => Kind::Duration,
            OptionKind::List => Kind::Texts,
            OptionKind::Struct => Kind::Any,
        };
        parameters.push(Parameter::Named(&option.name, kind));
    }
    parameters
}

/// Completes the error of an attach that has found a stopped table.
pub(crate) fn with_wait_advice(error: Error) -> Error {
    Error::with_kind(
        error.kind(),
        format!(
            "{error}. The other tables stay current, and an attach with wait := false succeeds"
        ),
    )
}

/// What a caller has given, before anything stored is known.
pub(crate) struct Call {
    /// The positional argument: a source, a pattern, or a name.
    pub first: String,
    pub arguments: Arguments,
    pub config: Option<ConfigFile>,
}

impl Call {
    /// Parses the arguments and the configuration. `first` describes the positional argument.
    pub(crate) fn read(instance: &Instance, args: &Args, first: &str) -> Result<Call> {
        let arguments =
            Arguments::from_sql(args.named()).map_err(|error| Error::input(error.to_string()))?;
        let config = match &arguments.call.config {
            Some(given) => Some(ConfigFile::read(instance, given)?),
            None => None,
        };
        let call = Call {
            first: args.text_at(0, first)?,
            arguments,
            config,
        };

        // A call that waits promises that the next query sees all earlier commits. The caller is
        // unknown if DuckDB's connection cannot be inspected.
        let promises_current_rows =
            call.wait_timeout().is_some() && call.arguments.call.next_transaction != Some(true);
        if promises_current_rows
            && let Some(caller) = args.caller
            && transaction::is_open(instance, caller)?
        {
            return Err(Error::input(
                "a mirror cannot be attached inside a transaction, whose snapshot would not show the new rows: \
                 attach it before BEGIN (in a dbt hook, set transaction: false). If your client always sends \
                 BEGIN, give next_transaction := true, and commit before the query",
            ));
        }
        Ok(call)
    }

    /// Returns the call's own options, and those of its configuration for the rest.
    pub(crate) fn options(&self) -> Options {
        match &self.config {
            Some(file) => self.arguments.options.or(&file.config.options),
            None => self.arguments.options.clone(),
        }
    }

    /// Returns how long the wait for earlier commits may make no progress, or `None` for no wait.
    fn wait_timeout(&self) -> Option<Duration> {
        let call = &self.arguments.call;
        if call.wait == Some(false) {
            return None;
        }
        Some(call.timeout.map_or(DEFAULT_TIMEOUT, |interval| interval.0))
    }

    /// Returns how the call waits for earlier commits, or `None` if it does not.
    pub(crate) fn wait(&self) -> Option<WaitOptions> {
        let timeout = self.wait_timeout()?;
        Some(WaitOptions {
            timeout,
            allows_stale: self.allows_stale(),
        })
    }

    pub(crate) fn allows_stale(&self) -> bool {
        self.arguments.call.allow_stale == Some(true)
    }

    pub(crate) fn is_resync(&self) -> bool {
        self.arguments.call.resync == Some(true)
    }

    pub(crate) fn may_move(&self) -> bool {
        self.arguments.call.may_move == Some(true)
    }

    /// Returns the error of an option, which says where its value came from.
    pub(crate) fn refusal(&self, error: &OptionError) -> Error {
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
