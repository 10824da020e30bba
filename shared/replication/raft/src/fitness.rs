//! Decides whether a node is *fit*, which means that it can make the cluster's entries durable and
//! serve them to the others.
//!
//! Elections, transfers of the leadership, the status and the metrics all use this one judgement.
//! See docs/design/cluster.md#fitness.

use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use maniac_base::size;
use maniac_store::Store;
use parking_lot::Mutex;

use crate::config::Config;
use crate::storage::worker::WorkerThread;
use crate::transport::tls::Tls;

/// A node with less free space gives up the lead before an ordinary commit fails.
const MIN_FREE_BYTES: u64 = 4_000_000;
/// A failed node tests its disk again after this time, in which another one has been elected.
const RETEST_DELAY: Duration = Duration::from_secs(5);
const TEST_BLOCK_BYTES: usize = 1 << 20;

/// The failure that has stopped a node's Raft. It makes the restarted node unfit.
#[derive(Clone)]
pub(crate) struct Failure {
    pub error: String,
    /// The size of the largest append that has failed, which is 0 if another operation has.
    bytes: u64,
    /// When it occurred, or was last confirmed.
    at: Instant,
}

/// The facts on which fitness depends.
#[derive(Default)]
struct Facts {
    corruption: Option<String>,
    certificate_defect: Option<String>,
    /// True if the running write or fsync has taken longer than a commit waits.
    is_stalled: bool,
    /// `None` if the file system does not report it.
    free_bytes: Option<u64>,
    failure: Option<Failure>,
}

impl Facts {
    /// Returns the reason why the node is unfit.
    fn unfitness(&self) -> Option<String> {
        if let Some(reason) = &self.corruption {
            return Some(format!(
                "this node's copy is corrupt: {reason}. If the other nodes are healthy, stop this one and its \
                 applications, move its store away, and let it join again"
            ));
        }
        if let Some(defect) = &self.certificate_defect {
            return Some(format!("other nodes refuse {defect}: renew it"));
        }
        if self.is_stalled {
            return Some(
                "this node's disk has stalled, so it makes no commit durable: check the disk"
                    .into(),
            );
        }
        if self.lacks_space() {
            let needed = size::format(self.needed_bytes());
            return Some(format!("this node's disk is full: free at least {needed}"));
        }
        let error = &self.failure.as_ref()?.error;
        Some(format!(
            "this node has failed, and has not recovered yet: {error}"
        ))
    }

    fn needed_bytes(&self) -> u64 {
        MIN_FREE_BYTES + self.failure.as_ref().map_or(0, |failure| failure.bytes)
    }

    fn lacks_space(&self) -> bool {
        self.free_bytes
            .is_some_and(|free| free < self.needed_bytes())
    }
}

/// Returns the reason if the store's disk is too full for a node, which may be unable to start and
/// to say so itself.
pub(crate) fn lack_of_space(store: &Store) -> Option<String> {
    let facts = Facts {
        free_bytes: free_bytes(store),
        ..Facts::default()
    };
    facts.unfitness()
}

fn free_bytes(store: &Store) -> Option<u64> {
    let space = store.disk().space(store.path()).ok()?;
    (space.total > 0).then_some(space.free)
}

/// Gathers the facts about one node.
pub(crate) struct FitnessCheck {
    store: Arc<Store>,
    worker: Arc<WorkerThread>,
    tls: Option<Arc<Tls>>,
    commit_timeout: Duration,
    failure: Mutex<Option<Failure>>,
}

impl FitnessCheck {
    pub(crate) fn new(
        store: Arc<Store>,
        worker: Arc<WorkerThread>,
        tls: Option<Arc<Tls>>,
        config: &Config,
        failure: Option<Failure>,
    ) -> FitnessCheck {
        FitnessCheck {
            store,
            worker,
            tls,
            commit_timeout: config.timeout(),
            failure: Mutex::new(failure),
        }
    }

    /// Returns the reason why the node is unfit. This writes nothing, so a stalled disk does not
    /// block it.
    pub(crate) fn unfitness(&self) -> Option<String> {
        self.facts().unfitness()
    }

    /// Returns true if the node has failed, and [`FitnessCheck::retest`] may show its recovery.
    pub(crate) fn is_retest_due(&self) -> bool {
        let facts = self.facts();
        let is_old = |failure: &Failure| failure.at.elapsed() >= RETEST_DELAY;
        !facts.lacks_space() && facts.failure.as_ref().is_some_and(is_old)
    }

    /// Records a failure, for which an append of `bytes` may be the reason, and returns it.
    pub(crate) fn record_failure(&self, error: String, bytes: u64) -> Failure {
        let mut last = self.failure.lock();
        let earlier_bytes = last.as_ref().map_or(0, |last| last.bytes);
        let failure = Failure {
            error,
            bytes: bytes.max(earlier_bytes),
            at: Instant::now(),
        };
        last.insert(failure).clone()
    }

    /// Forgets the last failure if the disk now accepts as many bytes as it refused then. The free
    /// space alone does not show a quota or a defective disk. This blocks.
    pub(crate) fn retest(&self) {
        let Some(Failure { bytes, .. }) = *self.failure.lock() else {
            return;
        };
        match self.write_and_sync(bytes) {
            Ok(()) => *self.failure.lock() = None,
            Err(error) => {
                self.record_failure(format!("its disk refuses writes: {error}"), bytes);
            }
        }
    }

    fn write_and_sync(&self, bytes: u64) -> io::Result<()> {
        let file = self.store.disk().create_unnamed(self.store.path())?;
        let block = vec![1; TEST_BLOCK_BYTES];
        for offset in (0..=bytes).step_by(TEST_BLOCK_BYTES) {
            file.write_all_at(&block, offset)?;
        }
        file.sync_data()
    }

    fn facts(&self) -> Facts {
        Facts {
            corruption: self.store.corruption_marker().read(),
            certificate_defect: self.tls.as_ref().and_then(|tls| tls.defect()),
            is_stalled: self.worker.job_time() > self.commit_timeout,
            free_bytes: free_bytes(&self.store),
            failure: self.failure.lock().clone(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_needs_room_for_the_append_that_has_failed() {
        for (free_bytes, failed_bytes, expected) in [
            (None, None, ""),
            (Some(MIN_FREE_BYTES), None, ""),
            (Some(MIN_FREE_BYTES - 1), None, "free at least 4 MB"),
            (Some(20_000_000), Some(50_000_000), "free at least 54 MB"),
            (
                Some(60_000_000),
                Some(50_000_000),
                "not recovered yet: no space",
            ),
            (None, Some(0), "not recovered yet: no space"),
        ] {
            let failure = failed_bytes.map(|bytes| Failure {
                error: "no space".into(),
                bytes,
                at: Instant::now(),
            });
            let facts = Facts {
                free_bytes,
                failure,
                ..Facts::default()
            };
            let unfitness = facts.unfitness().unwrap_or_default();
            assert_eq!(unfitness.is_empty(), expected.is_empty(), "{unfitness}");
            assert!(unfitness.ends_with(expected), "{unfitness}");
        }
    }
}
