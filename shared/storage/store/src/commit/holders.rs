//! Records in `HEAD` which process holds the write lock of a branch, for messages and metrics.
//!
//! A process that dies leaves its record behind. The next writer of that branch replaces it, and a
//! listing asks the lock itself.
//!
//! `HEAD` has room for a fixed number of records, each a [`HolderSlot`].

use std::fmt;
use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;

use maniac_base::BranchId;
use maniac_disk::{HOLDERS, HolderSlot};
use maniac_log::{LockFile, Log};

use crate::error::StoreError;
use crate::lock::writer;

/// The process that holds the write lock of a branch.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LockHolder {
    /// The locked branch.
    pub branch: BranchId,
    /// The id of the process, as it knows it on its own machine.
    pub process: u32,
    /// The time since the process has taken the lock.
    pub held_for: Duration,
    /// The node of the process, or `None` if it is not known to be on another machine.
    pub node: Option<NodeName>,
}

/// Identifies a node of a cluster for people.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeName {
    /// The node's number.
    pub id: u64,
    /// The node's name in the setting `members`, if there is one.
    pub name: Option<String>,
}

impl fmt::Display for LockHolder {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "process {} on ", self.process)?;
        match &self.node {
            None => write!(out, "this machine")?,
            Some(NodeName { id, name: None }) => write!(out, "node {id}")?,
            Some(NodeName {
                id,
                name: Some(name),
            }) => write!(out, "node {name} ({id})")?,
        }
        write!(
            out,
            " has held its write lock for {:.1} s",
            self.held_for.as_secs_f64()
        )
    }
}

/// The slot in which a writer has recorded itself.
#[derive(Clone, Copy)]
pub(crate) struct HolderRecord {
    slot: usize,
    since_ns: u64,
}

impl HolderRecord {
    /// Records the holder of a lock. If all slots are taken, it replaces another branch's record.
    pub(crate) fn write(log: &Log, branch: BranchId, process: u32) -> HolderRecord {
        let slots = log.head().holders();
        // The time must not be 0, which marks a free slot.
        let since_ns = log.disk().monotonic_ns().max(1);
        // Search from a slot that depends on the branch, so that writers of different branches
        // rarely compete.
        let first = branch.0 as usize % HOLDERS;
        let try_claim = |slot: &HolderSlot| {
            let recorded_ns = slot.since.load(SeqCst);
            let is_reusable = recorded_ns == 0 || slot.branch.load(SeqCst) == branch.0;
            is_reusable
                && slot
                    .since
                    .compare_exchange(recorded_ns, since_ns, SeqCst, SeqCst)
                    .is_ok()
        };
        let claimed = (first..HOLDERS)
            .chain(0..first)
            .find(|slot| try_claim(&slots[*slot]));
        let slot = match claimed {
            Some(slot) => slot,
            None => {
                slots[first].since.store(since_ns, SeqCst);
                first
            }
        };
        // These rarely change, and a load is cheaper than a store, so store only what differs.
        for (word, value) in [
            (&slots[slot].branch, branch.0),
            (&slots[slot].process, process),
        ] {
            if word.load(SeqCst) != value {
                word.store(value, SeqCst);
            }
        }
        HolderRecord { slot, since_ns }
    }

    /// Frees the slot, unless another writer has replaced the record.
    pub(crate) fn erase(self, log: &Log) {
        let since = &log.head().holders()[self.slot].since;
        let _ = since.compare_exchange(self.since_ns, 0, SeqCst, SeqCst);
    }
}

/// Returns the newest record of each branch, ordered by branch. Their processes may have died.
pub(crate) fn recorded_holders(log: &Log) -> Vec<LockHolder> {
    let now_ns = log.disk().monotonic_ns();
    let mut holders = Vec::new();
    for slot in log.head().holders() {
        let since_ns = slot.since.load(SeqCst);
        if since_ns != 0 {
            holders.push(LockHolder {
                branch: BranchId(slot.branch.load(SeqCst)),
                process: slot.process.load(SeqCst),
                held_for: Duration::from_nanos(now_ns.saturating_sub(since_ns)),
                node: None,
            });
        }
    }
    // Of several records of a branch, the one that is held for the shortest time is the newest.
    holders.sort_by_key(|holder| (holder.branch, holder.held_for));
    holders.dedup_by_key(|holder| holder.branch);
    holders
}

/// Returns the records whose locks are still held.
pub(crate) fn live_holders(log: &Log) -> Result<Vec<LockHolder>, StoreError> {
    let recorded = recorded_holders(log);
    if recorded.is_empty() {
        return Ok(recorded);
    }
    let locks = LockFile::open_to_query(&**log.disk(), log.path())?;
    let mut live = Vec::new();
    for holder in recorded {
        if locks.is_held_elsewhere(writer(holder.branch))? {
            live.push(holder);
        }
    }
    Ok(live)
}
