//! Sends requests to the extension in a DuckDB process. `command_socket.rs` there answers them.

use std::io::{self, Write};
use std::path::Path;
use std::time::{Duration, Instant};

use maniac_base::Kind;
use maniac_route::protocol::{Command, CommandOutcome, served_socket};
use maniac_route::{Progress, exchange};
use maniac_status::StatusReply;
use serde::de::DeserializeOwned;
use serde_json::Value;

use super::files::resolved;
use crate::failure::{Failure, Result};
use crate::output::text;
use crate::signals;

/// The maximum number of served mirrors of one store.
pub(crate) const MAX_MIRRORS: usize = 64;
pub(crate) const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// A process that does not answer a trivial request in this time is considered hung.
pub(crate) const ANSWER_TIMEOUT: Duration = Duration::from_secs(20);

/// The name of a socket that only this user can reach.
#[derive(Clone)]
pub(crate) struct Socket(pub String);

impl Socket {
    /// Returns the sockets at which the served mirrors of a file or store may listen.
    pub(crate) fn all_of(path: &Path) -> impl Iterator<Item = Socket> + use<> {
        let path = resolved(path);
        (0..MAX_MIRRORS)
            .map(move |slot| Socket(served_socket(path.as_os_str().as_encoded_bytes(), slot)))
    }

    /// Runs a statement, however long it takes.
    pub(crate) fn execute(&self, sql: &str) -> Result {
        self.request(&Command::Execute(sql.into()), Duration::MAX)?;
        Ok(())
    }

    /// Returns the result of a request that takes no time.
    pub(crate) fn ask(&self, request: &Command) -> Result<Value> {
        self.request(request, ANSWER_TIMEOUT)
    }

    /// Describes the table that a mirror is loading, if there is one.
    pub(crate) fn progress(&self, mirror: &str) -> Option<String> {
        let answer = self.ask(&Command::Status(mirror.into())).ok()?;
        let status: StatusReply = parse_answer(answer).ok()?;
        let table = status.mirrors.into_iter().find_map(|row| row.copying)?;
        Some(format!("loading {}", text(&table.into())))
    }

    /// Fails with `Unavailable` if the process is gone, and with `Busy` at the timeout.
    pub(crate) fn request(&self, request: &Command, timeout: Duration) -> Result<Value> {
        self.request_into(request, timeout, &mut io::sink())
    }

    /// Like `request`, and writes the command's output to `out`.
    pub(crate) fn request_into(
        &self,
        request: &Command,
        timeout: Duration,
        out: &mut dyn Write,
    ) -> Result<Value> {
        let start = Instant::now();
        let mut on_progress = |progress: Progress<'_>| -> Result {
            signals::check()?;
            // The callback also runs at each poll without output, which enforces the timeout.
            if let Progress::Output(bytes) = progress {
                out.write_all(bytes)?;
            } else if start.elapsed() > timeout {
                let message = format!("the mirror's DuckDB has not answered for {timeout:?}");
                return Err(Failure::new(Kind::Busy, message));
            }
            Ok(())
        };

        // The callback can only cancel the request, so its failure is kept in `status`.
        let mut status = Ok(());
        let outcome =
            exchange::<CommandOutcome>(&self.0, request, POLL_INTERVAL, &mut |progress| {
                status = on_progress(progress);
                status.is_ok()
            });
        status?;

        // The outer error is that of the connection, and the inner one is the command's own.
        match outcome
            .transpose()
            .expect("only a failure cancels the request")
        {
            Ok(Ok(json)) => {
                serde_json::from_str(&json).map_err(|error| Failure::new(Kind::Internal, error))
            }
            Ok(Err((kind, message))) => Err(Failure::new(kind, message)),
            Err(error) => {
                let message = format!(
                    "the mirror's DuckDB has ended ({error}): try again, or see the service's log"
                );
                Err(Failure::new(Kind::Unavailable, message))
            }
        }
    }
}

/// Reads the result of a request by type. Both sides use the same struct, so this fails only if
/// they are of different versions.
pub(crate) fn parse_answer<T: DeserializeOwned>(answer: Value) -> Result<T> {
    serde_json::from_value(answer).map_err(|error| {
        let message = format!("the mirror's extension does not match this command: {error}");
        Failure::new(Kind::Internal, message)
    })
}
