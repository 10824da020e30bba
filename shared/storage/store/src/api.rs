//! The entry points of `Store` that build on its parts.
//!
//! No other file of this crate calls these methods, so the imports of each part show all of its
//! dependencies.

use std::sync::Arc;

use maniac_base::{BranchId, PageSource, Version};
use maniac_log::{Durability, EntryCopy, EntryKind, TruncationCount};
use smallvec::SmallVec;

use crate::archive::{ArchiveReader, Reach};
use crate::backup::Backup;
use crate::checkpoint::checkpointer::Checkpointer;
use crate::checkpoint::eraser::Eraser;
use crate::checkpoint::gc::GarbageCollector;
use crate::checkpoint::pruner::Pruner;
use crate::checkpoint::rebase::Rebaser;
use crate::cluster_node::ClusterNode;
use crate::commit::appender::Appender;
use crate::commit::cluster_appender::ClusterAppender;
use crate::commit::encode::{BodyPlacement, Commit, EncodedTransaction};
use crate::commit::request::Appended;
use crate::commit::write_lock::WriteLock;
use crate::entries::Entries;
use crate::error::StoreError;
use crate::followed_file::FollowedFile;
use crate::fsck::Fsck;
use crate::key_rotation::KeyRotation;
use crate::permissions::Permissions;
use crate::rebuild::Rebuilder;
use crate::refs::Refs;
use crate::replication::source::ReplicationSource;
use crate::replication::target::ReplicationTarget;
use crate::settings::Settings;
use crate::snapshot::Snapshot;
use crate::space_guard::SpaceGuard;
use crate::status::Status;
use crate::store::Store;
use crate::upload_state::UploadState;

impl Store {
    /// Returns a branch as it was at version `at`. The snapshot's own version is that of the newest
    /// transaction that it contains.
    ///
    /// # Errors
    /// `NoSuchBranch` or `BranchDropped` for an unknown branch, `Future` if `at` is after the head,
    /// and `HistoryPruned` or `BeforeHistory` if the version is no longer stored. `Archive` if the
    /// bucket is needed and cannot be read.
    pub fn snapshot(
        self: &Arc<Self>,
        branch: BranchId,
        at: Version,
    ) -> Result<Snapshot, StoreError> {
        Snapshot::within(self, branch, at, Reach::Archive)
    }

    /// Like [`Store::snapshot`], but never looks for the version in a bucket.
    ///
    /// # Errors
    /// As for [`Store::snapshot`].
    pub fn local_snapshot(
        self: &Arc<Self>,
        branch: BranchId,
        at: Version,
    ) -> Result<Snapshot, StoreError> {
        Snapshot::at_version(self, branch, at)
    }

    /// Sets the source of the retained versions that precede the local history. Later calls are
    /// ignored.
    pub fn set_archive(&self, reader: ArchiveReader) {
        self.epochs().archive.set_reader(reader);
    }

