//! Serves a native mirror to read-only clients of Quack, DuckDB's protocol for remote clients.
//!
//! See docs/design/services.md#quack.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::num::NonZeroU16;
use std::path::{Path, PathBuf};
use std::time::Duration;

use maniac_base::{Kind, duration};
use maniac_route::protocol::Command;
use serde::Deserialize;
use serde_json::json;

use super::duckdb::DuckDb;
use super::socket::Socket;
use super::sql::call;
use crate::failure::{Failure, Result};

const DEFAULT_PORT: u16 = 9494;
const DEFAULT_TIMEOUT: &str = "5 minutes";
/// The policy depends on the syntax tree and the functions of this release.
const SUPPORTED_RELEASE: &str = "v1.5.";
/// The statements that keep clients from writing, and from reaching anything outside the mirror.
const RESTRICTIONS: [&str; 8] = [
    "ATTACH ':memory:' AS maniac_quack",
    include_str!("quack_policy.sql"),
    "SET GLOBAL quack_authorization_function = 'maniac_quack.main.is_allowed'",
    "SET autoinstall_known_extensions = false",
    "SET autoload_known_extensions = false",
    "SET enable_external_access = false",
    "SET allowed_configs = ['default_order']",
    "SET lock_configuration = true",
];

/// The `quack` of a `[[mirror]]`.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Quack {
    /// The IP address to listen on. The default is 127.0.0.1. Quack has no TLS, so clients on other
    /// machines need a proxy that adds it.
    address: Option<IpAddr>,
    /// The TCP port, which cannot be 0. The default is 9494.
    port: Option<NonZeroU16>,
    /// The file with the token that clients must present, of at least 16 characters. It is
    /// required.
    token_file: PathBuf,
    /// How long a result may stay open, as a duration of at least one second. The default is
    /// `"5 minutes"`. An unfinished result prevents checkpoints, so after this time the service
    /// disconnects all clients, which must attach again.
    timeout: Option<String>,
    #[serde(skip)]
    token: String,
    #[serde(skip)]
    max_age: Duration,
}

impl Quack {
    /// Checks the settings, and reads the token.
    pub(crate) fn resolve(&mut self, directory: &Path) -> std::result::Result<(), String> {
        self.token = maniac_http::read_token(&directory.join(&self.token_file))
            .map_err(|error| error.to_string())?;
        let timeout = self.timeout.as_deref().unwrap_or(DEFAULT_TIMEOUT);
        self.max_age = duration::parse_option("timeout", timeout, Duration::from_secs(1))?;
        Ok(())
    }

    pub(crate) fn address(&self) -> SocketAddr {
        SocketAddr::new(
            self.address.unwrap_or(Ipv4Addr::LOCALHOST.into()),
            self.port.map_or(DEFAULT_PORT, u16::from),
        )
    }

    pub(crate) fn uri(&self) -> String {
        format!("quack:{}", self.address())
    }

    /// Restricts the process for the rest of its life, and only then listens.
    pub(crate) fn start(&self, duckdb: &DuckDb) -> Result {
        let version = duckdb
            .socket
            .ask(&Command::Value("SELECT version()".into()))?;
        if !version
            .as_str()
            .is_some_and(|version| version.starts_with(SUPPORTED_RELEASE))
        {
            let message = format!(
                "`quack` cannot keep clients read-only in DuckDB {version}: set MANIAC_DUCKDB to the \
                 shell of 1.5, or use a `lake`"
            );
            return Err(Failure::new(Kind::Input, message));
        }

        for name in ["httpfs", "quack"] {
            duckdb.load(name)?;
        }
        for sql in RESTRICTIONS {
            duckdb.socket.execute(sql)?;
        }
        duckdb.socket.execute(&self.serve())
    }

    /// Returns the statement that starts the server.
    fn serve(&self) -> String {
        let options = json!({"token": self.token, "allow_other_hostname": self.address.is_some()});
        call("quack_serve", Some(&self.uri()), &options)
    }

    /// Disconnects all clients and returns true if one has left a result open for too long. Its
    /// transaction prevents checkpoints, and Quack cannot end a single connection.
    pub(crate) fn enforce_timeout(&self, socket: &Socket) -> Result<bool> {
        let overdue = format!(
            "SELECT state FROM quack_active_connections() \
             WHERE state = 'active' AND epoch(now()) - epoch(query_started_at) > {}",
            self.max_age.as_secs_f64()
        );
        // The query has no row if no connection is overdue.
        if socket.ask(&Command::Value(overdue))?.is_null() {
            return Ok(false);
        }
        // Restart the server, which closes all connections.
        let stop = call("quack_stop", Some(&self.uri()), &json!({}));
        socket.ask(&Command::Execute(stop))?;
        socket.ask(&Command::Execute(self.serve()))?;
        Ok(true)
    }
}
