//! Finds the mirror that serves a branch, and sends queries to it.

use std::io::{self, ErrorKind};
use std::time::{Duration, Instant};

use maniac_disk::os::connect_local;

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
    /// The last known state, and the time at which it expires.
    cached: (Option<Tier>, Instant),
}

impl MirrorClient {
    /// Creates a client without contacting a mirror.
    pub fn new(address: Address) -> MirrorClient {
        MirrorClient { address, cached: (None, Instant::now()) }
    }

    /// Returns the tier of the fastest mirror that is up.
    pub fn tier(&mut self) -> Option<Tier> {
        if Instant::now() >= self.cached.1 {
            let tier = Tier::ALL.into_iter().find(|tier| connect_local(&self.address.socket(*tier)).is_ok())?;
            self.cached = (Some(tier), Instant::now() + PROBE_INTERVAL);
        }
        self.cached.0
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
        let mut exchange = || -> io::Result<Result<Answer, Refusal>> {
            let stream = connect_local(&self.address.socket(tier))?;
            stream.set_read_timeout(Some(SILENCE_TIMEOUT))?;
            stream.set_write_timeout(Some(SILENCE_TIMEOUT))?;
            send(&stream, request)?;
            loop {
                match receive(&stream)? {
                    Reply::Done(outcome) => return Ok(outcome),
                    Reply::Heartbeat if should_continue() => {}
                    Reply::Heartbeat => return Ok(Err(Refusal::Unsupported("it was interrupted".into()))),
                }
            }
        };
        exchange().unwrap_or_else(|error| {
            let is_silent = matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::TimedOut);
            self.cached = (None, Instant::now() + if is_silent { BACKOFF } else { Duration::ZERO });
            Err(Refusal::Unavailable(
                if is_silent { "the mirror does not respond" } else { "the mirror is down" }.into(),
            ))
        })
    }
}