    /// Returns the handle for erasing the history before the version `first`.
    pub fn eraser(self: &Arc<Self>, first: Version) -> Eraser<'_> {
        Eraser::new(self, first)
    }

    /// Returns the head of the store and a snapshot of the branch at that version. Unlike
    /// `snapshot(branch, head())`, this cannot fail because the version is pruned in between.
    ///
    /// # Errors
    /// `NoSuchBranch` or `BranchDropped` for an unknown branch.
    pub fn newest_snapshot(
        self: &Arc<Self>,
        branch: BranchId,
    ) -> Result<(Version, Snapshot), StoreError> {
        Snapshot::newest(self, branch)
    }

    /// Iterates over the entries of a branch after version `after`, up to the current head. They
    /// include those of its ancestors up to the fork points.
    ///
    /// # Errors
    /// `NoSuchBranch` or `BranchDropped` for an unknown branch.
    pub fn entries(
        self: &Arc<Self>,
        branch: BranchId,
        after: Version,
    ) -> Result<Entries, StoreError> {
        Entries::new(self, branch, after)
    }

    /// Returns true if the entries after `after`, up to `last`, are known to concern only Raft.
    ///
    /// # Errors
    /// `Log` if the log cannot be read.
    pub fn has_only_raft_entries(&self, after: Version, last: Version) -> Result<bool, StoreError> {
        let epoch = self.epochs().current();
        for version in after.0 + 1..=last.0 {
            let index = epoch.index.read();
            let Some(meta) = index.entry(Version(version)) else {
                return Ok(false);
            };
            let segment = epoch.log_reader.segment(meta.segment);
            let kind = segment.entry(meta.offset)?.header.kind;
            if !matches!(kind, Some(EntryKind::Blank | EntryKind::Membership)) {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Returns the write lock of a branch, without acquiring it.
    ///
    /// # Errors
    /// `Log` if the store is read-only or the lock file cannot be opened.
    pub fn write_lock(self: &Arc<Self>, branch: BranchId) -> Result<WriteLock, StoreError> {
        WriteLock::new(self, branch)
    }

    /// Atomically commits transactions on different branches, and returns their versions once they
    /// are as durable as requested. In a cluster they may not be visible yet: see
    /// [`WriteLock::take_unconfirmed`].
    ///
    /// `appended` receives the versions as soon as they are written. From then on, the write locks
    /// may pass to waiting writers, even if the commit later fails.
    ///
    /// # Errors
    /// `Stale` if a branch has advanced, `PageSize` if page sizes differ, `Log` if the write fails,
    /// and `Cluster` if the cluster refuses. After `InDoubt`, the transaction may still commit.
    pub fn commit(
        self: &Arc<Self>,
        commits: &[Commit<'_>],
        durability: Durability,
        appended: &mut dyn FnMut(&[Version], TruncationCount),
    ) -> Result<Vec<Version>, StoreError> {
        // The busy handler returns false, so the wait for the append lock is not extended.
        self.commit_with_busy_handler(commits, durability, &|| false, appended)
    }

    /// Like [`Store::commit`], which waits some seconds for the log's append lock, but also waits
    /// as long as `busy_handler` returns true.
    ///
    /// # Errors
    /// As for [`Store::commit`].
    pub fn commit_with_busy_handler(
        self: &Arc<Self>,
        commits: &[Commit<'_>],
        durability: Durability,
        busy_handler: maniac_log::BusyHandler<'_>,
        appended: &mut dyn FnMut(&[Version], TruncationCount),
    ) -> Result<Vec<Version>, StoreError> {
        let page_size = |commit: &Commit<'_>| commit.transaction.page_size() as u32;
        if let Some(other) = commits
            .iter()
            .find(|commit| page_size(commit) != page_size(&commits[0]))
        {
            return Err(StoreError::PageSize {
                store: page_size(&commits[0]),
                asked: page_size(other),
            });
        }
        if commits.iter().any(|commit| commit.payload.fast_forward) {
            // Load the newest checkpoint: only it records whether it has kept the source's version.
            self.epochs().switch_if_outdated()?;
        }

        // Encode the entries. A large transaction first puts its pages into a checkpoint.
        let bulk = match commits {
            // `checkpoint` returns `None` unless the transaction has outgrown its memory.
            [commit] if !commit.payload.fast_forward => commit.transaction.checkpoint()?,
            // Commits on several branches and fast-forwards always go through the log.
            _ => None,
        };
        let checkpoint = bulk.as_ref().map(|bulk| bulk.version);
        let encoded: SmallVec<[EncodedTransaction<'_>; 1]> = commits
            .iter()
            .map(|commit| EncodedTransaction::new(commit, checkpoint))
            .collect();
        // Only a single commit may be written ahead into a log file of its own.
        let body = if commits.len() == 1 {
            BodyPlacement::OwnFileIfLarge
        } else {
            BodyPlacement::WithHead
        };
        let requests = encoded
            .iter()
            .map(|encoded| encoded.request(body))
            .collect::<Result<_, _>>()?;

        // Append them, and pass the write locks on as soon as the entries are written.
        let versions_from = |first: Version| {
            (0..commits.len() as u64)
                .map(|n| Version(first.0 + n))
                .collect::<SmallVec<[_; 1]>>()
        };
        let outcome = Appender::new(self).append(
            durability,
            requests,
            busy_handler,
            &mut |first, truncations| {
                appended(&versions_from(first), truncations);
                // An early release helps only if this commit waits for an fsync or for other nodes.
                // The next writer cannot build on a fast-forward before it is visible.
                let can_follow =
                    bulk.is_none() && commits.iter().all(|commit| !commit.payload.fast_forward);
                if can_follow && (durability == Durability::Full || self.log().is_replica()) {
                    for ((commit, encoded), version) in
                        commits.iter().zip(&encoded).zip(versions_from(first))
                    {
                        // Cache the new pages in the snapshot on which the next writer will build.
                        let prepare = |next: &Snapshot| {
                            next.cache_assembled((version, truncations), encoded.assembled())
                        };
                        commit
                            .lock
                            .release_early(commit.transaction.base(), prepare);
                    }
                }
            },
        );
        // The entries are now visible or have failed, so other processes need no longer be told
        // that their writer is alive.
        for commit in commits.iter() {
            commit.lock.finish_commit();
        }
        let Appended { first, pending } = outcome?;

        if let Some(bulk) = bulk {
            // The append could not start a checkpoint while the bulk checkpoint held the lock, so
            // release the lock and check again.
            drop(bulk);
            Checkpointer::new(self).schedule_if_due();
        }
        let versions = versions_from(first);
        for commit in commits.iter() {
            commit.lock.set_unconfirmed(pending);
        }
        // A pending commit is not in the index yet, so its pages cannot be cached.
        if pending.is_none() {
            for (encoded, version) in encoded.iter().zip(&versions) {
                encoded.cache_assembled(*version);
            }
        }
        Ok(versions.into_vec())
    }

    /// Encodes a transaction as a proposal for the cluster, without sending it. After it is
    /// committed, [`ClusterNode::took_effect`] reports whether it applied.
    ///
    /// # Errors
    /// `Stale` if the branch has advanced, and `Log` if the base was truncated.
    pub fn proposal(self: &Arc<Self>, commit: &Commit<'_>) -> Result<EntryCopy, StoreError> {
        // A cluster's entry has all its pages, so it names no checkpoint.
        ClusterAppender::new(self)
            .build_entry(EncodedTransaction::new(commit, None).request(BodyPlacement::WithHead)?)
    }

    /// Returns the sizes and the health of the store.
    ///
    /// # Errors
    /// `Log` if a file cannot be read.
    pub fn status(self: &Arc<Self>) -> Result<Status, StoreError> {
        Status::read(self)
    }

    /// Returns the handle for branches and tags.
    pub fn refs(self: &Arc<Self>) -> Refs<'_> {
        Refs::new(self)
    }

    /// Returns the handle for retention and compression.
    pub fn settings(self: &Arc<Self>) -> Settings<'_> {
        Settings::new(self)
    }

    /// Returns the handle for reading and publishing commits that are not visible yet.
    pub fn appender(self: &Arc<Self>) -> Appender<'_> {
        Appender::new(self)
    }

    /// Returns the handle for writing checkpoints.
    pub fn checkpointer(self: &Arc<Self>) -> Checkpointer<'_> {
        Checkpointer::new(self)
    }

    /// Returns the handle for removing old checkpoints and log segments.
    pub fn pruner(&self) -> Pruner<'_> {
        Pruner::new(self.epochs(), self.limits())
    }

    /// Returns the handle for reclaiming disk space.
    pub fn garbage_collector(self: &Arc<Self>) -> GarbageCollector<'_> {
        GarbageCollector::new(self)
    }

    /// Returns the handle for leaving `min_free` to other programs.
    pub fn space_guard(self: &Arc<Self>) -> SpaceGuard<'_> {
        SpaceGuard::new(self)
    }

    /// Returns the handle for changing the encryption key.
    pub fn key_rotation(self: &Arc<Self>) -> KeyRotation<'_> {
        KeyRotation::new(self)
    }

    /// Returns the handle for finding corruption.
    pub fn fsck(self: &Arc<Self>) -> Fsck<'_> {
        Fsck::new(self)
    }

    /// Returns the handle for repairing corruption.
    pub fn rebuilder(self: &Arc<Self>) -> Rebuilder<'_> {
        Rebuilder::new(self)
    }

    /// Returns the handle for rebasing a checkpoint before an upload.
    pub fn rebaser(self: &Arc<Self>) -> Rebaser<'_> {
        Rebaser::new(self)
    }

    /// Returns the handle for making backups.
    pub fn backup(self: &Arc<Self>) -> Backup<'_> {
        Backup::new(self)
    }

    /// Returns the handle for the state of this store in its cluster.
    pub fn cluster_node(&self) -> ClusterNode<'_> {
        ClusterNode::new(self)
    }

    /// Returns the handle for sending this store to a replica.
    pub fn replication_source(&self) -> ReplicationSource<'_> {
        ReplicationSource::new(self)
    }

    /// Returns the handle for updating this store as a replica.
    pub fn replication_target(self: &Arc<Self>) -> ReplicationTarget<'_> {
        ReplicationTarget::new(self)
    }

    /// Returns the handle for the plain SQLite file that the store follows.
    pub fn followed_file(&self) -> FollowedFile<'_> {
        FollowedFile::new(self.log())
    }

    /// Returns the interface to the store's owner and mode.
    pub fn permissions(&self) -> Permissions<'_> {
        Permissions::new(self.log())
    }

    /// Returns the handle for the destination and progress of uploads.
    pub fn upload_state(&self) -> UploadState<'_> {
        UploadState::new(self.log())
    }
}
