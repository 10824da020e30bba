//! The name of a transaction that is proposed to a cluster.

use std::fmt;

use maniac_base::{BranchId, Version};
use maniac_log::{EntryCopy, EntryKind, Losses, TransactionNote};

use crate::error::StoreError;

/// What a proposed transaction is known by, also to somebody who was not told what has become of it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct CommitId {
    pub(crate) branch: BranchId,
    pub(crate) base: Version,
    pub(crate) identity: u128,
}

/// A commit that has returned before its cluster has committed it.
#[derive(Clone, Copy, Debug)]
pub struct Held {
    pub id: CommitId,
    /// What had been lost when it was written.
    pub losses: Losses,
}

impl CommitId {
    /// Nothing for an entry that is no transaction.
    pub fn of(entry: &EntryCopy) -> Option<CommitId> {
        let header = Some(entry.header()).filter(|header| header.kind == Some(EntryKind::Transaction))?;
        Some(CommitId {
            branch: header.branch,
            base: header.base,
            identity: TransactionNote::decode(entry.note())?.identity?,
        })
    }

    /// The error of a commit whose fate is open.
    pub fn undecided(self, reason: &str) -> StoreError {
        StoreError::Undecided { reason: format!("{reason}; maniac_committed('{self}') will tell") }
    }

    pub fn parse(text: &str) -> Option<CommitId> {
        let [branch, base, identity] = text.split('-').collect::<Vec<_>>()[..] else { return None };
        let identity = u128::from_str_radix(identity, 16).ok().filter(|_| identity.len() == 32)?;
        Some(CommitId { branch: BranchId(branch.parse().ok()?), base: Version(base.parse().ok()?), identity })
    }
}

impl fmt::Display for CommitId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{}-{:032x}", self.branch.0, self.base.0, self.identity)
    }
}
