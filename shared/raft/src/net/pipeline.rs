//! Entries on their way to another node: one request that stays open, on which the next batch goes before the last is answered.

use std::collections::VecDeque;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{Either, ready, select};
use futures_util::stream::{BoxStream, FusedStream, once, poll_fn};
use futures_util::{StreamExt, TryStreamExt};
use openraft::entry::RaftEntry;
use openraft::raft::{AppendEntriesRequest, AppendEntriesResponse, StreamAppendResult};
use openraft_rt_tokio::TokioRuntime;
use parking_lot::Mutex;
use prost::Message;
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout, timeout_at};
use tonic::Status;

use super::messages::{Append, Appended};
use super::pace::Pace;
use super::peer::{Peer, late};
use super::{Config, path, time_for};
use crate::node::Node;
use crate::point::{LogId, version};

/// Batches without an answer. While there are so many, entries gather for the next one.
const WINDOW: usize = 3;
/// The same while writers go on with a receipt, and don't wait for the disk.
const WIDE_WINDOW: usize = 32;
/// How long a batch that no commit needs waits for the next one, and how long for all of them.
const LINGER: Duration = Duration::from_millis(1);
const LONGEST: Duration = Duration::from_millis(8);
/// A batch of so many bytes gains nothing from more.
const ENOUGH: usize = 256 << 10;
/// Rounds that take longer, or are further apart, cost too little to be spared.
const QUICK: Duration = Duration::from_millis(4);
/// A disk may be slow, or the machine busy: that is no reason to send the same again.
const PATIENCE: Duration = Duration::from_secs(2);

type Batch = AppendEntriesRequest<Config>;

pub struct Pipeline {
    batches: mpsc::UnboundedSender<Append>,
    /// Never locked: openraft asks for a network that threads could share.
    answers: Mutex<BoxStream<'static, Result<Appended, Status>>>,
    unanswered: VecDeque<Sent>,
    node: Arc<Node>,
    pace: Arc<Pace>,
    /// The node is on another machine. On this one there is no wire to wait for, and processors are the limit: neither a second
    /// batch under way pays there, nor compression.
    is_far: bool,
    /// When the node has last answered quickly for entries that a majority had without it.
    spare_since: Option<Instant>,
}

struct Sent {
    previous: Option<LogId<TokioRuntime>>,
    last: Option<LogId<TokioRuntime>>,
    at: Instant,
    until: Instant,
    wants_receipt: bool,
}

impl Pipeline {
    /// The request goes out with the first batch.
    pub fn new(node: Arc<Node>, (to, peer): (u64, Peer), pace: Arc<Pace>, is_far: bool) -> Pipeline {
        let (batches, mut sent) = mpsc::unbounded_channel();
        let open = async move {
            peer.exchange::<Append, Appended>(path::APPEND, poll_fn(move |context| sent.poll_recv(context))).await
        };
        let leader = node.clone();
        let answers = once(open).try_flatten().try_filter_map(move |answer: Appended| {
            let note = |at| leader.intake.note_receipt(to, at);
            ready(answer.receipt().map(|receipt| receipt.map(note).is_none().then_some(answer)))
        });
        Pipeline {
            batches,
            answers: Mutex::new(answers.boxed()),
            unanswered: VecDeque::new(),
            node,
            pace,
            is_far,
            spare_since: None,
        }
    }

    /// How many batches may be under way.
    fn window(&self) -> usize {
        match () {
            () if self.spare_since.is_some() => 1,
            () if self.unanswered.iter().any(|sent| sent.wants_receipt) => WIDE_WINDOW,
            () if self.is_far => WINDOW,
            () => 1,
        }
    }

    /// Whether the next answer will be that of the next batch.
    pub fn is_idle(&self) -> bool {
        self.unanswered.is_empty() && !self.batches.is_closed()
    }

