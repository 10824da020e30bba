//! Uploads new log entries and checkpoints, and publishes them by replacing the root.
//!
//! ```text
//!   new log ──> log slices (a small last slice is inlined) ───────> root
//!   checkpoint, when due ──> packs, manifest ──> new index ───────> root
//! ```
//!
//! The newest checkpoint and the log after it always suffice for a restore. So an entry that refers
//! to an older version, such as a branch from yesterday's state, is published only together with a
//! checkpoint that includes that version. Likewise, a bulk transaction is published only together
//! with the checkpoint that holds its pages.

use std::collections::BTreeSet;
use std::sync::Arc;

use maniac_base::{BranchId, PageSource, Version, strip_checksum};
use maniac_log::LogError;
use maniac_store::{CheckpointFiles, LogPosition, LogSlice, Store, StoreError};

use super::plan::{
    CheckpointChoice, LogChange, UploadPlan, choose_checkpoint, is_checkpoint_due_at_close,
};
use super::writer::{WriterId, is_node, next_bucket_generation};
use crate::client::bucket::{Bucket, ObjectVersion, ShouldContinue};
use crate::client::content::read_from;
use crate::client::salvage::{Salvaged, salvage};
use crate::client::state::BucketState;
use crate::error::RemoteError;
use crate::format::key_file::{data_keys, has_same_keys};
use crate::format::{Index, ROOT_NAME, Root, is_diverged_history, is_index};
use crate::upload::checkpoint::CheckpointSender;
use crate::upload::compaction::{LogCompactor, merge_small_slices};
use crate::upload::histories::{self, HistoryKind, has_history_of};
use crate::upload::lease::{check_not_taken, check_released};
use crate::upload::local_slice::{LocalSlice, send_compressed, send_slice};

/// If the root lists more slices, they move to the index, since every upload rewrites the root.
const MAX_ROOT_SLICES: usize = 64;
/// Unreferenced objects are kept this long, for readers of an earlier root.
pub(crate) const GRACE_MS: i64 = 60 * 60 * 1000;

/// The visibility of the log slices that were just uploaded.
#[derive(PartialEq)]
enum LogVisibility {
    /// The root refers to them.
    Published,
    /// They replace the old log, which restores still see until a new index is published.
    Replacing,
    /// The root may refer to them only together with a newer checkpoint.
    AwaitingCheckpoint,
}

/// Writes one store to one bucket.
///
/// Every method that writes requires the store's `Task::Upload` lock. Objects are written before
/// the root that refers to them, and the root is replaced by compare-and-swap. A failed upload
/// discards the cached state, so that the next one starts from the published root.
pub(crate) struct Uploader {
    bucket: Arc<Bucket>,
    writer: WriterId,
    checkpoints: CheckpointSender,
    compactor: LogCompactor,
    /// The state after the last upload. `observed` is the state that a follower last read.
    state: Option<BucketState>,
    observed: Option<BucketState>,
    /// The last failure to delete garbage, and its time.
    gc_failure: Option<(RemoteError, i64)>,
}

impl Uploader {
    pub(crate) fn new(bucket: Bucket, writer: u128) -> Uploader {
        Uploader {
            bucket: Arc::new(bucket),
            writer: WriterId(writer),
            checkpoints: CheckpointSender::default(),
            compactor: LogCompactor::default(),
            state: None,
            observed: None,
            gc_failure: None,
        }
    }

    pub(crate) fn bucket(&self) -> &Arc<Bucket> {
        &self.bucket
    }

    /// Returns the error of the last garbage collection, until a later one is due.
    pub(crate) fn gc_error(&self) -> Option<&RemoteError> {
        self.gc_failure.as_ref().map(|(error, _)| error)
    }

    /// Records a failed garbage collection, which suspends deletions for the grace period.
    pub(crate) fn record_gc_failure(&mut self, error: RemoteError, now_ms: i64) {
        tracing::warn!(%error, "cannot delete garbage from the bucket");
        self.gc_failure = Some((error, now_ms));
    }

    /// Becomes the bucket's writer, provided that the store has all of the bucket's commits, and
    /// that no other copy holds the lease. From then on, the store has the id `writer`.
    pub(crate) fn claim(
        &mut self,
        store: &Arc<Store>,
        writer: u128,
        should_continue: ShouldContinue<'_>,
    ) -> Result<(), RemoteError> {
        // A cluster's bucket needs conditional writes, because its leaders may overlap.
        self.check_cluster(store)?;
        let mut state = self.read_continuable(store, should_continue)?;
        // The cluster's leader takes over with its next upload, so no root is written here.
        if store.is_replica() && is_node(state.root.writer) {
            return Ok(());
        }

        self.writer = WriterId(writer);
        if !self.has_written(&state) {
            // Fail while a service with another copy of the store holds the lease.
            check_not_taken(&self.bucket, store.path(), should_continue)?;
        }
        if let Some(folder) = self.bucket.folder() {
            // A `file://` bucket must not be readable by more users than the store is.
            folder.create_for(store.path())?;
            folder.restrict_to(store.path())?;
        }

        // Put this directory's id into the root that is written next.
        self.writer.sign(store, &mut state);
        // A restore takes an index without a root for a backup that has lost its root, so an empty
        // prefix gets a root before its first index.
        if state.root.number == 0 {
            self.write_root(&mut state, should_continue)?;
        }
        state.write_index(&self.bucket, should_continue)?;
        self.write_root(&mut state, should_continue)?;
        self.state = Some(state);
        Ok(())
    }

