//! Finds the running mirrors of a store, and queries them.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::time::Duration;

use maniac_base::Kind;
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::duckdb::DuckDb;
use super::socket::{POLL_INTERVAL, Reply, Socket};
use super::sql::literal;
use crate::args::JsonObject;
use crate::failure::Result;
use crate::output::object;
use crate::signals;

/// The description that a mirror's process gives to other commands.
#[derive(Clone, Default, Deserialize, Serialize)]
pub struct Label {
    pub name: String,
    pub branch: String,
    pub store: PathBuf,
    pub keyfile: Option<PathBuf>,
    /// True after the initial load.
    pub is_ready: bool,
}

/// A running mirror.
pub struct Mirror {
    pub(super) label: Label,
    pub(super) socket: Socket,
    /// The process and the lock of its database, unless they belong to a service.
    pub(super) _owned: Option<(DuckDb, Option<File>)>,
}

/// Returns the mirrors that this user's services run for a file or store, in order of name.
pub fn served(path: &Path) -> Result<Vec<Mirror>> {
    let mut mirrors = Vec::new();
    for socket in Socket::all_of(path) {
        mirrors.extend(read_label(&socket)?.map(|label| Mirror { label, socket, _owned: None }));
    }
    mirrors.sort_by(|one, other| one.name().cmp(other.name()));
    Ok(mirrors)
}

/// Returns `None` if no process listens.
fn read_label(socket: &Socket) -> Result<Option<Label>> {
    match socket.ask(&json!({"action": "label"})) {
        Err(failure) if failure.is(Kind::Unavailable) => Ok(None),
        label => Ok(serde_json::from_value(label?).ok()),
    }
}

impl Mirror {
    pub fn name(&self) -> &str {
        &self.label.name
    }

    pub fn branch(&self) -> &str {
        &self.label.branch
    }

    /// Returns the rows of one SELECT.
    pub fn records(&self, sql: &str) -> Result<Vec<JsonObject>> {
        let reply = self.query(sql)?;
        let columns = reply.columns();
        reply.rows().map(|row| Ok(object(&columns, row?))).collect()
    }

    /// Waits until the mirror has the store's newest commit.
    pub fn wait(&self) -> Result {
        while !self.label.is_ready && read_label(&self.socket)?.is_some_and(|label| !label.is_ready) {
            signals::sleep(POLL_INTERVAL)?;
        }
        self.query(&format!("FROM maniac_wait({}, timeout := '10 minutes')", literal(self.name()))).map(drop)
    }

    /// Runs one SELECT on the tables as they are. Waits while too many other queries run.
    pub fn query(&self, sql: &str) -> Result<Reply> {
        loop {
            let reply =
                self.socket.request(&json!({"action": "query", "mirror": self.name(), "sql": sql}), Duration::MAX)?;
            if !reply.result.is_null() {
                return Ok(reply);
            }
            signals::sleep(POLL_INTERVAL)?;
        }
    }
}
