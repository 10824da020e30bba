//! Sends requests to mirrors, and finds the mirror that serves a branch.
//!
//! A mirror listens on a local socket, whose name depends on the branch and on its [`Tier`].

use std::io::{self, ErrorKind, Read, Write};
use std::time::{Duration, Instant};

use maniac_disk::os::{LocalStream, connect_local};
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::protocol::{Address, Answer, Refusal, Reply, Request, Tier, receive, send};

/// A mirror that sends nothing for this long is considered down.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(2);
/// After that timeout, no mirror is contacted for this long.
const BACKOFF: Duration = Duration::from_secs(30);
/// A mirror that was found is assumed to be up for this long, unless a request fails.
const PROBE_INTERVAL: Duration = Duration::from_secs(5);

/// The client for the mirrors of one branch. It keeps no connection open between requests.
#[derive(Clone, Copy)]
pub struct MirrorClient {
    address: Address,
    /// The tier of the mirror that was last known to be up, if any.
    tier: Option<Tier>,
    /// The time until which `tier` is used without another look for a mirror.
    valid_until: Instant,
}

impl MirrorClient {
    /// Creates a client without contacting a mirror.
    pub fn new(address: Address) -> MirrorClient {
        MirrorClient {
            address,
            tier: None,
            valid_until: Instant::now(),
        }
    }

    /// Returns the tier of the fastest mirror that is up.
    pub fn tier(&mut self) -> Option<Tier> {
        if Instant::now() >= self.valid_until {
            let tier = Tier::ALL
                .into_iter()
                .find(|tier| connect_local(&self.address.socket(*tier)).is_ok())?;
            self.tier = Some(tier);
            self.valid_until = Instant::now() + PROBE_INTERVAL;
        }
        self.tier
    }

    /// Runs a request. It calls `should_continue` at each heartbeat, and cancels the query if that
    /// returns false.
    ///
    /// # Errors
    /// Returns the mirror's refusal, `Unavailable` if the connection fails, and `Unsupported` after
    /// a cancellation.
    pub fn query(
        &mut self,
        tier: Tier,
        request: &Request,
        should_continue: &mut dyn FnMut() -> bool,
    ) -> Result<Answer, Refusal> {
        // A heartbeat asks the caller. Any other event, such as a silence, ends the request.
        let mut on_progress =
            |progress: Progress<'_>| progress == Progress::Heartbeat && should_continue();
        let outcome = exchange(
            &self.address.socket(tier),
            request,
            SILENCE_TIMEOUT,
            &mut on_progress,
        );
        let error = match outcome {
            Ok(Some(outcome)) => return outcome,
            Ok(None) => return Err(Refusal::Unsupported("it was interrupted".into())),
            Err(error) => error,
        };

        // Each request to a silent mirror would cost the timeout, so leave it alone for a while.
        self.tier = None;
        if is_timeout(&error) {
            self.valid_until = Instant::now() + BACKOFF;
            Err(Refusal::Unavailable("the mirror does not respond".into()))
        } else {
            // The connection failed at once, so looking for a mirror again is cheap.
            self.valid_until = Instant::now();
            Err(Refusal::Unavailable("the mirror is down".into()))
        }
    }
}

/// An event while a client waits for the outcome of its request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Progress<'a> {
    /// No byte has been transferred for the timeout.
    Silence,
    /// The request is still running.
    Heartbeat,
    /// The mirror has sent a part of output.
    Output(&'a [u8]),
}

/// Sends one request to a socket, and returns its outcome. If `should_continue` returns false for a
/// message, cancels the request and returns `None`.
///
/// # Errors
/// Fails if the connection does, or with a timeout if `should_continue` returns false for
/// [`Progress::Silence`]. The request may have taken effect.
pub fn exchange<Outcome: DeserializeOwned>(
    socket: &str,
    request: &impl Serialize,
    timeout: Duration,
    should_continue: &mut dyn FnMut(Progress<'_>) -> bool,
) -> io::Result<Option<Outcome>> {
    let stream = connect_local(socket)?;
    stream.set_read_timeout(Some(timeout))?;
    stream.set_write_timeout(Some(timeout))?;
    send(RetryingStream(&stream, should_continue), request)?;
    loop {
        let continues = match receive(RetryingStream(&stream, should_continue))? {
            Reply::Done(outcome) => return Ok(Some(outcome)),
            Reply::Heartbeat => should_continue(Progress::Heartbeat),
            Reply::Output(bytes) => should_continue(Progress::Output(&bytes)),
        };
        if !continues {
            return Ok(None);
        }
    }
}

/// Repeats a call that has timed out while its callback agrees, so that no partial message is lost.
struct RetryingStream<'a>(&'a LocalStream, &'a mut dyn FnMut(Progress<'_>) -> bool);

impl RetryingStream<'_> {
    fn retry(
        &mut self,
        mut call: impl FnMut(&LocalStream) -> io::Result<usize>,
    ) -> io::Result<usize> {
        loop {
            match call(self.0) {
                Err(error) if is_timeout(&error) && self.1(Progress::Silence) => {}
                outcome => return outcome,
            }
        }
    }
}

impl Read for RetryingStream<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.retry(|mut stream| stream.read(buffer))
    }
}

impl Write for RetryingStream<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.retry(|mut stream| stream.write(bytes))
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

fn is_timeout(error: &io::Error) -> bool {
    matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::TimedOut)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_timeout_within_a_message_loses_nothing() {
        let (client, mut server) = LocalStream::pair().unwrap();
        let mut frame = Vec::new();
        client
            .set_read_timeout(Some(Duration::from_millis(1)))
            .unwrap();
        send(&mut frame, &"rows").unwrap();
        let mut bytes = frame.into_iter();
        let mut send_a_byte = |_: Progress<'_>| {
            bytes
                .next()
                .is_some_and(|byte| server.write_all(&[byte]).is_ok())
        };

        // Each timeout delivers one more byte of the message.
        let message = receive::<String>(RetryingStream(&client, &mut send_a_byte)).unwrap();
        assert_eq!(message, "rows");

        // With no byte left, the callback gives up and the timeout is reported.
        let error = receive::<String>(RetryingStream(&client, &mut send_a_byte)).unwrap_err();
        assert!(is_timeout(&error));
    }
}
