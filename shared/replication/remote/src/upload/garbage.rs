//! Finds unreferenced objects by listing the bucket, including orphans of interrupted uploads.

use std::collections::BTreeSet;

use maniac_store::Store;

use crate::client::bucket::ShouldContinue;
use crate::error::RemoteError;
use crate::format::{is_collectable, is_index};
use crate::upload::histories;
use crate::upload::uploader::{GRACE_MS, Uploader};

/// Objects that nothing refers to.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct BucketGarbage {
    /// The total size of the objects.
    pub bytes: u64,
    /// The names of the objects, relative to the prefix.
    pub objects: Vec<String>,
}

impl Uploader {
    /// Deletes the objects that have been unreferenced for the grace period, or with `dry_run` only
    /// lists them. The caller holds the upload lock. Fails with `Corrupt`, and deletes nothing, if
    /// a referenced object is missing. Without `has_grace`, expired history is deleted at once.
    pub(crate) fn collect(
        &self,
        store: &Store,
        dry_run: bool,
        has_grace: bool,
        should_continue: ShouldContinue<'_>,
    ) -> Result<BucketGarbage, RemoteError> {
        // This fails unless the store wrote the root, so a replaced writer deletes nothing.
        let state = self.read_owned(should_continue)?;
        let referenced = state.referenced();
        let cutoff_ms = self.bucket().disk().now_ms() - GRACE_MS;
        // The index records when these became garbage. For other objects, their age counts.
        let known_garbage: BTreeSet<&str> = state
            .index
            .garbage
            .iter()
            .map(|(_, name)| name.as_str())
            .collect();
        let due: BTreeSet<&str> = state.garbage_since(cutoff_ms).into_iter().collect();

        // If the bucket has lost an object, delete nothing.
        let mut garbage = BucketGarbage::default();
        let objects = self.bucket().list(should_continue)?;
        let present: BTreeSet<&String> = objects.iter().map(|object| &object.name).collect();
        if let Some(object) = referenced.iter().find(|name| !present.contains(name)) {
            let reason = "it is missing. Call maniac_remote_verify() to upload it again";
            return Err(self.bucket().corrupt(object, reason));
        }

        // Histories that were replaced are kept in subfolders until the retention has passed.
        for object in histories::expired(&objects, histories::retained_since(store)?) {
            garbage.bytes += object.bytes;
            garbage.objects.push(object.name.clone());
        }
        for object in objects {
            let name = object.name.as_str();
            let is_old = if known_garbage.contains(name) {
                // An old index always gets its grace period.
                due.contains(name) || (!has_grace && !is_index(name))
            } else {
                object.written_ms <= cutoff_ms
            };
            // `is_collectable` accepts only Maniac's own data objects, so other files are spared.
            if is_collectable(name) && !referenced.contains(name) && is_old {
                garbage.bytes += object.bytes;
                garbage.objects.push(object.name);
            }
        }

        if !dry_run {
            // A second writer may have begun during the listing, so check the root again.
            if self.bucket().has_single_writer() {
                self.read_owned(should_continue)?;
            }
            for name in &garbage.objects {
                self.bucket().delete(name, should_continue)?;
            }
            tracing::info!(
                objects = garbage.objects.len(),
                bytes = garbage.bytes,
                "bucket garbage collected"
            );
        }
        Ok(garbage)
    }
}