    /// Keeps the bucket's history in a folder of this `kind`, and uploads the store in its place.
    /// With a `root_checksum`, it fails with `ConcurrentUpload` if the bucket has another root.
    pub(crate) fn supersede(
        &mut self,
        store: &Arc<Store>,
        kind: HistoryKind,
        root_checksum: Option<u64>,
        should_continue: ShouldContinue<'_>,
    ) -> Result<(), RemoteError> {
        check_not_taken(&self.bucket, store.path(), should_continue)?;
        let mut state = self.read(should_continue)?;
        if root_checksum.is_some_and(|expected| expected != state.root.checksum()) {
            return Err(RemoteError::ConcurrentUpload {
                url: self.bucket.url().to_owned(),
            });
        }
        histories::keep(&self.bucket, kind, &mut state, should_continue)?;
        state.root.store = store.id().0;
        self.replace_all(store, state, should_continue)
    }

    /// Fails if a prefix without a root still has versions that the store would displace.
    fn check_rootless(
        &self,
        store: &Arc<Store>,
        should_continue: ShouldContinue<'_>,
    ) -> Result<(), RemoteError> {
        let Some(Salvaged { state, .. }) = salvage(&self.bucket, should_continue)? else {
            // No log is left, so there is nothing to lose.
            return Ok(());
        };
        let url = self.bucket.url().to_owned();
        let newest = state.root.end.version;
        // Without an index or a root, the salvaged state has the store id 0.
        if ![0, store.id().0].contains(&state.root.store) {
            return Err(RemoteError::AnotherStore { url });
        }
        if newest > store.refresh()?
            || state.has_other_time(store)?
            || !has_history_of(store, &state)?
        {
            let reason = format!(
                "it is missing, and the prefix has history up to version {newest} that this store lacks. Choose a \
                 new prefix, and keep this one for restores"
            );
            return Err(RemoteError::Corrupt {
                url,
                object: ROOT_NAME.to_owned(),
                reason,
            });
        }
        Ok(())
    }

    /// Reads the state that the store would continue. That of an empty prefix has no writer. Fails
    /// with `AnotherStore` or `Diverged` unless the store has all of the bucket's commits.
    pub(crate) fn read_continuable(
        &self,
        store: &Arc<Store>,
        should_continue: ShouldContinue<'_>,
    ) -> Result<BucketState, RemoteError> {
        let url = || self.bucket.url().to_owned();
        if self
            .bucket
            .folder()
            .is_some_and(|folder| folder.0.starts_with(store.path()))
        {
            let reason = "it lies in the store itself: choose a directory outside the store".into();
            return Err(RemoteError::BadUrl { url: url(), reason });
        }

        // The root of an empty prefix. Its writer is 0 until `claim` sets one.
        let first = Root::first(store.id().0, 0, checked_key_file(store)?);
        Ok(match BucketState::read(&self.bucket, should_continue)? {
            None => {
                self.check_rootless(store, should_continue)?;
                BucketState {
                    root: first,
                    index: Index::default(),
                    seen: ObjectVersion::ABSENT,
                }
            }
            // Another store has claimed the prefix, but has uploaded no commit, so take it over.
            Some(mut state) if state.root.store != first.store && state.is_unused() => {
                // Turn all of the other store's checkpoints and slices into garbage.
                state.drop_where(|_| true, |_| true);
                BucketState {
                    root: Root {
                        number: state.root.number,
                        index: state.root.index,
                        ..first
                    },
                    ..state
                }
            }
            Some(state) if state.root.store != store.id().0 => {
                return Err(RemoteError::AnotherStore { url: url() });
            }
            // Another node of the cluster has the same commits, although in other files.
            Some(state) if store.is_replica() && is_node(state.root.writer) => state,
            // This directory has written the root itself, outside a cluster.
            Some(state) if self.writer.is_standalone(state.root.writer) => {
                // This fails if the log has diverged, but allows for a key rotation.
                self.has_other_files(store, &state, &checked_key_file(store)?)?;
                state
            }
            // Another writer has the same store. Compare bytes where that is possible, and
            // otherwise the commit time.
            Some(state) => {
                let has_all = match state.is_continued_by(store)? {
                    Some(true) => !state.has_other_time(store)?,
                    // With the same keys, different bytes mean different commits.
                    Some(false) if has_same_keys(&checked_key_file(store)?, &state.root.key) => {
                        false
                    }
                    // The bytes are pruned or re-encrypted, so look for the version and its time.
                    _ => state.end_in(store)?.is_some(),
                };
                if !has_all {
                    return Err(self.diverged(&state));
                }
                state
            }
        })
    }

