//! The actions and the result of `_maniac_remote_lease`.

use serde::{Deserialize, Serialize};

/// What a call does before it returns the status.
#[derive(Clone, Copy, Deserialize, PartialEq, Serialize)]
pub(crate) enum LeaseAction {
    /// Takes the lease if it is free.
    Acquire,
    /// Like `Acquire`, but otherwise asks the holder for a handover.
    Request,
    /// Records that the store has just become the prefix's writer.
    Confirm,
    /// Reads the root again.
    Check,
    /// Makes no request.
    Status,
    /// Records that this instance may have commits that the bucket lacks.
    Started,
    /// Records that the bucket has all commits of this instance.
    Finished,
    /// Records that the application has failed soon after its start.
    Crashed,
    /// Leaves the lease to expire instead, if this instance has started and not finished.
    Release,
}

impl LeaseAction {
    /// Returns the argument of the SQL function.
    pub(crate) fn word(self) -> &'static str {
        match self {
            LeaseAction::Acquire => "acquire",
            LeaseAction::Request => "request",
            LeaseAction::Confirm => "confirm",
            LeaseAction::Check => "check",
            LeaseAction::Status => "status",
            LeaseAction::Started => "started",
            LeaseAction::Finished => "finished",
            LeaseAction::Crashed => "crashed",
            LeaseAction::Release => "release",
        }
    }
}

/// What this instance knew about a prefix after its last request.
#[derive(Deserialize, Serialize)]
pub(crate) struct LeaseStatus {
    pub lease: Lease,
    pub root: RootState,
    /// Names the root to `_maniac_remote_replace`. It is `None` if that is missing or unreadable.
    pub root_checksum: Option<String>,
    /// True if the bucket has lost a renewal of the lease, and so perhaps other objects.
    pub has_lost_writes: bool,
    /// The Unix times in milliseconds between which the newest unfinished owner has ended.
    pub unfinished_ms: Option<(i64, i64)>,
}

/// Who has a prefix's lease, which says which running instance may upload there.
///
/// In a handover, the holder stops its application and releases the lease, because another instance
/// has asked for it.
#[derive(Deserialize, PartialEq, Serialize)]
#[serde(tag = "state", rename_all = "lowercase")]
pub(crate) enum Lease {
    Released,
    Held,
    /// This instance holds the lease, and another one asks for a handover.
    Requested {
        by: String,
    },
    /// Another process holds it for the same store.
    Shared,
    /// It names another instance, which has not yet shown that it runs.
    Waiting {
        by: String,
    },
    /// Another instance has been seen to renew it, or has written to the prefix.
    Taken {
        by: String,
    },
}

/// The relation of the prefix's root to the last one that this instance wrote.
#[derive(Clone, Copy, Deserialize, PartialEq, Serialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum RootState {
    /// This instance has not become the prefix's writer.
    Unclaimed,
    Own,
    /// It is missing, unreadable or older.
    Outdated,
    /// Another writer has replaced it.
    Foreign,
}
