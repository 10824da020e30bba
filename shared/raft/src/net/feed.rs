//! What is committed, for copies of the store that are no nodes.
//!
//! ```text
//!   log   1 2 3 4 5 6 7 8          a copy that ends with 5 gets 6, 7, 8, and what is committed later;
//!               └ kept from here   one that ends with 2, or has nothing yet, first gets a checkpoint
//! ```

use std::sync::Arc;
use std::time::{Duration, Instant};

use maniac_base::{Term, Version};
use maniac_log::{LogError, LogPoint};
use maniac_store::StoreError;
use openraft_rt_tokio::TokioRuntime;
use tokio::sync::mpsc;
use tonic::Status;

use super::messages::{News, Since};
use crate::machine::checkpoint;
use crate::node::Node;
use crate::reader::{Reader, point_at};

/// How often it is noticed that nobody listens any more, while nothing is committed.
const LOOK: Duration = Duration::from_secs(1);

/// Entries gather for so long behind a message that has followed another one at once. Each message wakes threads on both
/// sides, and a mirror needs longer than this for a batch anyway.
const GATHER: Duration = Duration::from_millis(4);

pub struct Feed {
    pub node: Arc<Node>,
    pub sender: mpsc::Sender<Result<News, Status>>,
}

/// Why there is no more to say.
enum End {
    /// Nobody listens.
    Unheard,
    Failed(Status),
}

impl<E: Into<StoreError>> From<E> for End {
    fn from(error: E) -> End {
        End::Failed(Status::unavailable(error.into().to_string()))
    }
}

impl Feed {
    /// Sends everything that follows, and goes on with what is committed, until nobody listens. Keeps the thread meanwhile.
    pub fn run(self, since: Since) {
        if let Err(End::Failed(status)) = self.send_from(since) {
            // Whoever does not listen needs no reason.
            let _ = self.sender.blocking_send(Err(status));
        }
    }

    fn send_from(&self, Since { version, time_ms }: Since) -> Result<(), End> {
        let (store, log) = (&self.node.store, self.node.log());
        let mut last = Version(version);
        self.wait_behind(Version(version.saturating_sub(1)))?;
        let mut reader = Reader::new(self.node.clone());
        if last > log.start()? && reader.point(last)?.1 != time_ms {
            let reason = "the cluster has another history than the copy, as after a restore: remove the copy";
            return Err(End::Failed(Status::failed_precondition(reason)));
        }
        loop {
            let began = Instant::now();
            self.wait_behind(last)?;
            let is_busy = began.elapsed() < GATHER / 2;
            // A store without pages has no checkpoint, and may have branches.
            if last == Version(0) && store.page_size() > 0 || last < log.start()? {
                last = self.send_checkpoint()?;
                continue;
            }
            let entries = match reader.committed::<TokioRuntime>(last) {
                // It was removed just now.
                Err(LogError::Purged { .. }) => continue,
                entries => entries?,
            };
            last = Version(last.0 + entries.len() as u64);
            let has_caught_up = last >= log.visible();
            self.send(News::entries(&entries))?;
            if is_busy && has_caught_up {
                std::thread::sleep(GATHER);
            }
        }
    }

    /// Returns when something behind a version is committed.
    fn wait_behind(&self, last: Version) -> Result<(), End> {
        while !self.node.store.wait_until(Some(LOOK), || self.node.log().visible() > last)? {
            if self.sender.is_closed() {
                return Err(End::Unheard);
            }
        }
        Ok(())
    }

    fn send_checkpoint(&self) -> Result<Version, End> {
        let (version, image) = checkpoint(&self.node)?;
        if let Some(image) = image {
            let mut ended = Ok(());
            let sent = image.pieces(self.node.log().id(), &[], &mut |pack, bytes| {
                self.send(News::of_checkpoint(pack, bytes)).map_err(|end| {
                    ended = Err(end);
                    StoreError::Interrupted { what: "sending a checkpoint" }
                })
            });
            ended?;
            sent?;
        }
        let last = point_at(&self.node, version)?.unwrap_or(LogPoint { term: Term(0), version });
        self.send(News::end_of_checkpoint(last))?;
        Ok(version)
    }

    fn send(&self, news: News) -> Result<(), End> {
        let news = news.sealed_with(self.node.log().keys())?;
        self.sender.blocking_send(Ok(news)).map_err(|_| End::Unheard)
    }
}