    /// Sends what comes until there is an answer. Nothing when all is sent and answered. After an error, or a batch that was
    /// not taken, the pipeline is of no use.
    pub async fn next<S>(&mut self, requests: &mut S) -> Result<Option<StreamAppendResult<Config>>, Status>
    where
        S: FusedStream<Item = Batch> + Unpin,
    {
        loop {
            match self.next_answer(requests).await? {
                // openraft would take it for the answer to a later batch without entries too, and so for proof that this node
                // still led when that was sent.
                Some(Ok(last)) if self.unanswered.front().is_some_and(|next| next.last == last) => (),
                answer => return Ok(answer),
            }
        }
    }

    async fn next_answer<S>(&mut self, requests: &mut S) -> Result<Option<StreamAppendResult<Config>>, Status>
    where
        S: FusedStream<Item = Batch> + Unpin,
    {
        let answer = loop {
            let request = match self.unanswered.front() {
                None if requests.is_terminated() => return Ok(None),
                None => self.gather(requests).await?,
                Some(oldest) => {
                    let is_full = self.unanswered.len() >= self.window();
                    let answer = pin!(timeout_at(oldest.until, self.answers.get_mut().try_next()));
                    if requests.is_terminated() || is_full {
                        break answer.await;
                    }
                    match select(answer, requests.next()).await {
                        Either::Left((answer, _)) => break answer,
                        Either::Right((request, _)) => request,
                    }
                }
            };
            request.map_or(Ok(()), |request| self.send(&request))?;
        };
        let answer = answer.map_err(late)??.ok_or_else(stopped)?.open()?;
        let Sent { previous, last, at, .. } = self.unanswered.pop_front().expect("it was waited for");
        if last != previous {
            let was_spare = last.is_some_and(|last| version(last.index) <= self.node.store.head());
            self.spare_since = (was_spare && at.elapsed() < QUICK).then(Instant::now);
        }
        if matches!(answer, AppendEntriesResponse::Conflict) && previous.is_none() {
            return Err(Status::invalid_argument("a conflict with the beginning of the log"));
        }
        Ok(Some(answer.into_stream_result(previous, last)))
    }

    /// Whether no commit needs a batch: it only says what is committed, or the others make a majority
    /// sooner. Should one of them stall, nothing more comes, and the batch goes.
    fn may_wait(&self, batch: &Batch) -> bool {
        let bytes: usize = batch.entries.iter().map(|entry| entry.payload.0.bytes().len()).sum();
        let is_spare = self.spare_since.is_some();
        (bytes == 0 || is_spare && bytes < ENOUGH) && self.pace.may_wait()
    }

    /// The next batch, with those that follow it soon if it may wait for them.
    async fn gather<S>(&mut self, requests: &mut S) -> Result<Option<Batch>, Status>
    where
        S: FusedStream<Item = Batch> + Unpin,
    {
        let Some(mut batch) = requests.next().await else { return Ok(None) };
        let began = Instant::now();
        self.spare_since.take_if(|since| since.elapsed() > QUICK);
        while self.may_wait(&batch) && began.elapsed() < LONGEST {
            let more = match timeout(LINGER, requests.next()).await {
                Ok(Some(more)) => more,
                Err(_) if self.node.intake.is_gathering() => continue,
                _ => break,
            };
            if more.prev_log_id != last_of(&batch) {
                return self.send(&batch).map(|()| Some(more));
            }
            batch.entries.extend(more.entries);
            batch.leader_commit = more.leader_commit;
        }
        Ok(Some(batch))
    }

    fn send(&mut self, request: &Batch) -> Result<(), Status> {
        let (mut batch, previous) = (Append::new(request, self.is_far), request.prev_log_id);
        let wants_receipt = self.node.intake.awaits_receipts();
        batch.wants_receipt = wants_receipt;
        let last = last_of(request);
        let until =
            (Instant::now() + PATIENCE).max(self.unanswered.back().map_or_else(Instant::now, |sent| sent.until));
        let (at, until) = (Instant::now(), until + time_for(batch.encoded_len()));
        self.unanswered.push_back(Sent { previous, last, at, until, wants_receipt });
        self.batches.send(batch).map_err(|_| stopped())
    }
}

fn last_of(batch: &Batch) -> Option<LogId<TokioRuntime>> {
    batch.entries.last().map(RaftEntry::log_id).or(batch.prev_log_id)
}

fn stopped() -> Status {
    Status::unavailable("the node has stopped")
}
