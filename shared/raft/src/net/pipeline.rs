//! Entries on their way to another node: one request that stays open, on which the next batch goes before the last is answered.

use std::collections::VecDeque;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{Either, select};
use futures_util::stream::{BoxStream, FusedStream, once, poll_fn};
use futures_util::{StreamExt, TryStreamExt};
use openraft::entry::RaftEntry;
use openraft::raft::{AppendEntriesRequest, AppendEntriesResponse, StreamAppendResult};
use openraft_rt_tokio::TokioRuntime;
use parking_lot::Mutex;
use prost::Message;
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout_at};
use tonic::Status;

use super::messages::{Append, Appended};
use super::pace::Pace;
use super::peer::{Peer, late};
use super::{Config, path, time_for};
use crate::node::LINGER;
use crate::point::LogId;

/// Batches without an answer. While there are so many, entries gather for the next one.
const WINDOW: usize = 3;
/// A disk may be slow, or the machine busy: that is no reason to send the same again.
const PATIENCE: Duration = Duration::from_secs(2);

type Batch = AppendEntriesRequest<Config>;

pub struct Pipeline {
    batches: mpsc::UnboundedSender<Append>,
    /// Never locked: openraft asks for a network that threads could share.
    answers: Mutex<BoxStream<'static, Result<Appended, Status>>>,
    unanswered: VecDeque<Sent>,
    pace: Arc<Pace>,
    /// The node is on another machine. On this one there is no wire to wait for, and processors are the limit: neither a second
    /// batch under way pays there, nor compression.
    is_far: bool,
}

struct Sent {
    previous: Option<LogId<TokioRuntime>>,
    last: Option<LogId<TokioRuntime>>,
    until: Instant,
}

impl Pipeline {
    /// The request goes out with the first batch.
    pub fn new(peer: Peer, pace: Arc<Pace>, is_far: bool) -> Pipeline {
        let (batches, mut sent) = mpsc::unbounded_channel();
        let open = async move {
            peer.exchange::<Append, Appended>(path::APPEND, poll_fn(move |context| sent.poll_recv(context))).await
        };
        let answers = Mutex::new(once(open).try_flatten().boxed());
        Pipeline { batches, answers, unanswered: VecDeque::new(), pace, is_far }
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
                    let answer = pin!(timeout_at(oldest.until, self.answers.get_mut().try_next()));
                    if requests.is_terminated() || !self.is_far || self.unanswered.len() >= WINDOW {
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
        let Sent { previous, last, .. } = self.unanswered.pop_front().expect("it was waited for");
        if matches!(answer, AppendEntriesResponse::Conflict) && previous.is_none() {
            return Err(Status::invalid_argument("a conflict with the beginning of the log"));
        }
        Ok(Some(answer.into_stream_result(previous, last)))
    }

    /// The next batch, with those that follow it soon.
    async fn gather<S>(&mut self, requests: &mut S) -> Result<Option<Batch>, Status>
    where
        S: FusedStream<Item = Batch> + Unpin,
    {
        let Some(mut batch) = requests.next().await else { return Ok(None) };
        let until = Instant::now() + LINGER;
        while self.pace.may_wait(&batch) && Instant::now() < until {
            let Ok(Some(more)) = timeout_at(until, requests.next()).await else { break };
            if more.prev_log_id != last_of(&batch) {
                return self.send(&batch).map(|()| Some(more));
            }
            batch.entries.extend(more.entries);
            batch.leader_commit = more.leader_commit;
        }
        Ok(Some(batch))
    }

    fn send(&mut self, request: &Batch) -> Result<(), Status> {
        let (batch, previous) = (Append::new(request, self.is_far), request.prev_log_id);
        let last = last_of(request);
        let until =
            (Instant::now() + PATIENCE).max(self.unanswered.back().map_or_else(Instant::now, |sent| sent.until));
        self.unanswered.push_back(Sent { previous, last, until: until + time_for(batch.encoded_len()) });
        self.batches.send(batch).map_err(|_| stopped())
    }
}

fn last_of(batch: &Batch) -> Option<LogId<TokioRuntime>> {
    batch.entries.last().map(RaftEntry::log_id).or(batch.prev_log_id)
}

fn stopped() -> Status {
    Status::unavailable("the node has stopped")
}