    /// Uploads new commits. Returns the end of the bucket's log and the time of its last commit.
    /// `uploaded` is the progress that all processes share, which reveals a stale cached state.
    pub(crate) fn flush(
        &mut self,
        store: &Arc<Store>,
        uploaded: Version,
        should_continue: ShouldContinue<'_>,
    ) -> Result<(LogPosition, i64), RemoteError> {
        let state = match self.state.take() {
            Some(state) if state.root.end.version == uploaded => state,
            _ => self.read_writable(store, should_continue)?,
        };
        match self.send(store, state, false, should_continue) {
            // A process died between publishing and saving its progress, or a new writer took over.
            // Try once more, from the published root.
            Err(RemoteError::ConcurrentUpload { .. }) => {
                tracing::debug!(
                    url = self.bucket.url(),
                    "upload was overtaken; rereading the root"
                );
                let state = self.read_writable(store, should_continue)?;
                self.send(store, state, false, should_continue)
            }
            sent => sent,
        }
    }

    /// Uploads the whole store in place of what the bucket has. The old root stays valid until the
    /// upload is complete. The caller holds the lock for uploads.
    pub(crate) fn replace_all(
        &mut self,
        store: &Arc<Store>,
        mut state: BucketState,
        should_continue: ShouldContinue<'_>,
    ) -> Result<(), RemoteError> {
        // Turn all checkpoints and slices into garbage.
        state.drop_where(|_| true, |_| true);
        let Root {
            store: id,
            writer,
            number,
            index,
            key,
            ..
        } = state.root;
        // Keep the number and the index, so that the next root and index succeed them.
        state.root = Root {
            number,
            index,
            ..Root::first(id, writer, key)
        };
        self.send(store, state, true, should_continue)?;
        Ok(())
    }

    /// Uploads the whole store in place of its own history, of which no copy is kept.
    pub(crate) fn start_bucket_generation(
        &mut self,
        store: &Arc<Store>,
        should_continue: ShouldContinue<'_>,
    ) -> Result<(), RemoteError> {
        self.state = None;
        let mut state = self.read_writable(store, should_continue)?;
        // A changed writer id makes read replicas discard their cached files.
        state.root.writer = next_bucket_generation(state.root.writer);
        self.replace_all(store, state, should_continue)
    }

    /// Returns true if a checkpoint at the close would spare the next restore much log. This makes
    /// no request, and is false if this process has uploaded nothing.
    pub(crate) fn has_closing_checkpoint_due(
        &self,
        store: &Arc<Store>,
    ) -> Result<bool, RemoteError> {
        let Some(state) = &self.state else {
            return Ok(false);
        };
        let main = store.newest_snapshot(BranchId::MAIN)?.1;
        let database_bytes = u64::from(main.page_count()) * main.page_size() as u64;
        Ok(is_checkpoint_due_at_close(state, database_bytes))
    }

    /// Uploads the newest checkpoint although it is not due. The history before it may then expire.
    pub(crate) fn send_newest_checkpoint(
        &mut self,
        store: &Arc<Store>,
        should_continue: ShouldContinue<'_>,
    ) -> Result<(), RemoteError> {
        // Version 0 makes `flush` read the root again, unless the bucket is empty.
        self.flush(store, Version(0), should_continue)?;
        let mut state = self.state.take().expect("an upload has succeeded");
        if self.send_checkpoints(store, &mut state, true, should_continue)? {
            expire(store, &mut state)?;
            state.write_index(&self.bucket, should_continue)?;
            self.publish(store, &mut state, should_continue)?;
        }
        Ok(())
    }

    /// Reads the leader's progress on a follower, and returns it as a position in the local log.
    pub(crate) fn observe(
        &mut self,
        store: &Arc<Store>,
        should_continue: ShouldContinue<'_>,
    ) -> Result<Option<(LogPosition, i64)>, RemoteError> {
        match BucketState::read_since(&self.bucket, self.observed.as_ref(), should_continue) {
            Err(RemoteError::Empty { .. }) => self.observed = None,
            Err(error) => return Err(error),
            Ok(Some(changed)) => self.observed = Some(changed),
            // The root has not changed since it was last read.
            Ok(None) => (),
        }
        // The leader writes the root now, so the state of this node's own uploads is stale.
        self.state = None;
        match &self.observed {
            Some(state) if !state.lacks_base() => state.end_in(store),
            _ => Ok(None),
        }
    }

    /// Returns the checkpoint that this node's next one would be rebased onto, going by the cached
    /// state.
    pub(crate) fn foreign(&self, store: &Store) -> Option<Version> {
        let state = self.state.as_ref().or(self.observed.as_ref())?;
        if !store.is_replica() {
            return None;
        }
        // If another node wrote the root, all packs in the bucket count as that node's.
        let newest = if self.has_written(state) {
            state.foreign()
        } else {
            state.index.checkpoints.last()
        };
        newest.map(|newest| newest.version)
    }

    /// Returns true if the last observed root was written by another node.
    pub(crate) fn has_seen_another(&self) -> bool {
        self.observed
            .as_ref()
            .is_some_and(|state| !self.has_written(state))
    }

