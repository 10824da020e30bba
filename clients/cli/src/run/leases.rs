//! Holds the leases in the parent, so that they outlast each worker.

use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};

use crate::context::{Context, Session};
use crate::database::lease::{Lease, LeaseAction, LeaseStatus};
use crate::database::ownership::Ownership;
use crate::failure::{Failure, Result};
use crate::signals;

/// The leases that any worker has asked for.
pub(crate) struct Leases {
    context: Context,
    all: Mutex<Vec<Arc<Ownership>>>,
    /// Set when a worker releases a lease, which it does only if the prefix has another instance's
    /// commits.
    loss: OnceLock<Failure>,
}

impl Leases {
    pub(crate) fn new(context: &Context) -> Leases {
        Leases {
            context: context.clone(),
            all: Mutex::default(),
            loss: OnceLock::new(),
        }
    }

    /// Performs an action of `_maniac_remote_lease` for a worker.
    pub(crate) fn perform(
        &self,
        url: String,
        options: Option<String>,
        store: PathBuf,
        action: LeaseAction,
    ) -> Result<LeaseStatus> {
        let mut all = self.all();
        signals::check()?;
        let existing = all
            .iter()
            .find(|ownership| ownership.url == url && ownership.store == store);
        let ownership = match existing {
            Some(ownership) => ownership.clone(),
            None => {
                let ownership = Arc::new(Ownership::new(&self.context, url, options, store));
                all.push(ownership.clone());
                ownership
            }
        };
        // The request below may wait for the bucket, so the list is unlocked first.
        drop(all);

        if action == LeaseAction::Release {
            self.loss.get_or_init(|| ownership.loss("another instance"));
        }
        ownership.lease(&Session::without_key()?, action)
    }

    /// Returns a prefix and the instance that asks for its handover. Fails if a prefix is lost.
    pub(crate) fn requested_handover(&self, session: &Session) -> Result<Option<(String, String)>> {
        let mut request = None;
        for ownership in self.all().iter() {
            // `Status` returns what the last renewal has seen, and makes no request.
            match ownership.lease(session, LeaseAction::Status)?.lease {
                // After a start during an outage, the lease has yet to be taken.
                Lease::Held | Lease::Released => (),
                // The lease may be an old one that the bucket has gone back to, so this is no loss.
                Lease::Waiting { .. } => (),
                Lease::Requested { by } => request = Some((ownership.url.clone(), by)),
                Lease::Taken { by } => return Err(ownership.loss(&by)),
                // Another process holds the lease for the same store.
                Lease::Shared => return Err(ownership.loss("another instance")),
            }
        }
        if let Some(loss) = self.loss.get() {
            return Err(loss.clone());
        }
        Ok(request)
    }

    /// Records with all leases that this instance has started or crashed.
    pub(crate) fn record(&self, milestone: LeaseAction) -> Result {
        for ownership in self.all().iter() {
            ownership.record(milestone)?;
        }
        Ok(())
    }

    /// Releases all leases. The last worker must have ended.
    pub(crate) fn release(&self) {
        for ownership in self.all().drain(..) {
            ownership.release();
        }
    }

    fn all(&self) -> MutexGuard<'_, Vec<Arc<Ownership>>> {
        self.all.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
