//! Identifies transactions that are proposed to a cluster.

use std::fmt;

use maniac_base::{BranchId, Version};
use maniac_log::{EntryCopy, EntryKind, TransactionNote, TruncationCount};

use crate::error::StoreError;

/// The hexadecimal digits of the identity in the text of a [`CommitId`].
const IDENTITY_DIGITS: usize = 32;

/// The id of a proposed transaction, with which a client can look up an unknown outcome.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct CommitId {
    pub(crate) branch: BranchId,
    /// The version on which the transaction was built.
    pub(crate) base: Version,
    /// A random number in the transaction's log entry.
    pub(crate) identity: u128,
}

/// A commit that was acknowledged before the cluster committed it.
#[derive(Clone, Copy, Debug)]
pub struct PendingCommit {
    /// The id of the transaction.
    pub id: CommitId,
    /// The log's truncation count when it was written.
    pub truncations: TruncationCount,
}

impl CommitId {
    /// Returns the id of an entry, or `None` if it is not a proposed transaction.
    pub fn of(entry: &EntryCopy) -> Option<CommitId> {
        let header = entry.header();
        if header.kind != Some(EntryKind::Transaction) {
            return None;
        }
        Some(CommitId {
            branch: header.branch,
            base: header.base,
            identity: TransactionNote::decode(entry.note())?.identity?,
        })
    }

    /// Returns an `InDoubt` error that explains how to look up the outcome of this commit.
    pub fn in_doubt(self, reason: &str) -> StoreError {
        StoreError::InDoubt {
            reason: format!("{reason}; maniac_committed('{self}') reports the outcome"),
        }
    }

    /// Parses the text that `Display` produces: branch, base and identity, separated by hyphens.
    /// Returns `None` for any other text.
    pub fn parse(text: &str) -> Option<CommitId> {
        let [branch, base, identity] = text.split('-').collect::<Vec<_>>()[..] else {
            return None;
        };
        if identity.len() != IDENTITY_DIGITS {
            return None;
        }
        let identity = u128::from_str_radix(identity, 16).ok()?;
        Some(CommitId {
            branch: BranchId(branch.parse().ok()?),
            base: Version(base.parse().ok()?),
            identity,
        })
    }
}

impl fmt::Display for CommitId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{}-{}-{:032x}",
            self.branch.0, self.base.0, self.identity
        )
    }
}
