//! Streams committed entries to a read replica. A replica that is empty, or needs entries that the
//! log no longer has, first receives a checkpoint.
//!
//! A replica `with_history` starts from the oldest checkpoint instead of the newest.

use std::sync::Arc;
use std::time::{Duration, Instant};

use maniac_base::{Term, Version};
use maniac_log::{LogError, LogPoint};
use maniac_store::{CheckpointImage, StoreError};
use openraft_rt_tokio::TokioRuntime;
use tokio::sync::mpsc;
use tonic::Status;

use super::proto::{FeedMessage, FollowRequest};
use crate::node::Node;
use crate::storage::reader::EntryReader;
use crate::storage::state_machine::checkpoint;

/// How often an idle feed checks whether its replica has disconnected.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The pause between messages under load. Each message wakes threads on both sides, and a mirror
/// takes longer than this to apply a batch anyway.
const BATCH_DELAY: Duration = Duration::from_millis(4);

/// The stream in which a node sends committed entries to a read replica, preceded by a checkpoint
/// if the replica needs one.
pub(crate) struct Feed {
    pub node: Arc<Node>,
    pub sender: mpsc::Sender<Result<FeedMessage, Status>>,
}

/// The reason why a feed ends.
enum FeedEnd {
    Disconnected,
    Failed(Status),
}

impl<E: Into<StoreError>> From<E> for FeedEnd {
    fn from(error: E) -> FeedEnd {
        FeedEnd::Failed(Status::unavailable(error.into().to_string()))
    }
}

impl Feed {
    /// Streams from the requested position until the replica disconnects. Blocks the thread.
    pub(crate) fn run(self, since: FollowRequest) {
        if let Err(FeedEnd::Failed(status)) = self.send_from(since) {
            tracing::debug!(error = status.message(), "feed to a read replica failed");
            // The replica may have disconnected too.
            let _ = self.sender.blocking_send(Err(status));
        }
    }

    fn send_from(&self, since: FollowRequest) -> Result<(), FeedEnd> {
        let FollowRequest {
            version,
            time_ms,
            with_history,
        } = since;
        let store = &self.node.store;
        let log = self.node.log();
        let mut last = Version(version);
        // Wait until this node has the replica's version itself.
        self.wait_for_commit_after(Version(version.saturating_sub(1)))?;
        let mut reader = EntryReader::new(self.node.clone());
        // The commit time of the replica's last version shows whether both have the same history.
        if last > log.start()? && reader.point(last)?.1 != time_ms {
            let reason = "the cluster's history has diverged from the read replica's, as after a restore: delete the read replica";
            return Err(FeedEnd::Failed(Status::failed_precondition(reason)));
        }

        loop {
            let started = Instant::now();
            self.wait_for_commit_after(last)?;
            // If the next commit came at once, the cluster is under load.
            let is_busy = started.elapsed() < BATCH_DELAY / 2;

            // A store without pages has no checkpoint, but its log may create branches.
            if (last == Version(0) && store.page_size() > 0) || last < log.start()? {
                last = if with_history {
                    self.send_oldest_checkpoint()?
                } else {
                    self.send_checkpoint(checkpoint(&self.node)?)?
                };
                if last > Version(0) {
                    continue;
                }
            }

            let entries = match reader.committed::<TokioRuntime>(last) {
                // The entries were purged after the check above, so check again.
                Err(LogError::Purged { .. }) => continue,
                entries => entries?,
            };
            last = Version(last.0 + entries.len() as u64);
            let has_caught_up = last >= log.visible();
            self.send(FeedMessage::entries(&entries))?;
            if is_busy && has_caught_up {
                std::thread::sleep(BATCH_DELAY);
            }
        }
    }

    /// Waits until a version after `last` is committed.
    fn wait_for_commit_after(&self, last: Version) -> Result<(), FeedEnd> {
        while !self
            .node
            .store
            .wait_until(Some(POLL_INTERVAL), || self.node.store.head() > last)?
        {
            if self.sender.is_closed() {
                return Err(FeedEnd::Disconnected);
            }
        }
        Ok(())
    }

    /// Sends the oldest checkpoint that the log continues, or none if the log is complete.
    fn send_oldest_checkpoint(&self) -> Result<Version, FeedEnd> {
        let log = self.node.log();
        // Raft may have purged more than the store, whose entries a replica can still use.
        let start = log.start()?;
        if start == Version(0) {
            // The log begins at version 1, so the replica needs no checkpoint.
            return Ok(start);
        }
        match CheckpointImage::oldest(log, start)? {
            Some(image) => self.send_checkpoint((image.version(), Some(image))),
            None => self.send_checkpoint(checkpoint(&self.node)?),
        }
    }

    /// Sends a checkpoint's files and its end, and returns its version. A store without pages has
    /// no image.
    fn send_checkpoint(
        &self,
        (version, image): (Version, Option<CheckpointImage>),
    ) -> Result<Version, FeedEnd> {
        if let Some(image) = image {
            // The callback can only return a `StoreError`, so keep the real reason beside it.
            let mut ended = Ok(());
            // The empty list says that the replica has none of the packs.
            let sent = image.stream(self.node.log(), &[], &mut |pack, bytes| {
                self.send(FeedMessage::of_checkpoint(pack, bytes))
                    .map_err(|end| {
                        ended = Err(end);
                        StoreError::Interrupted {
                            what: "sending a checkpoint",
                        }
                    })
            });
            ended?;
            sent?;
        }
        // A read replica has no use for the term, which is unknown if the entry has been pruned.
        let last = LogPoint {
            term: Term(0),
            version,
        };
        self.send(FeedMessage::end_of_checkpoint(last))?;
        tracing::info!(%version, "checkpoint sent to a read replica");
        Ok(version)
    }

    fn send(&self, message: FeedMessage) -> Result<(), FeedEnd> {
        let message = message.encrypted_with(self.node.log().keys())?;
        self.sender
            .blocking_send(Ok(message))
            .map_err(|_| FeedEnd::Disconnected)
    }
}