    /// Returns true if a local checkpoint is due for upload. This makes no request.
    pub(crate) fn has_checkpoint_due(&self, store: &Store) -> bool {
        let Some(state) = &self.state else {
            return false;
        };
        matches!(due_checkpoint(store, state, false), Ok(Some(_)))
    }

    /// Returns true if `compact` has a segment to replace. This makes no request.
    pub(crate) fn has_compaction_due(&mut self, store: &Store) -> bool {
        let Some(state) = &self.state else {
            return false;
        };
        self.writer.matches(state.root.writer)
            && matches!(self.compactor.next(store, state), Ok(Some(_)))
    }

    /// Replaces the slices of one segment with the store's compressed file. `uploaded` is as in
    /// `flush`.
    pub(crate) fn compact(
        &mut self,
        store: &Store,
        uploaded: Version,
        should_continue: ShouldContinue<'_>,
    ) -> Result<(), RemoteError> {
        let is_current = |state: &BucketState| {
            state.root.end.version == uploaded && self.writer.matches(state.root.writer)
        };
        let Some(mut state) = self.state.take().filter(is_current) else {
            // The cached state is missing or stale, so wait until an upload has renewed it.
            return Ok(());
        };
        if let Some(slices) = self.compactor.next(store, &state)? {
            let segment = slices[0].slice.segment;
            if let Some(whole) =
                self.compactor
                    .send(&self.bucket, store, &slices, should_continue)?
            {
                state.replace_slices(whole);
                state.write_index(&self.bucket, should_continue)?;
                self.publish(store, &mut state, should_continue)?;
                tracing::info!(url = self.bucket.url(), %segment, bytes = whole.length(), "compressed segment uploaded");
            }
            self.compactor.finish(segment);
        }
        self.state = Some(state);
        Ok(())
    }

    /// Runs one upload from `state`: the log, the checkpoints that are due, and the removal of
    /// garbage. It `replaces` the bucket's log if the caller has dropped that from `state`.
    fn send(
        &mut self,
        store: &Arc<Store>,
        mut state: BucketState,
        replaces: bool,
        should_continue: ShouldContinue<'_>,
    ) -> Result<(LogPosition, i64), RemoteError> {
        self.check_cluster(store)?;
        if let Some(folder) = self.bucket.folder() {
            // A `file://` bucket must not be readable by more users than the store is.
            folder.restrict_to(store.path())?;
        }
        let root_number_before = state.root.number;
        let index_before = state.root.index;
        let takes_over = !self.has_written(&state);
        if takes_over {
            tracing::info!(
                url = self.bucket.url(),
                "taking over uploads from another writer"
            );
            store.upload_state().clear_rebase_directory();
        }
        self.writer.sign(store, &mut state);

        // Upload the log, and the checkpoints that it needs.
        let checkpoint_before = state.index.checkpoints.last().map(|at| at.version);
        let visibility = self.send_log(
            store,
            &mut state,
            takes_over || replaces,
            None,
            should_continue,
        )?;
        let mut is_restorable = self.send_checkpoints(
            store,
            &mut state,
            visibility == LogVisibility::AwaitingCheckpoint,
            should_continue,
        )?;
        if !is_restorable {
            // Stop at the new checkpoint, so that no later entry can require yet another one.
            let new_checkpoint = store.checkpointer().run_blocking(should_continue)?;
            let version =
                new_checkpoint.map_or(state.root.end.version, |checkpoint| checkpoint.version);
            self.send_log(store, &mut state, false, Some(version), should_continue)?;
            is_restorable = self.send_checkpoints(store, &mut state, true, should_continue)?;
        }
        if !is_restorable {
            // No checkpoint fits yet. This error makes the caller try again.
            return Err(RemoteError::ConcurrentUpload {
                url: self.bucket.url().to_owned(),
            });
        }

        // Publish what `send_log` has left unpublished, and let old history expire.
        let is_changed = visibility != LogVisibility::Published
            || state.index.checkpoints.last().map(|at| at.version) != checkpoint_before;
        if expire(store, &mut state)? || is_changed {
            state.write_index(&self.bucket, should_continue)?;
            self.publish(store, &mut state, should_continue)?;
        }

        // Only a successful write of the root proves that this writer may still delete objects.
        let has_written_root = state.root.number > root_number_before;
        if has_written_root {
            let is_full = state.root.slices.len() > MAX_ROOT_SLICES;
            let has_new_index = is_full || state.root.index != index_before;
            let has_deleted =
                self.remove_garbage(store, &mut state, has_new_index, should_continue)?;
            if has_deleted || is_full {
                merge_small_slices(&self.bucket, store, &mut state, should_continue)?;
                state.write_index(&self.bucket, should_continue)?;
                self.publish(store, &mut state, should_continue)?;
            }
        }

        let end = (state.root.end, state.root.time_ms);
        self.state = Some(state);
        Ok(end)
    }

