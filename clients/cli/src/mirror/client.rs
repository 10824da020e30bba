//! Finds the running mirrors of a store, and queries them.

use std::io::Write;
use std::path::{Path, PathBuf};
use std::time::Duration;

use maniac_base::Kind;
use maniac_route::protocol::{Command, Format};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::cache::Cache;
use super::duckdb::DuckDb;
use super::progress::with_progress;
use super::socket::{POLL_INTERVAL, Socket};
use crate::failure::{Failure, Result};
use crate::signals;

/// The description that a mirror's process gives to other commands.
#[derive(Clone, Default, Deserialize, Serialize)]
pub(crate) struct Label {
    pub name: String,
    pub branch: String,
    pub store: PathBuf,
    pub keyfile: Option<PathBuf>,
    /// True after the initial load.
    pub is_ready: bool,
}

/// A running mirror. It runs in a DuckDB process, which answers on a local socket.
///
/// A *served* mirror is one that `maniac serve` runs. A *cached* mirror is one that `maniac query`
/// starts itself, and whose database it leaves beside the store as a [`Cache`].
pub(crate) struct Mirror {
    pub(super) label: Label,
    pub(super) socket: Socket,
    /// The process, unless it belongs to a service.
    pub(super) _duckdb: Option<DuckDb>,
    /// The process's database file. It must be dropped after the process, which closes the file.
    pub(super) _cache: Option<Cache>,
}

/// Returns the mirrors that this user's services run for a file or store, in order of name.
pub(crate) fn served(path: &Path) -> Result<Vec<Mirror>> {
    let mut mirrors = Vec::new();
    // Each socket name on which a mirror could listen is tried.
    for socket in Socket::all_of(path) {
        if let Some(label) = read_label(&socket)? {
            mirrors.push(Mirror {
                label,
                socket,
                _duckdb: None,
                _cache: None,
            });
        }
    }
    mirrors.sort_by(|one, other| one.name().cmp(other.name()));
    Ok(mirrors)
}

/// Returns `None` if no process listens.
fn read_label(socket: &Socket) -> Result<Option<Label>> {
    let answer = match socket.ask(&Command::Label) {
        Ok(answer) => answer,
        Err(failure) if failure.is(Kind::Unavailable) => return Ok(None),
        Err(failure) => return Err(failure),
    };
    Ok(answer
        .as_str()
        .and_then(|json| serde_json::from_str(json).ok()))
}

impl Mirror {
    pub(crate) fn name(&self) -> &str {
        &self.label.name
    }

    pub(crate) fn branch(&self) -> &str {
        &self.label.branch
    }

    /// Parses the rows of one SELECT. The fields of `T` have the names of the columns.
    pub(crate) fn rows<T: DeserializeOwned>(&self, sql: &str) -> Result<Vec<T>> {
        let mut json = Vec::new();
        self.query(sql, Format::Json, &mut json)?;
        serde_json::from_slice(&json).map_err(|error| Failure::new(Kind::Internal, error))
    }

    /// Waits until all tables of the mirror have the store's newest commit.
    pub(crate) fn wait(&self) -> Result {
        self.wait_for(None, false)
    }

    /// Waits until the tables that `query` reads have the newest commit. Unless `allows_stale`, the
    /// store must be provably current itself.
    pub(crate) fn wait_for(&self, query: Option<&str>, allows_stale: bool) -> Result {
        let socket = &self.socket;
        let name = self.name();
        let wait = || {
            // First wait for the initial load.
            while !self.label.is_ready && read_label(socket)?.is_some_and(|label| !label.is_ready) {
                signals::sleep(POLL_INTERVAL)?;
            }
            let request = Command::Wait {
                mirror: name.into(),
                query: query.map(Into::into),
                allows_stale,
            };
            socket.request(&request, Duration::MAX)?;
            Ok(())
        };
        with_progress(|| socket.progress(name), wait)
    }

    /// Runs one SELECT on the tables as they are, and returns the warnings about them. Waits while
    /// too many other queries run.
    pub(crate) fn query(
        &self,
        sql: &str,
        format: Format,
        out: &mut dyn Write,
    ) -> Result<Vec<String>> {
        let request = Command::Select {
            mirror: self.name().into(),
            sql: sql.into(),
            format,
        };
        loop {
            let answer = self.socket.request_into(&request, Duration::MAX, out)?;
            match serde_json::from_value(answer) {
                Ok(warnings) => return Ok(warnings),
                // Any answer but a list of warnings means that the query has not started.
                Err(_) => signals::sleep(POLL_INTERVAL)?,
            }
        }
    }
}
