//! What a connection sees that has nothing pinned: its branch's newest version, or the one that it
//! was opened at.

use std::mem;
use std::sync::Arc;
use std::time::Duration;

use maniac_base::{BranchId, Version};
use maniac_store::{Held, Losses, Snapshot, Store, WriteLock};

use crate::error::ConnectionError;

pub(crate) struct View {
    store: Arc<Store>,
    branch: BranchId,
    /// The one version that the connection shows, if it asked for one.
    fixed: Option<Version>,
    /// The newest snapshot made, and the store's head then: while that stands, it will do again.
    recent: Option<(Version, Snapshot)>,
    /// The connection's last commit, if it has returned before its cluster committed it.
    held: Option<Snapshot>,
    /// Something could not be read: a rebuild may put it right meanwhile.
    failed: bool,
    /// What had been lost when the database was last read.
    losses: Losses,
    /// In a cluster, how old what is read may be; nothing for what this node has.
    pub oldest: Option<Duration>,
}

impl View {
    pub fn new(store: Arc<Store>, branch: BranchId, fixed: Option<Version>) -> View {
        View { losses: store.losses(), store, branch, fixed, recent: None, held: None, failed: false, oldest: None }
    }

    pub fn store(&self) -> &Arc<Store> {
        &self.store
    }

    pub fn branch(&self) -> BranchId {
        self.branch
    }

    /// The snapshot to read now.
    pub fn newest(&mut self) -> Result<Snapshot, ConnectionError> {
        if mem::take(&mut self.failed) {
            self.recent = None;
            self.store.look_anew()?;
        }
        let head = self.store.head();
        if let Some((made_at, snapshot)) = &self.recent
            && (*made_at == head && snapshot.is_behind_newest_checkpoint() || self.fixed.is_some())
        {
            return Ok(snapshot.clone());
        }
        let (head, snapshot) = match self.fixed {
            Some(at) => (head, self.store.snapshot(self.branch, at)?),
            None => self.store.newest_snapshot(self.branch)?,
        };
        self.recent = Some((head, snapshot.clone()));
        Ok(snapshot)
    }

    /// Sees to it that the store shows what a reader that begins asks for.
    pub fn catch_up(&self) -> Result<(), ConnectionError> {
        match self.oldest {
            Some(age) if self.fixed.is_none() => Ok(self.store.read_within(age)?),
            _ => Ok(()),
        }
    }

    /// The newest snapshot for a reader that begins, who sees what a dead writer has left behind.
    pub fn pin(&mut self) -> Result<Snapshot, ConnectionError> {
        self.store.check_confirmed()?;
        if self.fixed.is_none() {
            self.store.publish_left_over(self.branch)?;
            if let Some(newest) = self.store.held_on(self.branch)? {
                let is_it = |own: &&Snapshot| own.losses() == Some(self.store.losses()) && own.version() == newest;
                if let Some(own) = self.held.as_ref().filter(is_it) {
                    return Ok(own.clone());
                }
                self.store.wait_for_held()?;
            }
            self.held = None;
        }
        self.newest()
    }

    /// A page could not be read.
    pub fn note_failure(&mut self) {
        self.failed = true;
    }

    /// A version that the connection has made itself. Its next transaction is likely to begin there.
    pub fn committed(&mut self, version: Version, lock: &WriteLock) -> Result<Snapshot, ConnectionError> {
        self.recent = None;
        let snapshot = match (self.store.snapshot(self.branch, version), lock.take_handed_on()) {
            // As when others have gone on from it, and the store keeps no past.
            (Err(_), Some(snapshot)) => return Ok(snapshot),
            (snapshot, _) => snapshot?,
        };
        self.recent = Some((version, snapshot.clone()));
        Ok(snapshot)
    }

    /// The same where a cluster may not have committed it yet.
    pub fn held(&mut self, version: Version, held: Held, lock: &WriteLock) -> Result<Snapshot, ConnectionError> {
        let own = match self.store.head() >= version {
            true => self.committed(version, lock),
            false => lock.take_handed_on().map_or_else(|| Ok(self.store.snapshot_to_write(self.branch)?), Ok),
        };
        // Last, since another entry may take its number at any time.
        if self.store.is_lost(version, held.losses) {
            return Err(held.id.undecided("another node leads the cluster now").into());
        }
        let own = own.map_err(|error| held.id.undecided(&error.to_string()))?;
        own.acknowledge();
        Ok(self.held.insert(own).clone())
    }

    /// Whether written entries were lost since this was last asked: what a host keeps of a version
    /// that is lost may pass for one that took its number.
    pub fn has_lost(&mut self) -> bool {
        let losses = self.store.losses();
        let lost = losses != mem::replace(&mut self.losses, losses);
        if lost {
            self.recent = None;
        }
        lost
    }
}
