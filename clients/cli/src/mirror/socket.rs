//! Sends requests to the extension in a DuckDB process. `command_socket.rs` there answers them.

use std::io::{self, BufRead, BufReader, ErrorKind, Read, Write};
use std::path::Path;
use std::time::{Duration, Instant};

use maniac_base::{Kind, checksum};
use maniac_disk::os::connect_local;
use serde_json::{Value, json};

use super::files::resolved;
use crate::failure::{Failure, Result};
use crate::output::text;
use crate::signals;

/// The maximum number of served mirrors of one store.
pub const MAX_MIRRORS: usize = 64;
pub const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// A process that does not answer a trivial request in this time is considered hung.
pub const ANSWER_TIMEOUT: Duration = Duration::from_secs(20);

/// The name of a socket that only this user can reach.
#[derive(Clone)]
pub struct Socket(pub String);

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
        self.request(request, ANSWER_TIMEOUT)
    }

    /// Describes the table that a mirror is loading, if there is one.
    pub fn progress(&self, mirror: &str) -> Option<String> {
        let status = self.ask(&json!({"action": "status", "mirror": mirror})).ok()?;
        status["mirrors"]
            .as_array()?
            .iter()
            .find_map(|row| Some(format!("loading {}", text(row.get("copying").filter(|it| it.is_string())?))))
    }

    /// Fails with `Unavailable` if the process is gone, and with `Busy` at the timeout.
    pub fn request(&self, request: &Value, timeout: Duration) -> Result<Value> {
        self.request_into(request, timeout, &mut io::sink())
    }

    /// Like `request`, and writes the chunks of the reply to `out`.
    pub fn request_into(&self, request: &Value, timeout: Duration, out: &mut dyn Write) -> Result<Value> {
        let lost = |error: io::Error| {
            Failure::new(
                Kind::Unavailable,
                format!("the mirror's DuckDB has ended ({error}): try again, or see the service's log"),
            )
        };
        let (mut stream, start) = (connect_local(&self.0).map_err(lost)?, Instant::now());
        stream.set_read_timeout(Some(POLL_INTERVAL))?;
        stream.write_all(format!("{request}\n").as_bytes()).map_err(lost)?;
        let retry = |error: io::Error| match signals::check() {
            Ok(()) if error.kind() != ErrorKind::WouldBlock => Err(lost(error)),
            Ok(()) if start.elapsed() > timeout => {
                Err(Failure::new(Kind::Busy, format!("the mirror's DuckDB has not answered for {timeout:?}")))
            }
            outcome => outcome,
        };
        let (mut reader, mut bytes) = (BufReader::new(stream), Vec::new());
        let mut last = loop {
            let mut line = Vec::new();
            while let Err(error) = reader.read_until(b'\n', &mut line) {
                retry(error)?;
            }
            let header: Value = serde_json::from_slice(&line).unwrap_or_default();
            let Some(length) = header.as_u64() else { break header };
            let mut chunk = (&mut reader).take(length);
            bytes.clear();
            while let Err(error) = chunk.read_to_end(&mut bytes) {
                retry(error)?;
            }
            signals::check()?;
            out.write_all(&bytes)?;
        };
        match last.get_mut("result").map(Value::take) {
            Some(result) => Ok(result),
            None => Err(last["error"]
                .as_str()
                .and_then(Failure::from_label)
                .unwrap_or_else(|| lost(ErrorKind::UnexpectedEof.into()))),
        }
    }
}
