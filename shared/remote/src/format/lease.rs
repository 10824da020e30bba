//! The lease, a JSON object that names the service which owns a prefix.

use serde_json::{Value, json};

pub const LEASE_NAME: &str = "lease";

/// The contents of the lease. The default is a lease that nobody holds.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LeaseRecord {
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
}

impl LeaseRecord {
    pub fn encode(&self) -> Vec<u8> {
        let LeaseRecord { token, holder, number, renewed_ms, timeout_ms, successor } = self;
        let object = json!({
            "token": token, "holder": holder, "number": number,
            "renewed_ms": renewed_ms, "timeout_ms": timeout_ms, "successor": successor,
        });
        object.to_string().into_bytes()
    }

    /// Returns `None` if the object is malformed.
    pub fn decode(bytes: &[u8]) -> Option<LeaseRecord> {
        let object: Value = serde_json::from_slice(bytes).ok()?;
        let text = |name: &str| object[name].as_str().map(str::to_owned);
        Some(LeaseRecord {
            token: text("token")?,
            holder: text("holder")?,
            number: object["number"].as_u64()?,
            renewed_ms: object["renewed_ms"].as_i64()?,
            timeout_ms: object["timeout_ms"].as_u64()?.try_into().ok()?,
            successor: text("successor"),
        })
    }
}
