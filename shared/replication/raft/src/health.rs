//! What a node reports about itself: its lag behind the leader, and its [fitness](crate::fitness).

use std::sync::Arc;
use std::time::Duration;

use maniac_base::Version;
use maniac_store::Store;
use parking_lot::Mutex;

use crate::config::Config;
use crate::membership::MemberRecord;
use crate::node_file::NodeFile;
use crate::transport::MemberState;

/// A node that takes longer to receive an entry does not hold a write lease meanwhile.
pub(crate) const MAX_WRITER_LAG: Duration = Duration::from_secs(1);

pub(crate) struct Health {
    store: Arc<Store>,
    is_preferred: bool,
    /// What the log should record about this node. It is `None` if an operator has added the node,
    /// possibly under another address than its own, and it has not moved since.
    pub wanted_record: Option<MemberRecord>,
    /// A term, and a version of its leader that has not arrived in time.
    overdue: Mutex<(u64, Version)>,
    pub report: Mutex<Report>,
}

#[derive(Default)]
pub(crate) struct Report {
    /// True once the node has caught up after its start, and is no longer joining.
    pub has_caught_up: bool,
    /// The reason why the node must not lead.
    pub unfitness: Option<String>,
    /// In seconds since the Unix epoch.
    pub certificate_expiry: Option<u64>,
    pub is_stopping: bool,
}

impl Report {
    /// Returns the reason why the node should neither lead nor receive requests.
    fn problem(&self, store: &Store) -> Option<String> {
        let is_current = self.has_caught_up && store.cluster_node().is_current();
        let lifecycle_problem = if self.is_stopping {
            Some("this node is stopping")
        } else if !is_current {
            Some("this node has not caught up with a leader")
        } else {
            None
        };
        self.unfitness
            .clone()
            .or(lifecycle_problem.map(String::from))
    }
}

impl Health {
    pub(crate) fn new(store: Arc<Store>, config: &Config, unfitness: Option<String>) -> Health {
        let knows_its_address = !config.members.is_empty() || NodeFile::has_moved(&store, config);
        Health {
            store,
            wanted_record: knows_its_address.then(|| config.record()),
            is_preferred: config.is_preferred(),
            overdue: Mutex::default(),
            report: Mutex::new(Report {
                unfitness,
                ..Report::default()
            }),
        }
    }

    /// Fills in the fields that only a node itself knows.
    pub(crate) fn describe(&self, node: &mut MemberState, recorded: &MemberRecord) {
        let report = self.report.lock();
        node.problem = report.problem(&self.store);
        // Until the log has the new address, this node may be lost to one that moves next.
        if self
            .wanted_record
            .as_ref()
            .is_some_and(|wanted| wanted.address != recorded.address)
        {
            node.problem
                .get_or_insert("the cluster has not recorded this node's new address yet".into());
        }
        node.unfitness = report.unfitness.clone();
        node.certificate_expiry = report.certificate_expiry;
        node.is_preferred = self.is_preferred;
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
