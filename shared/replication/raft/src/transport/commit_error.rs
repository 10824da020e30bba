//! The error of a failed commit attempt, and its mapping to gRPC status codes.

use maniac_store::StoreError;
use tonic::{Code, Status};

pub(crate) const NO_LEADER: &str =
    "no node leads the cluster, since no majority of them can be reached";
pub(crate) const NO_QUORUM: &str = "no majority of the nodes answers";

/// The status of a rejected entry for which a retry would fail too.
pub(crate) const REFUSED: Code = Code::PermissionDenied;

pub(crate) fn not_a_member(node: u64) -> Status {
    Status::new(REFUSED, format!("node {node} is not in the cluster"))
}

#[derive(Clone, Debug)]
pub struct CommitError {
    /// A node may have received the entry, so it may still be committed.
    pub is_in_doubt: bool,
    /// Another attempt would be refused too.
    pub is_final: bool,
    pub reason: String,
}

impl CommitError {
    pub fn in_doubt(reason: impl ToString) -> CommitError {
        CommitError {
            is_in_doubt: true,
            is_final: false,
            reason: reason.to_string(),
        }
    }

    pub fn rejected(reason: impl ToString) -> CommitError {
        CommitError {
            is_in_doubt: false,
            ..CommitError::in_doubt(reason)
        }
    }
}

impl From<CommitError> for Status {
    fn from(error: CommitError) -> Status {
        let code = if error.is_in_doubt {
            Code::DeadlineExceeded
        } else if error.is_final {
            REFUSED
        } else {
            Code::Aborted
        };
        Status::new(code, error.reason)
    }
}

impl From<Status> for CommitError {
    fn from(status: Status) -> CommitError {
        // Only these two codes prove that no node has the entry. Any other leaves it in doubt.
        let is_in_doubt = ![Code::Aborted, REFUSED].contains(&status.code());
        CommitError {
            is_in_doubt,
            is_final: status.code() == REFUSED,
            reason: status.message().into(),
        }
    }
}

impl From<CommitError> for StoreError {
    fn from(error: CommitError) -> StoreError {
        let reason = error.reason;
        if error.is_in_doubt {
            StoreError::InDoubt { reason }
        } else {
            StoreError::Cluster {
                reason: format!("nothing was committed: {reason}"),
            }
        }
    }
}