    /// Uploads the checkpoints that are due. Returns true if the newest checkpoint and the log
    /// after it then suffice for a restore. `needs_more` is set if they do not at the start.
    fn send_checkpoints(
        &mut self,
        store: &Arc<Store>,
        state: &mut BucketState,
        mut needs_more: bool,
        should_continue: ShouldContinue<'_>,
    ) -> Result<bool, RemoteError> {
        while let Some(checkpoint) = due_checkpoint(store, state, needs_more)? {
            let CheckpointFiles {
                version,
                segment,
                offset,
                ..
            } = checkpoint;
            let log_references_older = store.refs().log_references_older(
                version,
                LogPosition {
                    version,
                    segment,
                    offset,
                },
                state.root.end.version,
            )?;
            // A checkpoint is of no use if the log after it refers to an older version. It is
            // uploaded anyway if the log lacks a base, or if it holds a bulk transaction.
            if log_references_older && !state.lacks_base() && !checkpoint.has_bulk_tree {
                if !needs_more {
                    // The next upload sends this newer checkpoint.
                    store.checkpointer().run()?;
                }
                break;
            }
            let sent =
                self.checkpoints
                    .send(&self.bucket, store, state, &checkpoint, should_continue)?;
            tracing::info!(
                url = self.bucket.url(),
                version = version.0,
                "checkpoint uploaded"
            );
            state.index.checkpoints.push(sent);
            needs_more = log_references_older;
        }
        // A node may have a log that starts after version 1, and no suitable checkpoint yet.
        Ok(!needs_more && !state.lacks_base())
    }

    /// Fails if a cluster's bucket has no conditional writes, because its leaders may overlap.
    fn check_cluster(&self, store: &Store) -> Result<(), RemoteError> {
        if store.is_replica() {
            self.bucket.require_conditions("a cluster")
        } else {
            Ok(())
        }
    }

    fn read(&self, should_continue: ShouldContinue<'_>) -> Result<BucketState, RemoteError> {
        let state = BucketState::read(&self.bucket, should_continue)?;
        state.ok_or_else(|| RemoteError::Empty {
            url: self.bucket.url().to_owned(),
        })
    }

    fn diverged(&self, state: &BucketState) -> RemoteError {
        RemoteError::Diverged {
            url: self.bucket.url().to_owned(),
            remote_version: state.root.end.version,
        }
    }

    /// Returns true if this store directory wrote the root.
    fn has_written(&self, state: &BucketState) -> bool {
        self.writer.matches(state.root.writer)
    }

    /// Returns true if a root is this directory's, or that of another node of its cluster.
    pub(crate) fn may_overwrite(&self, store: &Store, root: &Root) -> bool {
        root.store == store.id().0
            && (self.writer.matches(root.writer) || (store.is_replica() && is_node(root.writer)))
    }

    /// Reads the bucket's state, and fails unless this store may write next. A cluster's leader may
    /// take over from another node.
    pub(crate) fn read_writable(
        &self,
        store: &Arc<Store>,
        should_continue: ShouldContinue<'_>,
    ) -> Result<BucketState, RemoteError> {
        if !store.is_replica() {
            // The directory may have been rolled back from a file system backup, and written since.
            // Its id is then the same, so compare the commit time too.
            let state = self.read_owned(should_continue)?;
            if state.has_other_time(store)? {
                return Err(self.diverged(&state));
            }
            if store.upload_state().may_be_clone()? {
                // A clone has the writer id of its original, so only the lease tells them apart.
                check_released(&self.bucket, store.path(), should_continue)?;
            }
            return Ok(state);
        }

        let url = self.bucket.url().to_owned();
        let state = self.read(should_continue)?;
        // The last writer needs no majority: it uploads only committed entries, under a condition.
        if !self.has_written(&state) {
            // This node may have been deposed, or may not have applied all commits yet, so it must
            // confirm its leadership before it takes over.
            store
                .replication_target()
                .read_within(std::time::Duration::ZERO)?;
            if !store.cluster_node().is_leader() {
                return Err(RemoteError::ConcurrentUpload { url });
            }
            let remote_version = state.root.end.version;
            // The root must be this directory's, or that of another node of its cluster.
            if !self.may_overwrite(store, &state.root) {
                return Err(RemoteError::Fenced {
                    url,
                    remote_version,
                });
            }
            // The comparison is impossible if this node's log starts after the bucket's end.
            if remote_version >= store.replication_source().log_start()?
                && state.end_in(store)?.is_none()
            {
                return Err(self.diverged(&state));
            }
        }
        Ok(state)
    }

    /// Reads the bucket's state, and fails unless this directory wrote the root.
    pub(crate) fn read_owned(
        &self,
        should_continue: ShouldContinue<'_>,
    ) -> Result<BucketState, RemoteError> {
        let url = self.bucket.url().to_owned();
        match self.read(should_continue)? {
            state if self.has_written(&state) => Ok(state),
            state => Err(RemoteError::Fenced {
                url,
                remote_version: state.root.end.version,
            }),
        }
    }

