//! The thresholds that trigger automatic checkpoints.

/// The thresholds for automatic checkpoints. They bound the log that opening a store must read.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    /// A checkpoint is due after this many entries.
    pub entries: u64,
    /// A checkpoint is due after this many bytes of log.
    pub bytes: u64,
    /// A checkpoint is due when the entries since the last one span a retention step. This is the
    /// minimum length of that step, in milliseconds.
    pub age_ms: u64,
    /// A checkpoint ends the active segment if it has this size, so that it can be pruned later.
    pub segment_bytes: u64,
    /// A transaction keeps this many bytes of pages in memory. It writes the others to packs of
    /// this size, and then commits with a checkpoint.
    pub transaction_bytes: u64,
}

impl Default for Limits {
    fn default() -> Limits {
        Limits {
            entries: 32_768,
            bytes: 64 << 20,
            age_ms: 60_000,
            segment_bytes: 1 << 20,
            transaction_bytes: 64 << 20,
        }
    }
}

impl Limits {
    /// No checkpoint becomes due.
    pub const NEVER: Limits = Limits {
        entries: u64::MAX,
        bytes: u64::MAX,
        age_ms: u64::MAX,
        segment_bytes: u64::MAX,
        transaction_bytes: 64 << 20,
    };
}
