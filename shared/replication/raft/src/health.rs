//! What a node knows about its own lag, its files and its certificate.
//!
//! A *write lease* is the leader's permission for one node at a time to write a branch. The node's
//! *lag* is how far its log is behind the leader's.

use std::sync::Arc;
use std::time::Duration;

use maniac_base::Version;
use maniac_store::Store;
use parking_lot::Mutex;

/// A node that takes longer to receive an entry does not hold a write lease meanwhile.
pub(crate) const MAX_WRITER_LAG: Duration = Duration::from_secs(1);

pub(crate) struct Health {
    store: Arc<Store>,
    /// A term, and a version of its leader that has not arrived in time.
    overdue: Mutex<(u64, Version)>,
    pub report: Mutex<Report>,
}

#[derive(Default)]
pub(crate) struct Report {
    /// True once the node has caught up after its start, and is no longer joining.
    pub has_caught_up: bool,
    /// The description of corrupt files or of an invalid certificate.
    pub defect: Option<String>,
    /// In seconds since the Unix epoch.
    pub certificate_expiry: Option<u64>,
    pub is_stopping: bool,
}

impl Report {
    /// Returns the reason why the node should neither lead nor receive requests.
    pub(crate) fn problem(&self, store: &Store) -> Option<String> {
        let is_current = self.has_caught_up && store.cluster_node().is_current();
        let lifecycle_problem = if self.is_stopping {
            Some("this node is stopping")
        } else if !is_current {
            Some("this node has not caught up with a leader")
        } else {
            None
        };
        self.defect.clone().or(lifecycle_problem.map(String::from))
    }
}

impl Health {
    pub(crate) fn new(store: Arc<Store>) -> Health {
        Health {
            store,
            overdue: Mutex::default(),
            report: Mutex::default(),
        }
    }

    /// Records that `version` from the leader of `term` has not arrived in time.
    pub(crate) fn record_lag(&self, term: u64, version: Version) {
        let mut overdue = self.overdue.lock();
        *overdue = (term, version).max(*overdue);
    }

    /// Returns true until the overdue version of the leader of `term` has arrived.
    pub(crate) fn is_lagging(&self, term: u64) -> bool {
        // A later term compares as greater, so the lag of an earlier leader does not count.
        (term, self.store.last_written()) < *self.overdue.lock()
    }
}