    /// Uploads the new part of the log. With a `checkpoint`, it stops at that version and leaves
    /// publishing to the caller.
    fn send_log(
        &self,
        store: &Arc<Store>,
        state: &mut BucketState,
        takes_over: bool,
        checkpoint: Option<Version>,
        should_continue: ShouldContinue<'_>,
    ) -> Result<LogVisibility, RemoteError> {
        let key = checked_key_file(store)?;
        // Another node's segment may end with the same bytes, yet be encrypted with another salt,
        // so a takeover always counts as other files.
        let has_other_files = self.has_other_files(store, state, &key)? || takes_over;
        // The position in the local log up to which the bucket has the entries already.
        let end_before = if has_other_files {
            state.end_in(store)?.map(|(end, _)| end)
        } else {
            Some(state.root.end)
        };
        // If the two logs cannot be joined, the bucket's log is replaced as a whole.
        let mut restarts_log =
            has_other_files && !self.bridge(store, state, &key, should_continue)?;

        // List the local slices that follow the bucket's last log object.
        let slices = loop {
            let slices = store
                .replication_source()
                .log_slices(state.end_of_slices(), checkpoint);
            let supplies = |inline: &LogSlice| match &slices {
                Ok(slices) => slices
                    .iter()
                    .any(|slice| (slice.segment, slice.start) == (inline.segment, inline.start)),
                Err(error) => !matches!(error, StoreError::Log(LogError::Purged { .. })),
            };
            match state.root.inline.take() {
                // The local log no longer supplies the inline slice, so preserve it as an object.
                Some((inline, bytes)) if !restarts_log && !supplies(&inline) => {
                    let stored = send_slice(
                        &self.bucket,
                        store,
                        inline,
                        &read_from(&bytes),
                        should_continue,
                    )?;
                    state.root.slices.push(stored);
                }
                inline => {
                    state.root.inline = inline;
                    break slices;
                }
            }
        };
        let slices = match slices {
            Ok(slices) if !restarts_log => slices,
            // The log must also be replaced if the store has pruned entries that the bucket lacks.
            Ok(_) | Err(StoreError::Log(LogError::Purged { .. })) => {
                tracing::info!(
                    url = self.bucket.url(),
                    "cannot continue the log in the bucket; replacing it"
                );
                if !state.lacks_base() && !has_history_of(store, state)? {
                    // The bucket has retained versions that the store lacks, so keep a copy.
                    histories::keep(&self.bucket, HistoryKind::Replaced, state, should_continue)?;
                }
                restarts_log = true;
                state.root.key = key;
                state.drop_where(|_| true, |_| true);
                store.replication_source().log_slices(None, checkpoint)?
            }
            Err(error) => return Err(error.into()),
        };

        let visibility = match checkpoint {
            _ if restarts_log => LogVisibility::Replacing,
            Some(_) => LogVisibility::AwaitingCheckpoint,
            None => LogVisibility::Published,
        };
        let change = if has_other_files || restarts_log {
            LogChange::Rewritten
        } else {
            LogChange::Appended
        };
        let Some(plan) = UploadPlan::new(state, slices, change) else {
            // The bucket's log is up to date.
            return Ok(visibility);
        };
        self.execute(store, state, &plan, should_continue)?;

        // Publish the log only if the newest checkpoint suffices to restore its new entries.
        let end_before = match end_before {
            Some(end) if !restarts_log && end.version > Version(0) => Some(end),
            _ => None,
        };
        // Find the checkpoint from which a restore would start, and the position after which the
        // entries have not been checked against it yet.
        let unchecked = match state.index.checkpoints.last() {
            Some(checkpoint) => end_before.map(|from| (checkpoint.version, from)),
            None if state.lacks_base() => None,
            None => {
                let log_start = LogPosition {
                    version: Version(0),
                    segment: Version(1),
                    offset: 0,
                };
                Some((Version(0), end_before.unwrap_or(log_start)))
            }
        };
        if let Some((checkpoint, from)) = unchecked
            && store
                .refs()
                .log_references_older(checkpoint, from, plan.end.version)?
        {
            return Ok(LogVisibility::AwaitingCheckpoint);
        }
        if visibility != LogVisibility::Published {
            return Ok(visibility);
        }

        // Without an index, salvage could mistake the old leader's orphans for the bridge, so write
        // one.
        if has_other_files {
            state.write_index(&self.bucket, should_continue)?;
        }
        self.publish(store, state, should_continue)?;
        Ok(visibility)
    }

