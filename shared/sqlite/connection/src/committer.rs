//! The interface through which a connection commits.

use maniac_base::Version;
use maniac_store::{Commit, Durability, TruncationCount};

use crate::error::ConnectionError;

/// Commits transactions. Tests substitute implementations that fail or delay.
///
/// A transaction commits only if its base version, `commit.transaction.base()`, is still the head
/// of its branch.
pub trait Committer: Send + Sync {
    /// Atomically commits transactions on different branches of one store. The caller holds their
    /// write locks.
    ///
    /// Returns their versions, in order, once they have the requested durability and are visible to
    /// new readers.
    ///
    /// `written` is called at most once, as soon as the versions are assigned, which may be before
    /// they are durable. From then on the locks may pass to the next writer, which may build on
    /// these versions. If the versions are later truncated from the log, so are their successors.
    ///
    /// # Errors
    /// Unless the error says that the outcome is unknown, none of the transactions is or will be
    /// committed. `StoreError::Stale` means that a branch has advanced, and that the host should
    /// retry the transaction from a new snapshot.
    fn commit(
        &self,
        commits: &[Commit<'_>],
        durability: Durability,
        written: &mut dyn FnMut(&[Version], TruncationCount),
    ) -> Result<Vec<Version>, ConnectionError>;
}

/// Commits to the transactions' own store: to its log, or through its cluster if it is a node.
pub struct StoreCommitter;

impl Committer for StoreCommitter {
    fn commit(
        &self,
        commits: &[Commit<'_>],
        durability: Durability,
        written: &mut dyn FnMut(&[Version], TruncationCount),
    ) -> Result<Vec<Version>, ConnectionError> {
        let Some(first) = commits.first() else {
            return Ok(Vec::new());
        };
        let store = first.transaction.base().store();
        Ok(store.commit(commits, durability, written)?)
    }
}
