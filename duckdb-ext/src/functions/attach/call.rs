//! Reads the arguments of `maniac_attach` and `maniac_attach_all`.

use maniac_duckdb_host::{Args, Kind, Parameter};
use maniac_mirror::call::Call;
use maniac_mirror::replica::JoinMode;
use maniac_model::config::{self, Arguments, OptionKind, Scope};
use maniac_model::error::{Error, Result};

use super::config_file;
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

/// Parses the arguments and the configuration. `first` describes the positional argument.
pub(crate) fn read(instance: &Instance, args: &Args, first: &str) -> Result<Call> {
    let arguments =
        Arguments::from_sql(args.named()).map_err(|error| Error::input(error.to_string()))?;
    let config = match &arguments.call.config {
        Some(given) => Some(config_file::read(instance, given)?),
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
        wait_of(&call).is_some() && call.arguments.call.next_transaction != Some(true);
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

/// Returns how a call waits for earlier commits, or `None` if it does not.
pub(crate) fn wait_of(call: &Call) -> Option<WaitOptions> {
    let given = &call.arguments.call;
    if given.wait == Some(false) {
        return None;
    }
    Some(WaitOptions {
        timeout: given.timeout.map_or(DEFAULT_TIMEOUT, |interval| interval.0),
        allows_stale: call.allows_stale(),
    })
}

/// Returns how soon a call takes the lake from a writer that is silent.
pub(crate) fn join_mode_of(call: &Call) -> JoinMode {
    match wait_of(call) {
        Some(_) => JoinMode::Awaited,
        None => JoinMode::Standby,
    }
}