    /// Uploads the plan's objects, and updates the root in memory without publishing it.
    fn execute(
        &self,
        store: &Store,
        state: &mut BucketState,
        plan: &UploadPlan,
        should_continue: ShouldContinue<'_>,
    ) -> Result<(), RemoteError> {
        self.bucket.begin_transfer(
            plan.objects
                .iter()
                .map(|slice| slice.end - slice.start)
                .sum(),
        );
        for &slice in &plan.objects {
            // One handle serves checksum and upload, since re-encryption may replace the file.
            let segment = store.log().shipping().segment(slice.segment)?;
            // The last segment stays uncompressed, so that a restore can append to it without a
            // key.
            let is_whole = slice.start == 0 && slice.segment < plan.end.segment;
            if is_whole
                && let Some(whole) =
                    send_compressed(&self.bucket, store, &segment, should_continue)?
            {
                // The transfer counts uncompressed bytes, so add those that were saved.
                self.bucket
                    .advance_transfer(slice.end.saturating_sub(whole.length()));
                state.root.slices.push(whole);
                continue;
            }
            // Verify the entries' checksums, so that no local corruption is uploaded.
            segment.check_range(slice.start..slice.end)?;
            let local = LocalSlice::new(store, segment, slice)?;
            let read = |at: u64, out: &mut [u8]| local.read(at, out);
            let stored = send_slice(&self.bucket, store, slice, &read, should_continue)?;
            state.root.slices.push(stored);
        }

        let inline = match plan.inline {
            Some(slice) => {
                let mut bytes = vec![0; (slice.end - slice.start) as usize];
                let segment = store.log().shipping().segment(slice.segment)?;
                segment.read(slice.start, &mut bytes)?;
                segment.check_range(slice.start..slice.end)?;
                Some((slice, bytes))
            }
            None => None,
        };
        state.root.set_inline(inline);
        // The root records the log's last bytes, by which a diverged store is detected.
        store.replication_source().read_log(
            plan.end.segment,
            plan.end.offset - state.root.last.len() as u64,
            &mut state.root.last,
        )?;
        state.root.end = plan.end;
        state.root.time_ms = plan.time_ms;
        Ok(())
    }

    /// Returns true if the bucket's log has other bytes than the local one, because of a key
    /// rotation or because another node wrote it. Fails with `Diverged` if neither explains the
    /// difference.
    fn has_other_files(
        &self,
        store: &Store,
        state: &BucketState,
        key: &[u8],
    ) -> Result<bool, RemoteError> {
        // If the store has pruned the bytes, there is nothing that contradicts the bucket.
        let is_continued = state.is_continued_by(store)?.unwrap_or(true);
        let has_rekeyed = !has_same_keys(key, &state.root.key);
        let is_ahead = state.root.end.version > store.head();
        // More than one data key means that a rotation is still re-encrypting the files.
        if !is_continued
            && (is_ahead || (!has_rekeyed && data_keys(key) <= 1 && !store.is_replica()))
        {
            // A corrupt entry differs too, but has another remedy, so check the local log first.
            if !is_ahead
                && let Some((end, _)) = store.replication_source().end_of(state.root.end.version)?
            {
                store
                    .log()
                    .shipping()
                    .segment(end.segment)?
                    .check_range(0..end.offset)?;
            }
            return Err(self.diverged(state));
        }
        Ok(has_rekeyed || !is_continued)
    }

    /// Uploads a synthetic segment that joins the end of another node's log to the next local
    /// segment. Returns false if the bucket's log cannot be continued this way.
    fn bridge(
        &self,
        store: &Arc<Store>,
        state: &mut BucketState,
        key: &[u8],
        should_continue: ShouldContinue<'_>,
    ) -> Result<bool, RemoteError> {
        // If the bucket's log lacks its base checkpoint, no local checkpoint can replace it.
        let has_base = state.log().next().is_some() && !state.lacks_base();
        let is_usable = has_base && has_same_keys(key, &state.root.key) && data_keys(key) <= 1;
        let Some((end, _)) = state.end_in(store)? else {
            // The store does not have the bucket's newest version.
            return Ok(false);
        };
        if !is_usable {
            return Ok(false);
        }

        // An empty segment is superseded by the local segment of the same name.
        let inline = state
            .root
            .inline
            .take()
            .filter(|(inline, _)| inline.last >= inline.segment);
        for (slice, bytes) in inline
            .into_iter()
            .chain(store.replication_source().bridge(end)?)
        {
            let stored = send_slice(
                &self.bucket,
                store,
                slice,
                &read_from(&bytes),
                should_continue,
            )?;
            state.root.slices.push(stored);
        }
        Ok(state.end_of_slices().is_some())
    }

    /// Writes the root, unless the key was rotated during the upload. The root's key file could
    /// then not decrypt all objects.
    fn publish(
        &self,
        store: &Store,
        state: &mut BucketState,
        should_continue: ShouldContinue<'_>,
    ) -> Result<(), RemoteError> {
        if !has_same_keys(&state.root.key, &checked_key_file(store)?) {
            return Err(RemoteError::ConcurrentUpload {
                url: self.bucket.url().to_owned(),
            });
        }
        self.write_root(state, should_continue)
    }

    fn write_root(
        &self,
        state: &mut BucketState,
        should_continue: ShouldContinue<'_>,
    ) -> Result<(), RemoteError> {
        state.root.number += 1;
        state.root.written_ms = self.bucket.disk().now_ms();
        match self
            .bucket
            .swap(ROOT_NAME, &state.seen, state.root.encode(), should_continue)?
        {
            Some(seen) => state.seen = seen,
            // Either another writer won, or this write succeeded and its response was lost. Read
            // the root to find out which.
            None => match BucketState::read(&self.bucket, should_continue)? {
                Some(published) if published.root == state.root => state.seen = published.seen,
                _ => {
                    return Err(RemoteError::ConcurrentUpload {
                        url: self.bucket.url().to_owned(),
                    });
                }
            },
        }
        Ok(())
    }

