//! The lease, a JSON object that names the service which owns a prefix.

use serde::{Deserialize, Serialize};

pub(crate) const LEASE_NAME: &str = "lease";

/// The contents of the lease. The default is a lease that nobody holds.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct LeaseRecord {
    /// A random text that identifies the holder's process.
    pub token: String,
    /// The holder's host and store, for messages.
    pub holder: String,
    /// Increases with each renewal.
    pub number: u64,
    /// The holder's time at the last renewal, in milliseconds since the Unix epoch.
    pub renewed_ms: i64,
    /// The time without a renewal after which the lease may be taken. It is 0 after a release.
    pub timeout_ms: u32,
    /// The host and store of an instance that asks for a handover.
    pub successor: Option<String>,
    /// The earlier holders that did not finish, until an operator acknowledges them. The newest is
    /// last.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub unfinished: Vec<UnfinishedOwner>,
    /// True if the holder has released the lease because its application failed at its start.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_crashed: bool,
}

/// A holder whose lease has expired, so that it may have commits which the bucket lacks.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct UnfinishedOwner {
    pub token: String,
    pub holder: String,
    /// The holder's time at its last renewal, in milliseconds since the Unix epoch.
    pub renewed_ms: i64,
    /// The time at which that renewal ran out.
    pub expired_ms: i64,
}

impl LeaseRecord {
    pub(crate) fn encode(&self) -> Vec<u8> {
        serde_json::to_vec(self).expect("it has only strings and integers")
    }
}
