//! Implements openraft's log storage on the store's own log.
//!
//! Entries are written immediately, so they can be replicated while an fsync is in progress. The
//! next fsync covers all entries that arrived in the meantime (group commit).
//!
//! All appends go through the [`LeaderAppender`](crate::LeaderAppender), because the leader's
//! writers also append entries themselves, ahead of Raft.

use std::io;
use std::sync::Arc;

use maniac_base::{Term, Version};
use maniac_log::{Ballot, LogPoint, TruncationCount};
use openraft::async_runtime::AsyncRuntime;
use openraft::entry::RaftEntry;
use openraft::impls::leader_id_std::LeaderId;
use openraft::storage::{IOFlushed, RaftLogStorage};
use openraft::type_config::alias::{EntryOf, VoteOf};
use openraft::{LogState, OptionalSend};
use parking_lot::Mutex;

use super::appender::LARGE_APPEND_BYTES;
use crate::node::Node;
use crate::storage::point::{LogId, log_id, point};
use crate::storage::reader::{EntryReader, point_at};
use crate::storage::worker::run;
use crate::types::TypeConfig;

/// openraft's log storage for a [`Node`].
pub struct LogStore<R: AsyncRuntime> {
    node: Arc<Node>,
    /// The newest entry that Raft knows of, if there is one.
    last: Option<LogPoint>,
    waiting: Arc<Mutex<PendingSync<R>>>,
}

/// Appends that are waiting for an fsync.
struct PendingSync<R: AsyncRuntime> {
    callbacks: Vec<IOFlushed<TypeConfig<R>>>,
    version: Version,
    truncations: TruncationCount,
}

impl<R: AsyncRuntime> LogStore<R> {
    /// Opens the node's log for Raft.
    ///
    /// # Errors
    /// Fails if the last entry cannot be read.
    pub fn new(node: Arc<Node>) -> io::Result<LogStore<R>> {
        let waiting = PendingSync {
            callbacks: Vec::new(),
            version: Version(0),
            truncations: TruncationCount::default(),
        };
        let waiting = Arc::new(Mutex::new(waiting));
        let mut store = LogStore {
            node,
            last: None,
            waiting,
        };
        store.reload_end()?;
        Ok(store)
    }

    /// Reads the log's last entry and resets the appender to it.
    fn reload_end(&mut self) -> io::Result<()> {
        let start = self.node.log().start().map_err(io::Error::other)?;
        let end = self.node.store.last_written();
        let (last, time_ms) = if end > start {
            let (point, time_ms) = EntryReader::new(self.node.clone())
                .point(end)
                .map_err(io::Error::other)?;
            (Some(point), time_ms)
        } else {
            // The log has no entries, so the saved state and the store supply both values.
            self.node.store.refresh().map_err(io::Error::other)?;
            let point = point_at(&self.node, end).map_err(io::Error::other)?;
            (point, self.node.store.last_time_ms())
        };
        self.last = last;
        self.node.appender.reset_end(end, time_ms);
        Ok(())
    }

    /// Adds `callback` to the next fsync, and schedules that fsync if necessary.
    fn sync(
        &self,
        callback: IOFlushed<TypeConfig<R>>,
        version: Version,
        truncations: TruncationCount,
    ) {
        let is_first = {
            let mut waiting = self.waiting.lock();
            waiting.version = version;
            waiting.truncations = truncations;
            waiting.callbacks.push(callback);
            waiting.callbacks.len() == 1
        };
        if !is_first {
            // An fsync is scheduled and has not started, so it will cover this append too.
            return;
        }

        let node = self.node.clone();
        let waiting = self.waiting.clone();
        self.node.worker.submit(Box::new(move || {
            let mut pending = waiting.lock();
            let callbacks = std::mem::take(&mut pending.callbacks);
            let version = pending.version;
            let truncations = pending.truncations;
            drop(pending);

            let outcome = node
                .log()
                .durable_to(version, truncations)
                .map_err(|error| error.to_string());
            for callback in callbacks {
                callback.io_completed(outcome.clone().map_err(io::Error::other));
            }
        }));
    }
}

impl<R: AsyncRuntime> Drop for LogStore<R> {
    fn drop(&mut self) {
        self.node.appender.abandon();
    }
}

