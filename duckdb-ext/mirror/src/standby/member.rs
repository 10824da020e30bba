//! Tells a replica's heartbeat what its mirror can do, and the mirror what the other replicas need.

use std::sync::{Arc, Weak};

use maniac_base::Version;
use maniac_duckdb_host::Session;
use maniac_model::error::Result;
use maniac_sink::ReplicaRow;

use crate::mirror::{DesiredState, Mirror};
use crate::replica::{Condition, JoinMode, Member, ReplicaRole};
use crate::status::report::TOLERATED_FAILURES;

/// Joins the replicas of a mirror that is about to be attached, if it can have several. It returns
/// once this one has the lease, or a living writer has started.
///
/// # Errors
/// Fails if the lake's catalog cannot be written, or if the mirror is detached meanwhile.
pub fn join(session: &Session, mirror: &Arc<Mirror>, join_mode: JoinMode) -> Result<()> {
    if let Some(replica) = &mirror.replica {
        let member = MirrorMember(Arc::downgrade(mirror));
        replica.join(session, Box::new(member), join_mode)?;
    }
    Ok(())
}

/// The handle is that of the whole mirror, or of its hot tier. It owns the replica.
struct MirrorMember(Weak<Mirror>);

impl Member for MirrorMember {
    fn condition(&self) -> Condition {
        let Some(mirror) = self.0.upgrade() else {
            return Condition::default();
        };
        let (Some(lake), Some(replica)) = (mirror.in_lake(), &mirror.replica) else {
            return Condition::default();
        };
        // A standby that cannot read the lake must still take over, since only a writer repairs it.
        let has_failing_batches =
            replica.role() == ReplicaRole::Writer && lake.health().failures >= TOLERATED_FAILURES;
        let is_lake_suspended = lake.desired_state() != DesiredState::Running;
        let link = mirror.role.link();
        Condition {
            is_failing: has_failing_batches || lake.source.check_contact().is_err(),
            is_suspended: is_lake_suspended || mirror.desired_state() != DesiredState::Running,
            is_lake_suspended,
            complete: lake.complete(),
            snapshots: link.map(|link| link.snapshots_in_use()).unwrap_or_default(),
        }
    }

    fn notify(&self, others: &[ReplicaRow]) {
        let Some(mirror) = self.0.upgrade() else {
            return;
        };
        let (Some(lake), Some(replica)) = (mirror.in_lake(), &mirror.replica) else {
            return;
        };
        let announcements = others.iter().map(|row| &row.announcement);
        if let Some(link) = mirror.role.link() {
            let snapshots = announcements.clone().flat_map(|other| &other.snapshots);
            link.pin_for_others(snapshots.copied().collect());
        }

        let has_lease = replica.membership().has_lease;
        match replica.role() {
            // Wake the worker, which then takes over.
            ReplicaRole::Standby if has_lease => drop(lake.expedite(Version(0))),
            ReplicaRole::Standby => {}
            // The worker checks its owner before each command, also during a pause. A mirror that
            // is still being attached refuses the command, and finds out by its own commits.
            _ if !has_lease && !lake.has_command() => drop(lake.submit(Box::new(|_| ()))),
            ReplicaRole::TakingOver | ReplicaRole::Writer => {
                let wanted = announcements.map(|other| other.wanted).max();
                if let Some(wanted) = wanted.filter(|wanted| *wanted > lake.complete()) {
                    lake.expedite(wanted);
                }
            }
        }
    }
}
