//! Pipelines AppendEntries requests to one follower over a single gRPC stream.
//!
//! A follower is *spare* if the others form a quorum without it, so its entries may be delayed and
//! sent in larger batches. The *window* is the number of batches in flight.

use std::collections::VecDeque;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{Either, ready, select};
use futures_util::stream::{BoxStream, FusedStream, once, poll_fn};
use futures_util::{StreamExt, TryStreamExt};
use openraft::entry::RaftEntry;
use openraft::raft::{AppendEntriesRequest, AppendResult};
use openraft_rt_tokio::TokioRuntime;
use parking_lot::Mutex;
use prost::Message;
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout, timeout_at};
use tonic::Status;

use super::pace::BatchPacer;
use super::peer::{Peer, timed_out};
use super::proto::{AppendRequest, AppendResponse};
use super::{Config, transfer_time};
use crate::node::Node;
use crate::storage::point::{LogId, version};

/// The maximum number of batches in flight. Further entries accumulate for the next batch.
const WINDOW: usize = 3;
/// The window after a round trip of more than `SLOW_ROUND_TRIP`, also through a local tunnel.
const DISTANT_WINDOW: usize = 8;
const SLOW_ROUND_TRIP: Duration = Duration::from_millis(30);
/// The window while writers wait only for receipts, not for an fsync.
const WIDE_WINDOW: usize = 32;
/// How long a batch that no commit is waiting for is delayed for the next request.
const LINGER: Duration = Duration::from_millis(1);
/// The limit on the total delay of such a batch.
const MAX_DELAY: Duration = Duration::from_millis(8);
/// A batch of this size is sent without delay.
const FULL_BATCH_BYTES: usize = 256 << 10;
/// Batching is worthwhile only if round trips, and the gaps between them, are shorter than this.
const FAST_ROUND_TRIP: Duration = Duration::from_millis(4);
/// The timeout is generous, because resending does not help against a slow disk or a busy machine.
const TIMEOUT: Duration = Duration::from_secs(2);

type Batch = AppendEntriesRequest<Config>;

pub(crate) struct Pipeline {
    batches: mpsc::UnboundedSender<AppendRequest>,
    /// The mutex is never locked. It only makes the type `Sync`, as openraft requires.
    responses: Mutex<BoxStream<'static, Result<AppendResponse, Status>>>,
    in_flight: VecDeque<SentBatch>,
    node: Arc<Node>,
    pace: Arc<BatchPacer>,
    /// The follower is on another machine. Over loopback the CPU is the bottleneck, so neither
    /// pipelining nor compression helps.
    is_remote: bool,
    /// The time that the last response took.
    round_trip: Duration,
    /// When the follower last responded quickly for entries that were committed without it.
    spare_since: Option<Instant>,
}

struct SentBatch {
    previous: Option<LogId<TokioRuntime>>,
    last: Option<LogId<TokioRuntime>>,
    at: Instant,
    deadline: Instant,
    wants_receipt: bool,
}

impl Pipeline {
    /// Creates a pipeline. The stream is opened with the first batch.
    pub(crate) fn new(
        node: Arc<Node>,
        (to, peer): (u64, Peer),
        pace: Arc<BatchPacer>,
        is_remote: bool,
    ) -> Pipeline {
        let (batches, mut sent) = mpsc::unbounded_channel();
        let open = async move {
            peer.append(poll_fn(move |context| sent.poll_recv(context)))
                .await
        };
        let leader = node.clone();
        let responses = once(open)
            .try_flatten()
            .try_filter_map(move |response: AppendResponse| {
                // A receipt does not answer a batch, so record it and do not pass it on.
                ready(match response.receipt() {
                    Ok(Some(at)) => {
                        leader.appender.record_receipt(to, at);
                        Ok(None)
                    }
                    Ok(None) => Ok(Some(response)),
                    Err(status) => Err(status),
                })
            });
        Pipeline {
            batches,
            responses: Mutex::new(responses.boxed()),
            in_flight: VecDeque::new(),
            node,
            pace,
            is_remote,
            round_trip: Duration::ZERO,
            spare_since: None,
        }
    }

    /// Returns the number of batches that may be in flight.
    fn window(&self) -> usize {
        if self.spare_since.is_some() {
            1
        } else if self.in_flight.iter().any(|sent| sent.wants_receipt) {
            WIDE_WINDOW
        } else if self.round_trip > SLOW_ROUND_TRIP {
            DISTANT_WINDOW
        } else if self.is_remote {
            WINDOW
        } else {
            1
        }
    }

    /// Returns true if the stream is open and no batch is in flight.
    pub(crate) fn is_idle(&self) -> bool {
        self.in_flight.is_empty() && !self.batches.is_closed()
    }

