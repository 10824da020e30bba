//! An entry that was not committed in time, between processes and to the user.

use maniac_store::StoreError;
use tonic::{Code, Status};

pub const NOBODY_LEADS: &str = "no node leads the cluster, since no majority of them can be reached";
pub const NO_MAJORITY: &str = "no majority of the nodes answers";

/// The status of an entry that was not taken, and is not worth another attempt.
pub const REFUSED: Code = Code::PermissionDenied;

pub fn left_out(node: u64) -> Status {
    Status::new(REFUSED, format!("node {node} is not in the cluster"))
}

#[derive(Clone, Debug)]
pub struct Undecided {
    /// Somebody has got the entry and did not answer: it may be committed all the same, now or later.
    pub is_open: bool,
    /// Another attempt would be refused too.
    pub is_final: bool,
    pub reason: String,
}

impl Undecided {
    pub fn open(reason: impl ToString) -> Undecided {
        Undecided { is_open: true, is_final: false, reason: reason.to_string() }
    }

    pub fn not_taken(reason: impl ToString) -> Undecided {
        Undecided { is_open: false, ..Undecided::open(reason) }
    }
}

impl From<Undecided> for Status {
    fn from(Undecided { is_open, is_final, reason }: Undecided) -> Status {
        let code = match (is_open, is_final) {
            (true, _) => Code::DeadlineExceeded,
            (false, true) => REFUSED,
            (false, false) => Code::Aborted,
        };
        Status::new(code, reason)
    }
}

impl From<Status> for Undecided {
    fn from(status: Status) -> Undecided {
        let is_open = ![Code::Aborted, REFUSED].contains(&status.code());
        Undecided { is_open, is_final: status.code() == REFUSED, reason: status.message().into() }
    }
}

impl From<Undecided> for StoreError {
    fn from(Undecided { is_open, reason, .. }: Undecided) -> StoreError {
        match is_open {
            false => StoreError::Cluster { reason: format!("nothing was committed: {reason}") },
            true => StoreError::Undecided { reason },
        }
    }
}
