//! The arguments and the result of the functions that start an HTTP server.

use std::path::PathBuf;

use maniac_duckdb_host::{Args, Field, Kind, Parameter, Rows};
use maniac_http::{ListenOptions, Request, Response};
use maniac_model::error::{Error, Result};

use super::access;
use crate::instance::Instance;

pub(crate) const PARAMETERS: &[Parameter] = &[
    Parameter::Named("port", Kind::Integer),
    Parameter::Named("address", Kind::Text),
    Parameter::Named("token_file", Kind::Text),
    Parameter::Named("tls_cert", Kind::Text),
    Parameter::Named("tls_key", Kind::Text),
    Parameter::Named("stop", Kind::Boolean),
];

/// The URL is NULL after `stop`.
pub(crate) const COLUMNS: &[(&str, Kind)] = &[("url", Kind::Text)];

/// Starts or stops the server of `function`. The instance owns `handler`, which must therefore
/// refer to it weakly. A handler that calls DuckDB must hold `maniac_duckdb_host::busy()`.
pub(crate) fn listen(
    instance: &Instance,
    args: &Args,
    function: &'static str,
    default_port: u16,
    handler: impl Fn(&Request) -> Response + Send + Sync + 'static,
) -> Result<Rows> {
    let url = if args.flag("stop") {
        instance.servers.stop(function);
        None
    } else {
        access::check_listening(instance, function)?;
        let port = args.integer("port").unwrap_or(default_port.into());
        let port = port
            .try_into()
            .map_err(|_| Error::input(format!("port must be from 0 to 65535; got {port}")))?;
        let options = ListenOptions {
            address: args.text("address"),
            port,
            token_file: args.text("token_file").map(PathBuf::from),
            tls_cert: args.text("tls_cert").map(PathBuf::from),
            tls_key: args.text("tls_key").map(PathBuf::from),
        };
        Some(instance.servers.start(function, options, handler)?)
    };
    Ok(Box::new(std::iter::once(Ok(vec![Field::optional(url)]))))
}
