//! Keeps a second process from taking the lake of a running set of tenants, which has no standbys.

use std::sync::Arc;

use maniac_base::Kind;
use maniac_duckdb_host::Session;
use maniac_mirror::replica::{JoinMode, Member, Replica, Seat};
use maniac_model::error::{Error, Result};
use maniac_sink::Target;

use crate::instance::Instance;

/// The lease of a set whose lake has its catalog in PostgreSQL. Dropping it releases it.
pub(crate) struct SetLease(Option<Arc<Replica>>);

/// A set can always write, since the failure of one tenant does not stop the others.
struct Set;

impl Member for Set {}

impl SetLease {
    /// Waits for the lease of a writer that is gone, and fails if the writer is alive.
    pub(crate) fn take(
        instance: &Instance,
        session: &Session,
        target: &Target,
        join_mode: JoinMode,
    ) -> Result<SetLease> {
        let lease = SetLease(Replica::of(target, &instance.sessions));
        let Some(replica) = &lease.0 else {
            return Ok(lease);
        };
        if let Seat::Beside(writer) = replica.join(session, Box::new(Set), join_mode)? {
            let message = format!(
                "{writer} writes the tenants {}, and a set has no standbys: attach it when that process has ended",
                target.display_name()
            );
            return Err(Error::with_kind(Kind::Busy, message));
        }
        replica.seize(session)?;
        replica.end_start();
        replica.end_wait();
        Ok(lease)
    }

    pub(crate) fn release(&self) {
        if let Some(replica) = &self.0 {
            replica.leave();
        }
    }
}

impl Drop for SetLease {
    fn drop(&mut self) {
        self.release();
    }
}
