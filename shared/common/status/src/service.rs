//! The rows that describe the services of `maniac serve`. No SQL table has them.

use serde_json::Number;

/// The state of a publisher of change events.
#[derive(Clone, Debug)]
pub struct PublisherRow {
    /// The publisher's label.
    pub publisher: String,
    /// The newest version whose events the sink has, once that is known.
    pub version: Option<i64>,
    /// The age of the oldest commit that the sink lacks, if it can be read. SQLite computes it as
    /// an integer or as a real number, and the dashboard shows it in that form.
    pub lag_ms: Option<Number>,
    /// The number of events that the sink has confirmed.
    pub events: usize,
    /// The number of failed attempts to publish.
    pub errors: u64,
    /// The kind of the error that keeps events from being sent.
    pub error_kind: Option<String>,
    /// That error's message.
    pub last_error: Option<String>,
}

/// The outcome of the scheduled verifications.
#[derive(Clone, Debug)]
pub struct VerificationRow {
    /// The time of the last success in seconds since the Unix epoch, or 0.
    pub last_success: u64,
    /// The failure since that success.
    pub last_error: Option<String>,
}
