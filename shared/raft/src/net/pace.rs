//! What a leader holds back for a moment, since more is likely to go with it.

use std::sync::Arc;
use std::time::{Duration, Instant};

use maniac_store::Store;
use openraft::raft::AppendEntriesRequest;
use parking_lot::Mutex;

use super::Config;

/// A batch of so many bytes gains nothing from more.
const ENOUGH: usize = 256 << 10;
/// So long after its question, another node may be waiting to hear what is committed.
const LATELY: Duration = Duration::from_secs(1);

pub struct Pace {
    store: Arc<Store>,
    asked: Mutex<Option<Instant>>,
}

impl Pace {
    pub fn new(store: Arc<Store>) -> Pace {
        Pace { store, asked: Mutex::default() }
    }

    /// Somebody writes on another node, or wants to read what is newest there.
    pub fn hurry(&self) {
        *self.asked.lock() = Some(Instant::now());
    }

    pub fn may_wait(&self, batch: &AppendEntriesRequest<Config>) -> bool {
        let Some(last) = batch.entries.last() else {
            // It only says what is committed, as the next entry will.
            return self.asked.lock().is_none_or(|asked| asked.elapsed() > LATELY);
        };
        let bytes: usize = batch.entries.iter().map(|entry| entry.payload.0.bytes().len()).sum();
        bytes < ENOUGH && self.store.has_queue(last.payload.0.header().branch)
    }
}
