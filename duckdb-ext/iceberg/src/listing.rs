//! Shares the result of a mirror's last [`Publication`](crate::Publication) with other threads.

use std::collections::BTreeMap;
use std::sync::Arc;

use maniac_base::{Kind, Version};
use parking_lot::Mutex;

/// The current metadata of a table.
#[derive(Clone, Debug)]
pub struct PublishedTable {
    /// The URI of the metadata file.
    pub metadata_location: String,
    /// The JSON text of that file.
    pub metadata: Arc<str>,
}

/// The published state of a mirror.
#[derive(Clone, Debug, Default)]
pub struct Status {
    /// The tables by name.
    pub tables: Arc<BTreeMap<String, PublishedTable>>,
    /// The source's version at the last publication in which no table failed.
    pub version: Option<Version>,
    /// The time of the last publication in Unix milliseconds. No current snapshot is newer.
    pub published_ms: i64,
    /// The number of failed publications since the mirror was attached.
    pub errors: u64,
    /// The kind and the message of the error, if the last publication has failed.
    pub error: Option<(Kind, String)>,
}

/// A mirror's [`Status`], which is absent unless the mirror publishes.
#[derive(Debug, Default)]
pub struct Listing(Mutex<Option<Status>>);

impl Listing {
    /// Returns the status. This never waits for a publication.
    pub fn status(&self) -> Option<Status> {
        self.0.lock().clone()
    }

    pub(crate) fn clear(&self) {
        *self.0.lock() = None;
    }

    pub(crate) fn update(&self, change: impl FnOnce(&mut Status)) {
        change(self.0.lock().get_or_insert_default());
    }
}
