//! Sends requests to the extension in a DuckDB process. `command_socket.rs` there answers them.

use std::io::{self, ErrorKind, Read, Write};
use std::path::Path;
use std::time::{Duration, Instant};

use maniac_base::{Kind, checksum};
use maniac_disk::os::connect_local;
use serde_json::{Value, json};

use super::files::resolved;
use crate::failure::{Failure, Result};
use crate::signals;

/// The maximum number of served mirrors of one store.
pub const MAX_MIRRORS: usize = 64;
pub const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// A process that does not answer a trivial request in this time is considered hung.
pub const ANSWER_TIMEOUT: Duration = Duration::from_secs(20);

/// The name of a socket that only this user can reach.
#[derive(Clone)]
pub struct Socket(pub String);

/// A complete reply.
pub struct Reply {
    pub result: Value,
    /// A line of JSON for each row.
    lines: Vec<u8>,
}

impl Socket {
    /// Returns the sockets at which the served mirrors of a file or store may listen.
    pub fn all_of(path: &Path) -> impl Iterator<Item = Socket> + use<> {
        let key = checksum(resolved(path).as_os_str().as_encoded_bytes());
        (0..MAX_MIRRORS).map(move |slot| Socket(format!("maniac/mirror/{key:x}/{slot}")))
    }

    /// Runs a statement, however long it takes.
    pub fn execute(&self, sql: &str) -> Result {
        self.request(&json!({"action": "execute", "sql": sql}), Duration::MAX).map(drop)
    }

    /// Returns the result of a request that takes no time.
    pub fn ask(&self, request: &Value) -> Result<Value> {
        Ok(self.request(request, ANSWER_TIMEOUT)?.result)
    }

    /// Fails with `Unavailable` if the process is gone, and with `Busy` at the timeout.
    pub fn request(&self, request: &Value, timeout: Duration) -> Result<Reply> {
        let lost = |error: io::Error| {
            Failure::new(
                Kind::Unavailable,
                format!("the mirror's DuckDB has ended ({error}): try again, or see the service's log"),
            )
        };
        let (mut stream, mut lines, start) = (connect_local(&self.0).map_err(lost)?, Vec::new(), Instant::now());
        stream.set_read_timeout(Some(POLL_INTERVAL))?;
        stream.write_all(format!("{request}\n").as_bytes()).map_err(lost)?;
        while let Err(error) = stream.read_to_end(&mut lines) {
            signals::check()?;
            if error.kind() != ErrorKind::WouldBlock {
                return Err(lost(error));
            } else if start.elapsed() > timeout {
                return Err(Failure::new(Kind::Busy, format!("the mirror's DuckDB has not answered for {timeout:?}")));
            }
        }
        let last = lines.trim_ascii_end().iter().rposition(|byte| *byte == b'\n').unwrap_or(0);
        let mut last: Value = serde_json::from_slice(&lines.split_off(last)).unwrap_or_default();
        match last.get_mut("result").map(Value::take) {
            Some(result) => Ok(Reply { result, lines }),
            None => Err(last["error"]
                .as_str()
                .and_then(Failure::from_label)
                .unwrap_or_else(|| lost(ErrorKind::UnexpectedEof.into()))),
        }
    }
}

impl Reply {
    /// Returns the names of a query's columns.
    pub fn columns(&self) -> Vec<String> {
        serde_json::from_value(self.result.clone()).unwrap_or_default()
    }

    pub fn rows(&self) -> impl Iterator<Item = Result<Vec<Value>>> {
        let rows = serde_json::Deserializer::from_slice(&self.lines).into_iter();
        rows.map(|row| row.map_err(|error| Failure::new(Kind::Internal, error)))
    }
}