    /// Deletes the garbage whose grace period has passed. A failure is recorded, but does not fail
    /// the upload. Returns true if a new index should record the deletions.
    ///
    /// Each new index turns its predecessor into garbage. To avoid an endless cycle, old indexes
    /// alone never cause a new one, and are deleted only if the current index `is_new` anyway.
    fn remove_garbage(
        &mut self,
        store: &Store,
        state: &mut BucketState,
        is_new: bool,
        should_continue: ShouldContinue<'_>,
    ) -> Result<bool, RemoteError> {
        let cutoff_ms = self.bucket.disk().now_ms() - GRACE_MS;
        // After a failure, deletions are suspended for one grace period.
        if self
            .gc_failure
            .as_ref()
            .is_some_and(|(_, tried_ms)| *tried_ms > cutoff_ms)
        {
            return Ok(false);
        }
        self.gc_failure = None;

        let mut due = state.garbage_since(cutoff_ms);
        // A replaced history, which is kept in a subfolder, stays for the store's retention.
        let retained_ms = histories::retained_since(store)?;
        let histories = state.index.garbage.iter().filter(|(since_ms, name)| {
            is_diverged_history(name) && since_ms.saturating_add(GRACE_MS) <= retained_ms
        });
        due.extend(histories.map(|(_, name)| name.as_str()));
        if due.iter().all(|name| is_index(name) && !is_new) {
            return Ok(false);
        }

        let referenced = state.referenced();
        let mut removed = BTreeSet::new();
        for name in due {
            let deleted = if referenced.contains(name) {
                // The object is in use again, so only its entry as garbage is removed.
                Ok(())
            } else if is_diverged_history(name) {
                histories::delete_expired(&self.bucket, retained_ms, should_continue)
            } else {
                self.bucket.delete(name, should_continue)
            };
            match deleted {
                Ok(()) => {
                    removed.insert(name.to_owned());
                }
                Err(error @ RemoteError::Interrupted { .. }) => return Err(error),
                Err(error) => {
                    self.record_gc_failure(error, self.bucket.disk().now_ms());
                    break;
                }
            }
        }
        state
            .index
            .garbage
            .retain(|(_, name)| !removed.contains(name));
        Ok(removed.iter().any(|name| !is_index(name)))
    }
}

/// Returns the store's key file, which is empty without encryption. Fails if it is lost or corrupt,
/// because it would pass for a key rotation, and replace the only other copy of the data keys.
fn checked_key_file(store: &Store) -> Result<Vec<u8>, RemoteError> {
    let key = store.replication_source().key_file()?.unwrap_or_default();
    if store.is_encrypted() && strip_checksum(&key).is_none() {
        let reason = "it is missing, or does not match its checksum".to_owned();
        return Err(LogError::Corrupt {
            path: store.path().join("KEY"),
            offset: 0,
            reason,
        }
        .into());
    }
    Ok(key)
}

/// Turns the objects that precede the store's retention into garbage. Returns true if any did.
fn expire(store: &Store, state: &mut BucketState) -> Result<bool, RemoteError> {
    let times: Vec<(Version, i64)> = state
        .index
        .checkpoints
        .iter()
        .map(|at| (at.version, at.time_ms))
        .collect();
    let Some(base) = store.replication_source().retention_base(&times)? else {
        // No checkpoint is old enough to cover the retention, so all objects are needed.
        return Ok(false);
    };
    let version = times[base].0;
    let segment = state.index.checkpoints[base].segment;
    let garbage_before = state.index.garbage.len();
    state.drop_where(
        |at| at.version < version,
        |stored| stored.slice.segment < segment,
    );
    Ok(state.index.garbage.len() > garbage_before)
}

/// Returns the local checkpoint that should be uploaded now, if any.
/// `is_needed` asks for one even if the log has grown only a little.
fn due_checkpoint(
    store: &Store,
    state: &BucketState,
    is_needed: bool,
) -> Result<Option<CheckpointFiles>, RemoteError> {
    let newest = state.index.checkpoints.last().map(|at| at.version);
    let step_ms = store.retention()?.step_ms(GRACE_MS as u64);
    // The bucket's log may come from another node, which has different segment boundaries. A
    // checkpoint fits only if the bucket has the segment in which the log continues after it.
    let fits = |files: &CheckpointFiles| {
        state
            .log()
            .any(|slice| slice.segment == files.segment && slice.last >= files.version)
    };
    match choose_checkpoint(state, step_ms, is_needed) {
        CheckpointChoice::Oldest => Ok(store
            .replication_source()
            .oldest_checkpoint(state.root.end)?),
        CheckpointChoice::NotDue => Ok(None),
        CheckpointChoice::Newest => Ok(store
            .replication_source()
            .next_checkpoint(newest.unwrap_or_default(), state.root.end)?
            .filter(|files| Some(files.version) > newest && (files.has_bulk_tree || fits(files)))),
    }
}
