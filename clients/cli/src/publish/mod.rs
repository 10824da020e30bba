//! `maniac publish`: sends the rows of `maniac_events` to a sink. See `docs/guides/events.md`.
//!
//! The sink stores the position together with the events, so the publisher has no state of its own.
//!
//! A publisher is *fenced* when another one takes over its sink. A *snapshot* is a series of events
//! with all current rows. Its mode says when one is sent: `initial` to a new sink, `when_needed`
//! also if the position is lost, `always` at each start, and `no_data` never.

#![cfg_attr(
    not(any(feature = "kafka", feature = "nats")),
    allow(dead_code, reason = "only brokers use some items")
)]

pub(crate) mod destination;
mod file;
#[cfg(feature = "kafka")]
mod kafka;
#[cfg(feature = "nats")]
mod nats;
mod position_file;
pub(crate) mod progress;
pub(crate) mod publisher;
mod sink;
#[cfg(test)]
mod tests;

use serde_json::json;

use self::destination::Destination;
use self::progress::{Counters, PublisherProgress};
use self::publisher::Publisher;
use crate::args::Publish;
use crate::context::Context;
use crate::failure::Result;
use crate::signals;

pub(crate) fn run(context: &Context, args: &Publish) -> Result {
    let destination = Destination::parse(&args.url)?;
    let progress = PublisherProgress::new(context, None);
    match Publisher::open(context, args, progress.clone(), None)?.run(&destination) {
        // Without --once, a signal is the normal way to end.
        Err(_) if !args.once && signals::check().is_err() => Ok(()),
        // The summary is omitted on standard output, where it would mix with the events.
        Ok(()) if !matches!(destination, Destination::Stdout) => {
            let Counters {
                events, version, ..
            } = *progress.counters();
            let text = format!(
                "Published {events} events, up to version {}.",
                version.unwrap_or(0)
            );
            context
                .output
                .done(&text, &json!({"events": events, "version": version}))
        }
        outcome => outcome,
    }
}