impl<R: AsyncRuntime> RaftLogStorage<TypeConfig<R>> for LogStore<R> {
    type LogReader = EntryReader;

    async fn get_log_state(&mut self) -> io::Result<LogState<TypeConfig<R>>> {
        let purged = self.node.purged().map_err(io::Error::other)?;
        // If all entries are purged, the purge point is the end of the log.
        let last = self
            .last
            .filter(|last| purged.is_none_or(|purged| purged.version < last.version))
            .or(purged);
        Ok(LogState {
            last_purged_log_id: purged.map(log_id::<R>),
            last_log_id: last.map(log_id::<R>),
        })
    }

    async fn get_log_reader(&mut self) -> EntryReader {
        EntryReader::new(self.node.clone())
    }

    async fn save_vote(&mut self, vote: &VoteOf<TypeConfig<R>>) -> io::Result<()> {
        let LeaderId {
            term,
            voted_for: node,
        } = vote.leader_id;
        let vote = Ballot {
            term: Term(term),
            node,
            elected: vote.committed,
        };
        // A new term discards the entries written ahead of Raft, which moves the log's end.
        if self.node.appender.enter_term(vote.term)? {
            self.reload_end()?;
        }
        self.node
            .update_state(move |state| state.vote = Some(vote))
            .await
    }

    /// Saves nothing. It uses the notice to make entries visible before the state machine does.
    async fn save_committed(&mut self, committed: Option<LogId<R>>) -> io::Result<()> {
        if let Some(committed) = committed {
            self.node.appender.publish(point::<R>(&committed).version);
        }
        Ok(())
    }

    async fn append<I>(&mut self, entries: I, callback: IOFlushed<TypeConfig<R>>) -> io::Result<()>
    where
        I: IntoIterator<Item = EntryOf<TypeConfig<R>>> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let entries: Vec<_> = entries.into_iter().collect();
        let (Some(first), Some(last)) = (entries.first(), entries.last()) else {
            callback.io_completed(Ok(()));
            return Ok(());
        };
        let first = point::<R>(&first.log_id());
        let last = point::<R>(&last.log_id());
        let before = Version(first.version.0 - 1);
        if self.last.is_none() && before > Version(0) {
            // An empty log starts at the first index that Raft gives it.
            self.node
                .log()
                .replica()
                .reset_after(before)
                .map_err(io::Error::other)?;
            // No earlier entry is known, so there is no commit time either.
            self.node.appender.reset_end(before, 0);
        }

        let copy =
            |entry: EntryOf<TypeConfig<R>>| (point::<R>(&entry.log_id()).term, entry.payload.0);
        let copies: Vec<_> = entries.into_iter().map(copy).collect();
        let accept = || self.node.appender.accept(before, &copies);
        let bytes: usize = copies.iter().map(|(_, copy)| copy.bytes().len()).sum();
        let truncations = if bytes > LARGE_APPEND_BYTES {
            // A large append takes long, so move the runtime's other tasks to another thread.
            tokio::task::block_in_place(accept)
        } else {
            accept()
        }?;
        self.last = Some(last);
        self.sync(callback, last.version, truncations);
        Ok(())
    }

    async fn truncate_after(&mut self, last: Option<LogId<R>>) -> io::Result<()> {
        let node = self.node.clone();
        let version = last.map_or(Version(0), |last| point::<R>(&last).version);
        tracing::info!(after = %version, "truncating entries that conflict with the leader");
        run(&*self.node.worker, move || {
            node.log()
                .replica()
                .truncate_after(version)
                .map_err(io::Error::other)
        })
        .await?;
        self.reload_end()
    }

    async fn purge(&mut self, id: LogId<R>) -> io::Result<()> {
        let purged = point::<R>(&id);
        self.node
            .update_state(move |state| state.purged = Some(purged))
            .await?;
        tracing::debug!(version = %purged.version, "Raft log purged");
        if purged.version > self.node.store.last_written() {
            // A snapshot from the leader supersedes the whole log.
            let node = self.node.clone();
            run(&*self.node.worker, move || {
                node.log()
                    .replica()
                    .reset_after(purged.version)
                    .map_err(io::Error::other)
            })
            .await?;
        }
        if self.last.is_none_or(|last| last.version < purged.version) {
            self.reload_end()?;
        }
        Ok(())
    }
}
