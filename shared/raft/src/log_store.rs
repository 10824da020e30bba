//! The store's log as openraft's.
//!
//! ```text
//!   append ──write──> Log                    worker:  fsync ── tells all who wait ── fsync ── ...
//!        └─ waits for the disk ────────────>
//! ```
//!
//! Entries are written at once, so that they can be read and sent to others, while one fsync is under way for those in
//! front of them. The next one is for all that came meanwhile.

use std::io;
use std::sync::Arc;

use maniac_base::{Term, Version};
use maniac_log::{Ballot, LogPoint, Losses};
use openraft::async_runtime::AsyncRuntime;
use openraft::entry::RaftEntry;
use openraft::impls::leader_id_std::LeaderId;
use openraft::storage::{IOFlushed, RaftLogStorage};
use openraft::type_config::alias::{EntryOf, VoteOf};
use openraft::{LogState, OptionalSend};
use parking_lot::Mutex;

use crate::intake::LONG;
use crate::node::Node;
use crate::point::{LogId, log_id, point};
use crate::reader::{Reader, point_at};
use crate::types::Types;
use crate::worker::run;

pub struct LogStore<R: AsyncRuntime> {
    node: Arc<Node>,
    /// The newest entry that Raft knows of, if there is one.
    last: Option<LogPoint>,
    waiting: Arc<Mutex<Waiting<R>>>,
}

/// Appends that wait for the disk.
struct Waiting<R: AsyncRuntime> {
    callbacks: Vec<IOFlushed<Types<R>>>,
    version: Version,
    losses: Losses,
}

impl<R: AsyncRuntime> LogStore<R> {
    pub fn new(node: Arc<Node>) -> io::Result<LogStore<R>> {
        let waiting = Waiting { callbacks: Vec::new(), version: Version(0), losses: Losses::default() };
        let waiting = Arc::new(Mutex::new(waiting));
        let mut store = LogStore { node, last: None, waiting };
        store.look_at_end()?;
        Ok(store)
    }

    /// Finds out what the log ends with.
    fn look_at_end(&mut self) -> io::Result<()> {
        let (start, end) = (self.node.log().start().map_err(io::Error::other)?, self.node.log().head().written());
        let (last, time_ms) = match end > start {
            true => Reader::new(self.node.clone())
                .point(end)
                .map(|(point, time_ms)| (Some(point), time_ms))
                .map_err(io::Error::other)?,
            false => {
                self.node.store.refresh().map_err(io::Error::other)?;
                (point_at(&self.node, end).map_err(io::Error::other)?, self.node.store.last_time_ms())
            }
        };
        self.last = last;
        self.node.intake.ends_with(end, time_ms);
        Ok(())
    }

    /// Has everything up to the newest entry brought to the disk, unless that is going to happen.
    fn sync(&self, callback: IOFlushed<Types<R>>, version: Version, losses: Losses) {
        let is_first = {
            let mut waiting = self.waiting.lock();
            (waiting.version, waiting.losses) = (version, losses);
            waiting.callbacks.push(callback);
            waiting.callbacks.len() == 1
        };
        if is_first {
            let (node, waiting) = (self.node.clone(), self.waiting.clone());
            self.node.worker.begin(Box::new(move || {
                let (callbacks, version, losses) = {
                    let mut waiting = waiting.lock();
                    (std::mem::take(&mut waiting.callbacks), waiting.version, waiting.losses)
                };
                let outcome = node.log().durable_to(version, losses).map_err(|error| error.to_string());
                for callback in callbacks {
                    callback.io_completed(outcome.clone().map_err(io::Error::other));
                }
            }));
        }
    }
}

impl<R: AsyncRuntime> Drop for LogStore<R> {
    fn drop(&mut self) {
        self.node.intake.give_up();
    }
}

impl<R: AsyncRuntime> RaftLogStorage<Types<R>> for LogStore<R> {
    type LogReader = Reader;

    async fn get_log_state(&mut self) -> io::Result<LogState<Types<R>>> {
        let purged = self.node.purged().map_err(io::Error::other)?;
        let last = self.last.filter(|last| purged.is_none_or(|purged| purged.version < last.version)).or(purged);
        Ok(LogState { last_purged_log_id: purged.map(log_id::<R>), last_log_id: last.map(log_id::<R>) })
    }

    async fn get_log_reader(&mut self) -> Reader {
        Reader::new(self.node.clone())
    }

    async fn save_vote(&mut self, vote: &VoteOf<Types<R>>) -> io::Result<()> {
        let LeaderId { term, voted_for: node } = vote.leader_id;
        let vote = Ballot { term: Term(term), node, elected: vote.committed };
        if self.node.intake.enter(vote.term)? {
            self.look_at_end()?;
        }
        self.node.change(move |state| state.vote = Some(vote)).await
    }

    async fn save_committed(&mut self, committed: Option<LogId<R>>) -> io::Result<()> {
        committed.into_iter().for_each(|committed| self.node.intake.show(point::<R>(&committed).version));
        Ok(())
    }

    async fn append<I>(&mut self, entries: I, callback: IOFlushed<Types<R>>) -> io::Result<()>
    where
        I: IntoIterator<Item = EntryOf<Types<R>>> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let entries: Vec<_> = entries.into_iter().collect();
        let (Some(first), Some(last)) = (entries.first(), entries.last()) else {
            callback.io_completed(Ok(()));
            return Ok(());
        };
        let (first, last) = (point::<R>(&first.log_id()), point::<R>(&last.log_id()));
        let before = Version(first.version.0 - 1);
        if self.last.is_none() && before > Version(0) {
            // A log that has never held anything begins wherever it is told to.
            self.node.log().begin_behind(before).map_err(io::Error::other)?;
            self.node.intake.ends_with(before, 0);
        }
        let copy = |entry: EntryOf<Types<R>>| (point::<R>(&entry.log_id()).term, entry.payload.0);
        let copies: Vec<_> = entries.into_iter().map(copy).collect();
        let order = || self.node.intake.order(before, &copies);
        // Another thread takes the place of the node's meanwhile.
        let is_long = copies.iter().map(|(_, copy)| copy.bytes().len()).sum::<usize>() > LONG;
        let losses = if is_long { tokio::task::block_in_place(order) } else { order() }?;
        self.last = Some(last);
        self.sync(callback, last.version, losses);
        Ok(())
    }

    async fn truncate_after(&mut self, last: Option<LogId<R>>) -> io::Result<()> {
        let (node, version) = (self.node.clone(), last.map_or(Version(0), |last| point::<R>(&last).version));
        run(&*self.node.worker, move || node.log().truncate_after(version).map_err(io::Error::other)).await?;
        self.look_at_end()
    }

    async fn purge(&mut self, id: LogId<R>) -> io::Result<()> {
        let purged = point::<R>(&id);
        self.node.change(move |state| state.purged = Some(purged)).await?;
        if purged.version > self.node.log().head().written() {
            // What is there in front of a snapshot from another node.
            let node = self.node.clone();
            run(&*self.node.worker, move || node.log().begin_behind(purged.version).map_err(io::Error::other)).await?;
        }
        if self.last.is_none_or(|last| last.version < purged.version) {
            self.look_at_end()?;
        }
        Ok(())
    }
}
