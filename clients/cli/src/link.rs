//! Carries calls in both directions between `maniac run` and its worker, as lines of JSON.
//!
//! Each call has a number, which its reply repeats. [`mod@crate::run`] describes the two processes.

use std::collections::HashMap;
use std::io::{BufRead, BufReader, Write};
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{self, RecvTimeoutError, Sender};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::{Duration, Instant};

use maniac_base::Kind;
use maniac_disk::threads;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::database::lease::LeaseAction;
use crate::failure::{Failure, Result};
use crate::signals;

/// A caller that waits for a reply checks its stop at this interval.
const STOP_INTERVAL: Duration = Duration::from_millis(50);

/// The link to `maniac run`, if this process is its worker.
pub(crate) static PARENT: OnceLock<Arc<Link>> = OnceLock::new();

/// A call that `maniac run` answers.
#[derive(Deserialize, Serialize)]
pub(crate) enum ToParent {
    /// Returns the worker's assignment.
    Assignment,
    /// Returns the result of `_maniac_remote_lease`.
    Lease {
        url: String,
        options: Option<String>,
        store: PathBuf,
        action: LeaseAction,
    },
    /// Asks for the application's start, and returns after it.
    Prepared { is_offline: bool },
    /// Reports the outcome with which the worker is about to exit.
    Finished(Result),
}

/// A call that the worker answers.
#[derive(Deserialize, Serialize)]
pub(crate) enum ToWorker {
    /// Returns the status, the media type and the body of the dashboard's response.
    Http {
        target: String,
        is_authenticated: bool,
    },
    /// Fails if a successor would miss commits.
    CheckHandover,
    /// Makes the worker upload the last commits and exit. After a signal, it outwaits an outage.
    Stop { is_signalled: bool },
}

#[derive(Deserialize, Serialize)]
enum Message<Call> {
    Call(u64, Call),
    Reply(u64, Result<Value>),
}

type Callers = Option<HashMap<u64, Sender<Result<Value>>>>;

/// One end of the connection. Any number of threads may call at once.
pub(crate) struct Link {
    output: Mutex<UnixStream>,
    /// The calls that await a reply, or `None` once the other process has ended.
    callers: Mutex<Callers>,
    next_id: AtomicU64,
}

impl Link {
    /// Answers each incoming call on a thread of its own, because a call may wait for a bucket.
    /// `on_close` runs when the other process has ended.
    pub(crate) fn start<Call: DeserializeOwned + Send + 'static>(
        stream: UnixStream,
        answer: impl Fn(Call) -> Result<Value> + Send + Sync + 'static,
        on_close: impl FnOnce() + Send + 'static,
    ) -> Result<Arc<Link>> {
        let input = BufReader::new(stream.try_clone()?);
        let answer = Arc::new(answer);
        let link = Arc::new(Link {
            output: stream.into(),
            callers: Some(HashMap::new()).into(),
            next_id: 0.into(),
        });
        let receiver = link.clone();
        threads::spawn("maniac-link", move || {
            // The end of the input, or a line that is not a message, ends the link.
            let messages = input
                .lines()
                .map_while(|line| serde_json::from_str(&line.ok()?).ok());
            for message in messages {
                match message {
                    Message::Call(id, call) => {
                        let replier = receiver.clone();
                        let answer = answer.clone();
                        if let Err(error) =
                            threads::spawn("maniac-call", move || replier.reply(id, answer(call)))
                        {
                            receiver.reply(id, Err(error.into()));
                        }
                    }
                    Message::Reply(id, reply) => receiver.deliver(id, reply),
                }
            }
            // Dropping the senders makes all waiting calls fail.
            *receiver.callers() = None;
            on_close();
        })?;
        Ok(link)
    }

    /// Passes a reply to the thread that has made the call.
    fn deliver(&self, id: u64, reply: Result<Value>) {
        let mut callers = self.callers();
        if let Some(callers) = callers.as_mut()
            && let Some(caller) = callers.remove(&id)
        {
            // This fails if the caller has stopped waiting, and the reply is then not needed.
            let _ = caller.send(reply);
        }
    }

    /// Waits for the reply, the timeout or this thread's stop. A failed call may still take effect.
    pub(crate) fn call<T: DeserializeOwned>(
        &self,
        call: impl Serialize,
        timeout: Duration,
    ) -> Result<T> {
        let id = self.next_id.fetch_add(1, Ordering::Relaxed);
        let (sender, replies) = mpsc::channel();
        let start = Instant::now();
        let silence = || Failure::new(Kind::Unavailable, "the worker does not answer");
        self.callers()
            .as_mut()
            .ok_or_else(silence)?
            .insert(id, sender);
        self.send(&Message::Call(id, call));
        loop {
            match replies.recv_timeout(STOP_INTERVAL) {
                Ok(reply) => {
                    return serde_json::from_value(reply?)
                        .map_err(|error| Failure::new(Kind::Internal, error));
                }
                // The wait is divided, so that a request to stop this thread ends it early.
                Err(RecvTimeoutError::Timeout) if start.elapsed() < timeout => signals::check()?,
                // The timeout has passed, or the other process has ended.
                Err(_) => return Err(silence()),
            }
        }
    }

    /// Makes a call, and ignores its reply.
    pub(crate) fn notify(&self, call: impl Serialize) {
        let id = self.next_id.fetch_add(1, Ordering::Relaxed);
        self.send(&Message::Call(id, call));
    }

    fn reply(&self, id: u64, reply: Result<Value>) {
        self.send(&Message::<()>::Reply(id, reply));
    }

    fn send(&self, message: &Message<impl Serialize>) {
        let mut output = self.output.lock().unwrap_or_else(PoisonError::into_inner);
        if output
            .write_all(format!("{}\n", json!(message)).as_bytes())
            .is_err()
        {
            // This ends the readers on both sides, and so all calls.
            let _ = output.shutdown(std::net::Shutdown::Both);
        }
    }

    fn callers(&self) -> MutexGuard<'_, Callers> {
        self.callers.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