    /// Sends requests until a response arrives. Returns `None` once all requests are answered.
    /// After an error or a rejected batch, the pipeline must be discarded.
    pub(crate) async fn next<S>(
        &mut self,
        requests: &mut S,
    ) -> Result<Option<AppendResult<Config>>, Status>
    where
        S: FusedStream<Item = Batch> + Unpin,
    {
        loop {
            match self.next_response(requests).await? {
                // Skip this response. openraft would also match it to the following heartbeat, and
                // wrongly take it as proof of leadership at the time of that heartbeat.
                Some(Ok(last)) if self.in_flight.front().is_some_and(|next| next.last == last) => {}
                response => return Ok(response),
            }
        }
    }

    /// Sends requests while the window has room, and returns the response to the oldest batch.
    async fn next_response<S>(
        &mut self,
        requests: &mut S,
    ) -> Result<Option<AppendResult<Config>>, Status>
    where
        S: FusedStream<Item = Batch> + Unpin,
    {
        let response = loop {
            let request = match self.in_flight.front() {
                None if requests.is_terminated() => return Ok(None),
                None => self.next_batch(requests).await?,
                Some(oldest) => {
                    let is_full = self.in_flight.len() >= self.window();
                    let response = pin!(timeout_at(
                        oldest.deadline,
                        self.responses.get_mut().try_next()
                    ));
                    if requests.is_terminated() || is_full {
                        break response.await;
                    }
                    match select(response, requests.next()).await {
                        Either::Left((response, _)) => break response,
                        Either::Right((request, _)) => request,
                    }
                }
            };
            if let Some(request) = request {
                self.send(&request)?;
            }
        };

        // Responses arrive in order, so this one answers the oldest batch.
        let response = response.map_err(timed_out)??.ok_or_else(stopped)?;
        let SentBatch {
            previous, last, at, ..
        } = self.in_flight.pop_front().expect("a batch is in flight");
        self.round_trip = at.elapsed();
        // Only a batch with entries shows whether they were committed without this follower.
        if last != previous {
            let was_spare = last.is_some_and(|last| version(last.index) <= self.node.store.head());
            self.spare_since = (was_spare && at.elapsed() < FAST_ROUND_TRIP).then(Instant::now);
        }
        response.validate(previous, last).map(Some)
    }

    /// Returns true if no commit is waiting for the batch: it has no entries, or faster followers
    /// form a quorum. If one of those stalls, requests stop arriving and the batch is sent.
    fn may_delay(&self, batch: &Batch) -> bool {
        let bytes: usize = batch
            .entries
            .iter()
            .map(|entry| entry.payload.0.bytes().len())
            .sum();
        let is_spare = self.spare_since.is_some();
        (bytes == 0 || (is_spare && bytes < FULL_BATCH_BYTES)) && self.pace.may_delay()
    }

    /// Returns the next batch, merged with the requests that follow soon if it may be delayed.
    async fn next_batch<S>(&mut self, requests: &mut S) -> Result<Option<Batch>, Status>
    where
        S: FusedStream<Item = Batch> + Unpin,
    {
        let Some(mut batch) = requests.next().await else {
            return Ok(None);
        };
        let started = Instant::now();
        // A follower stays spare only while that is confirmed again and again.
        self.spare_since
            .take_if(|since| since.elapsed() > FAST_ROUND_TRIP);
        while self.may_delay(&batch) && started.elapsed() < MAX_DELAY {
            let more = match timeout(LINGER, requests.next()).await {
                Ok(Some(more)) => more,
                // Entries are written that Raft has not seen yet, so another request will follow.
                Err(_) if self.node.appender.has_unsubmitted() => continue,
                _ => break,
            };
            if more.prev_log_id != last_of(&batch) {
                // The two requests are not contiguous, so they cannot be merged.
                self.send(&batch)?;
                return Ok(Some(more));
            }
            batch.entries.extend(more.entries);
            batch.leader_commit = more.leader_commit;
        }
        Ok(Some(batch))
    }

    fn send(&mut self, request: &Batch) -> Result<(), Status> {
        let mut batch = AppendRequest::new(request, self.is_remote);
        let previous = request.prev_log_id;
        let wants_receipt = self.node.appender.awaits_receipts();
        batch.wants_receipt = wants_receipt;
        let last = last_of(request);

        // This batch queues behind the earlier ones, so its deadline is never before theirs.
        let timeout_ends = Instant::now() + TIMEOUT;
        let previous_deadline = self
            .in_flight
            .back()
            .map_or_else(Instant::now, |sent| sent.deadline);
        let at = Instant::now();
        let deadline = timeout_ends.max(previous_deadline) + transfer_time(batch.encoded_len());
        self.in_flight.push_back(SentBatch {
            previous,
            last,
            at,
            deadline,
            wants_receipt,
        });
        self.batches.send(batch).map_err(|_| stopped())
    }
}

/// Returns the id of a batch's last entry, or for a heartbeat that of the entry before it.
fn last_of(batch: &Batch) -> Option<LogId<TokioRuntime>> {
    batch
        .entries
        .last()
        .map(RaftEntry::log_id)
        .or(batch.prev_log_id)
}

fn stopped() -> Status {
    Status::unavailable("the node has stopped")
}
