//! Branches and tags.

use std::cell::Cell;
use std::sync::Arc;
use std::time::Duration;

use maniac_base::{BranchId, PageSource, Version};
use maniac_log::{BranchNote, EntryKind, Log, TagNote};

use crate::archive::Reach;
use crate::checkpoint::checkpointer::Checkpointer;
use crate::checkpoint::references::references_before;
use crate::checkpoint::usage::DiskUsage;
use crate::commit::appender::Appender;
use crate::commit::request::control_entry;
use crate::commit::write_lock::WriteLock;
use crate::epoch_set::EpochSet;
use crate::error::{StoreError, before_history};
use crate::index::{BranchState, Index};
use crate::lock::CheckpointLock;
use crate::manifests::catalog;
use crate::replication::source::{LogPosition, ReplicationSource};
use crate::retention::{Retention, Tag};
use crate::settings::Settings;
use crate::snapshot::Snapshot;
use crate::store::Store;
use crate::temporary::TemporaryBranch;
use crate::version_ref::{VersionRef, check_new_name, time_text};

/// Starts the names of the branches and tags that migrations and clones keep for themselves.
pub const RESERVED_PREFIX: &str = "maniac/";
/// The internal branch that a clone creates and drops again, to edit pages before it takes them.
pub const STAGING_BRANCH: &str = "maniac/staging";

/// The description of a branch at the time of the call.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Branch {
    /// The id, which a rename does not change.
    pub id: BranchId,
    /// The current name.
    pub name: String,
    /// The branch that it was forked from, or `None` for `main`.
    pub parent: Option<BranchId>,
    /// The parent's version that the branch starts from.
    pub fork: Version,
    /// The newest visible version.
    pub head: Version,
    /// The creation time in milliseconds since the Unix epoch; for `main`, that of the store.
    pub created_ms: i64,
    /// Pages of the database at the head.
    pub pages: u32,
    /// Transactions committed on the branch itself.
    pub commits: u64,
}

/// Manages branches and tags, and resolves a [`VersionRef`] to a version.
///
/// Each change is one small log entry, whatever the size of the database. It is durable when the
/// method returns.
pub struct Refs<'a> {
    store: &'a Arc<Store>,
    log: &'a Arc<Log>,
    epochs: &'a EpochSet,
}

impl<'a> Refs<'a> {
    pub(crate) fn new(store: &'a Arc<Store>) -> Self {
        Refs {
            store,
            log: store.log(),
            epochs: store.epochs(),
        }
    }

    /// Returns the application's branches in creation order, without the internal ones.
    ///
    /// # Errors
    /// `Log` if a file cannot be read.
    pub fn branches(&self) -> Result<Vec<Branch>, StoreError> {
        Ok(self
            .all_branches()?
            .into_iter()
            .filter(|branch| !branch.name.starts_with(RESERVED_PREFIX))
            .collect())
    }

    /// Returns all branches in creation order, including those with the [`RESERVED_PREFIX`].
    ///
    /// # Errors
    /// `Log` if a file cannot be read.
    pub fn all_branches(&self) -> Result<Vec<Branch>, StoreError> {
        self.describe(|index| Ok(index.branches().map(|(id, _)| id).collect()))
    }

    /// Returns the branch with this name.
    ///
    /// # Errors
    /// `NoSuchBranch` if there is none.
    pub fn branch(&self, name: &str) -> Result<Branch, StoreError> {
        let mut branches = self.describe(|index| Ok(vec![self.find_branch(index, name)?]))?;
        Ok(branches.remove(0))
    }

    /// Returns the branch with this id.
    ///
    /// # Errors
    /// `NoSuchBranch` or `BranchDropped` for an unknown branch.
    pub fn branch_by_id(&self, id: BranchId) -> Result<Branch, StoreError> {
        let mut branches = self.describe(|index| {
            self.epochs.known_branch(index, id)?;
            Ok(vec![id])
        })?;
        Ok(branches.remove(0))
    }

    /// Describes the branches that `select` picks from the index.
    fn describe(
        &self,
        select: impl Fn(&Index) -> Result<Vec<BranchId>, StoreError>,
    ) -> Result<Vec<Branch>, StoreError> {
        self.epochs.retry_if_pruned(|| {
            self.epochs.refresh()?;
            let epoch = self.epochs.current();
            let index = epoch.index.read();
            let mut selected = Vec::new();
            for id in select(&index)? {
                let state = self.epochs.known_branch(&index, id)?;
                let branch = Branch {
                    id,
                    name: state.name.clone(),
                    parent: state.parent,
                    fork: state.fork,
                    head: state.head(),
                    created_ms: state.created_ms,
                    // This is filled in below.
                    pages: 0,
                    commits: state.commit_count(),
                };
                selected.push((branch, index.pages_at_head(id)));
            }
            drop(index);

            // A page count that the index lacks needs a snapshot, which locks the index itself.
            let mut branches = Vec::with_capacity(selected.len());
            for (branch, indexed_pages) in selected {
                let pages = match indexed_pages {
                    Some(pages) => pages,
                    None => Snapshot::from_epoch(self.store, &epoch, branch.id, branch.head)?
                        .page_count(),
                };
                branches.push(Branch { pages, ..branch });
            }
            Ok(branches)
        })
    }

    /// Returns the version of the branch's newest transaction as of a version, time or tag.
    ///
    /// # Errors
    /// `Future`, `BeforeHistory` or `HistoryPruned` outside the stored history, `NoSuchTag` or
    /// `TagOfAnother` for a tag, and `WrongClock` or `InGap` if a time is ambiguous.
    pub fn resolve(
        &self,
        branch: BranchId,
        version_ref: VersionRef,
    ) -> Result<Version, StoreError> {
        self.epochs
            .retry_if_pruned(|| self.resolve_once(branch, &version_ref, Reach::Archive))
    }

    fn resolve_once(
        &self,
        branch: BranchId,
        version_ref: &VersionRef,
        reach: Reach,
    ) -> Result<Version, StoreError> {
        let head = self.epochs.refresh()?;
        let epoch = self.epochs.current();
        let state = self.branch_by_id(branch)?;
        let future = |asked| StoreError::Future {
            asked,
            branch: state.name.clone(),
            head: state.head,
        };
        // The start of the log is missing and no checkpoint replaces it, so older versions are
        // unknown.
        let lacks_base = epoch.index.read().lacks_base();
        let start = if lacks_base {
            self.log.start()?
        } else {
            Version(0)
        };

        // Turn the reference into a version of the store.
        let mut time_search = None;
        let last = match *version_ref {
            VersionRef::Version(version) if version > head => {
                return Err(future(format!("version {version}")));
            }
            VersionRef::Version(version) if version < start => {
                let first = start.next().to_string();
                return Err(before_history(&state.name, version.to_string(), first));
            }
            VersionRef::Version(version) => version,
            VersionRef::Tag(ref name) => {
                let index = epoch.index.read();
                let tag = index
                    .tag(name)
                    .ok_or_else(|| self.no_such_tag(&index, name))?;
                let is_in_lineage = index
                    .lineage(branch, head)
                    .iter()
                    .any(|(branch, limit)| *branch == tag.branch && tag.version <= *limit);
                if !is_in_lineage {
                    let of = index
                        .branch_or_dropped(tag.branch)
                        .map_or_else(String::new, |of| of.name.clone());
                    return Err(StoreError::TagOfAnother {
                        name: name.clone(),
                        of,
                        branch: state.name,
                    });
                }
                tag.version
            }
            VersionRef::Time(ms) | VersionRef::AtOrBefore(ms) if ms > self.log.disk().now_ms() => {
                return Err(future(time_text(ms)));
            }
            // `finish` fails if commits with wrong times make the answer ambiguous.
            VersionRef::Time(ms) | VersionRef::AtOrBefore(ms) => {
                let search = self.epochs.search_time(&epoch, ms, reach)?;
                time_search.insert(search).finish(self.store.now_ms())?
            }
        };

        // Find the branch's newest commit as of that version.
        let visible = if lacks_base {
            epoch.index.read().version_at(branch, last)
        } else {
            Snapshot::from_lineage(self.store, &epoch, branch, &[(branch, last)], reach)?.version()
        };
        // The time precedes the branch's first commit. Report when the history starts, instead of
        // returning an empty database.
        if let Some(ms) = version_ref.time_ms()
            && visible <= start
            && state.head > visible
        {
            let oldest = self.epochs.reaching(&epoch, start, reach)?;
            let first = oldest
                .index
                .read()
                .entry(start.next())
                .map(|entry| time_text(entry.time_ms));
            return Err(before_history(
                &state.name,
                time_text(ms),
                first.unwrap_or_default(),
            ));
        }

        // A resync stands for commits whose times are unknown.
        if let (VersionRef::Time(_), Some(search)) = (version_ref, time_search)
            && let Some(next) = self
                .store
                .entries(branch, last)?
                .transactions()
                .headers()
                .next()
            && let next = next?
            && next.is_resync()
        {
            search.refuse_gap(visible, next.version)?;
        }
        Ok(visible)
    }

    /// Creates a branch from the branch `from`, as of `at` or else at its head.
    ///
    /// # Errors
    /// `BadBranchName`, `BranchExists`, `NoSuchBranch`, or an error of [`Refs::resolve`].
    pub fn create_branch(
        &self,
        name: &str,
        from: &str,
        at: Option<VersionRef>,
    ) -> Result<Branch, StoreError> {
        check_branch_name(name)?;
        let parent = self.branch(from)?.id;
        let fork = match at {
            Some(version_ref) => Some(self.resolve(parent, version_ref)?),
            None => None,
        };
        // If only the bucket has the fork point, copy it into a local checkpoint first.
        let _checkpoint_lock = match fork {
            Some(fork) => self.pin_archived(parent, fork)?,
            None => None,
        };
        self.append_branch(name, parent, fork)
    }

    /// Creates a branch from the base of a temporary branch. If that version has been pruned since,
    /// it is copied from the temporary branch's open files.
    ///
    /// # Errors
    /// `BadBranchName`, `BranchExists`, `TemporaryBranchEnded`, `BranchDropped` if the parent is
    /// gone, and `HistoryPruned` in a cluster, whose other nodes would lack the copy.
    pub fn create_branch_from_base(
        &self,
        name: &str,
        temporary: &TemporaryBranch,
    ) -> Result<Branch, StoreError> {
        check_branch_name(name)?;
        if self.log.is_replica() {
            let base = temporary.base()?;
            return self.append_branch(name, base.branch(), Some(base.version()));
        }
        // The lock excludes pruning, and an erasure whose data the copy would bring back.
        let _checkpoint_lock = CheckpointLock::take(self.log, Duration::MAX)?;
        let base = temporary.base()?;
        self.branch_by_id(base.branch())?;
        if !self.has_version(base.branch(), base.version())? {
            self.pin(&base)?;
        }
        self.append_branch(name, base.branch(), Some(base.version()))
    }

    /// Appends the entry that creates a branch. `fork` defaults to the parent's head.
    fn append_branch(
        &self,
        name: &str,
        parent: BranchId,
        fork: Option<Version>,
    ) -> Result<Branch, StoreError> {
        // No entry in the tail can affect a new branch, so pass an id that matches none.
        self.append_reference(BranchId(u32::MAX), &|index| {
            if index.is_taken(name, index.next_branch()) {
                return Err(StoreError::BranchExists {
                    name: name.to_owned(),
                });
            }
            let state = self.epochs.known_branch(index, parent)?;
            let fork = fork.unwrap_or(state.head());
            let note = BranchNote {
                parent,
                fork,
                name: name.to_owned(),
            }
            .encode();
            let branch = index.next_branch();
            Ok(Reference {
                kind: EntryKind::BranchCreated,
                branch,
                to: (parent, fork),
                note,
            })
        })?;
        self.branch(name)
    }

    /// Drops a branch with its internal branches and tags. All of them are locked and checked
    /// before the first one is dropped.
    ///
    /// # Errors
    /// `NoSuchBranch`, `Busy` if a writer holds a lock, and `CannotDrop` if it is `main` or has
    /// other child branches or tags.
    pub fn drop_branch(&self, name: &str) -> Result<(), StoreError> {
        let id = self.branch(name)?.id;
        let is_internal = |state: &BranchState| {
            state.parent == Some(id) && state.name.starts_with(RESERVED_PREFIX)
        };
        let mut ids = Vec::from_iter(
            self.epochs
                .current()
                .index
                .read()
                .branches()
                .filter(|(_, state)| is_internal(state))
                .map(|(id, _)| id),
        );
        ids.push(id);

        // The locks ensure that no transaction is open on the branches.
        let mut locks = ids
            .iter()
            .map(|id| WriteLock::new(self.store, *id))
            .collect::<Result<Vec<_>, _>>()?;
        for lock in &mut locks {
            lock.acquire()?;
        }
        let mut tags = self.tags()?;
        tags.retain(|tag| tag.branch == id && tag.name.starts_with(RESERVED_PREFIX));
        check_drop(&self.epochs.current().index.read(), name, &ids, &tags)?;

        // Drop the internal branches and tags first, because they would keep the branch alive.
        for internal in ids.iter().filter(|other| **other != id) {
            self.append_drop(*internal, name)?;
        }
        for tag in &tags {
            self.drop_tag(&tag.name)?;
        }
        self.append_drop(id, name)
    }

    /// Appends the entry that drops the branch `id`. An error message calls the branch `name`.
    fn append_drop(&self, id: BranchId, name: &str) -> Result<(), StoreError> {
        Appender::new(self.store).append_control(id, |index, _| {
            let head = self.epochs.known_branch(index, id)?.head();
            check_drop(index, name, &[id], &[])?;
            Ok(control_entry(
                EntryKind::BranchDropped,
                id,
                head,
                Vec::new(),
            ))
        })?;
        Ok(())
    }

    /// Renames a branch.
    ///
    /// # Errors
    /// `NoSuchBranch`, `BadBranchName` or `BranchExists`.
    pub fn rename_branch(&self, from: &str, to: &str) -> Result<(), StoreError> {
        check_branch_name(to)?;
        let id = self.branch(from)?.id;
        Appender::new(self.store).append_control(id, |index, _| {
            let state = self.epochs.known_branch(index, id)?;
            if index.is_taken(to, id) {
                return Err(StoreError::BranchExists {
                    name: to.to_owned(),
                });
            }
            Ok(control_entry(
                EntryKind::BranchRenamed,
                id,
                state.head(),
                to.as_bytes().to_vec(),
            ))
        })?;
        Ok(())
    }

    /// Returns all tags, sorted by name.
    ///
    /// # Errors
    /// `Log` if a file cannot be read.
    pub fn tags(&self) -> Result<Vec<Tag>, StoreError> {
        self.epochs.refresh()?;
        Ok(self.epochs.current().index.read().tags().cloned().collect())
    }

    /// Tags a branch as of `at`, or else at its head. The tag protects that version from pruning.
    ///
    /// # Errors
    /// `BadTagName`, `TagExists`, or an error of [`Refs::resolve`].
    pub fn create_tag(
        &self,
        name: &str,
        branch: BranchId,
        at: Option<VersionRef>,
    ) -> Result<Tag, StoreError> {
        let refuse = |reason| StoreError::BadTagName {
            name: name.to_owned(),
            reason,
        };
        check_new_name(name).map_err(refuse)?;

        let head = self.branch_by_id(branch)?.head;
        let at = match at {
            Some(version_ref) => Some(self.resolve(branch, version_ref)?),
            None => None,
        };
        // If only the bucket has the version, copy it into a local checkpoint first.
        let _checkpoint_lock = match at {
            Some(at) => self.pin_archived(branch, at)?,
            None => None,
        };
        let version = at.unwrap_or(head);
        self.append_reference(branch, &|index| {
            if index.tag(name).is_some() {
                return Err(StoreError::TagExists {
                    name: name.to_owned(),
                });
            }
            self.epochs.known_branch(index, branch)?;
            let note = TagNote {
                version,
                name: name.to_owned(),
            }
            .encode();
            Ok(Reference {
                kind: EntryKind::Tagged,
                branch,
                to: (branch, version),
                note,
            })
        })?;

        self.epochs.refresh()?;
        let epoch = self.epochs.current();
        let index = epoch.index.read();
        self.epochs.known_branch(&index, branch)?;
        let tag = index
            .tag(name)
            .cloned()
            .ok_or_else(|| self.no_such_tag(&index, name))?;
        // Another node of a cluster may have been first, so check that the tag is this one.
        if (tag.branch, tag.version) == (branch, version) {
            Ok(tag)
        } else {
            Err(StoreError::TagExists { name: tag.name })
        }
    }

    /// Drops a tag, which allows its version to be pruned.
    ///
    /// # Errors
    /// `NoSuchTag` if there is none.
    pub fn drop_tag(&self, name: &str) -> Result<(), StoreError> {
        // Entries that concern the whole store are recorded on `main`.
        Appender::new(self.store).append_control(BranchId::MAIN, move |index, _| {
            if index.tag(name).is_none() {
                return Err(self.no_such_tag(index, name));
            }
            let head = self.epochs.known_branch(index, BranchId::MAIN)?.head();
            Ok(control_entry(
                EntryKind::Untagged,
                BranchId::MAIN,
                head,
                name.as_bytes().to_vec(),
            ))
        })?;
        Ok(())
    }

    /// Returns true if the retention covers a version of a branch, and the log after it is well
    /// within the size limit, so that no node has pruned it.
    ///
    /// # Errors
    /// Fails if the branch is unknown, or the start of the retention cannot be resolved.
    pub fn retains(&self, branch: BranchId, at: Version) -> Result<bool, StoreError> {
        // Only the log's segments are measured, so no checkpoints are passed.
        let usage = DiskUsage::read(self.log, &[])?;
        let first = usage
            .segments()
            .iter()
            .map(|(first, _)| *first)
            .rfind(|first| *first <= at)
            .unwrap_or(at);
        // Other nodes divide and compress their logs differently, so rely on only a quarter of the
        // size limit.
        let size_limits = self.epochs.current().index.read().size_limits();
        // With a database size of 0, this is the smallest value that the default limit can have.
        if usage.log_bytes_from(first) > size_limits.max_bytes_for(0) / 4 {
            return Ok(false);
        }

        let since_ms = match self.epochs.retention()? {
            Retention::Versions(versions) => {
                return Ok(at.0 >= self.store.head().0.saturating_sub(versions));
            }
            Retention::Time(ms) => self.log.disk().now_ms().saturating_sub_unsigned(ms),
        };
        let oldest = self.epochs.retry_if_pruned(|| {
            self.resolve_once(branch, &VersionRef::AtOrBefore(since_ms), Reach::Local)
        });
        match oldest {
            // The retention reaches back beyond the stored history, so it covers every version.
            Err(StoreError::BeforeHistory { .. } | StoreError::HistoryPruned { .. }) => Ok(true),
            oldest => Ok(oldest? <= at),
        }
    }

    /// Returns the version from which the store continued after its first copy, restore or reboot
    /// that is later than `time_ms`. Its history has no newer version that is as old as that time.
    /// Pruning does not change the answer.
    ///
    /// # Errors
    /// `Log` if a file cannot be read.
    pub fn recovered_after(&self, time_ms: i64) -> Result<Option<Version>, StoreError> {
        self.epochs.refresh()?;
        let epoch = self.epochs.current();
        let index = epoch.index.read();
        Ok(index.recoveries().first_after(time_ms))
    }

    /// Returns true if a version of a branch is on this node's disk. Removed files that this
    /// process still has open do not count.
    ///
    /// # Errors
    /// `Log` if a file cannot be read.
    pub fn has_version(&self, branch: BranchId, at: Version) -> Result<bool, StoreError> {
        if at > self.log.head().written() {
            return Ok(false);
        }
        self.epochs.refresh()?;
        self.epochs.switch_if_outdated()?;
        let checkpoints = catalog::versions(self.log)?;
        let epoch = self.epochs.current();
        let index = epoch.index.read();
        // A branch that the index does not know yet is only in the tail, and cannot have been
        // pruned.
        let is_new = branch >= index.next_branch();
        Ok(is_new
            || self.log.start()? == Version(0)
            || self
                .epochs
                .pruned_dependency(&index, &checkpoints, branch, at)?
                .is_none())
    }

    /// Returns true if the entries after `from`, up to `to`, may reference a version that is older
    /// than `checkpoint` and cannot be read from it.
    ///
    /// # Errors
    /// `Log` if a file cannot be read.
    pub fn log_references_older(
        &self,
        checkpoint: Version,
        from: LogPosition,
        to: Version,
    ) -> Result<bool, StoreError> {
        if from.version >= to {
            return Ok(false);
        }
        // `from` may name a segment of another node, so translate it to this log.
        let from = ReplicationSource::new(self.store).local_position(Some(from))?;
        references_before(
            self.store,
            checkpoint,
            (from.segment, from.offset),
            (from.version, to),
        )
    }

    /// Copies a version that only the bucket has into a checkpoint, which stays the newest one
    /// while the returned lock is held. Returns `None`, and does nothing, if the version is local,
    /// the store is read-only, or it is in a cluster, whose other nodes would lack the copy.
    fn pin_archived(
        &self,
        branch: BranchId,
        at: Version,
    ) -> Result<Option<CheckpointLock>, StoreError> {
        let is_pruned = || {
            matches!(
                Snapshot::at_version(self.store, branch, at),
                Err(StoreError::HistoryPruned { .. })
            )
        };
        if self.log.is_replica() || !self.store.is_writable() || !is_pruned() {
            return Ok(None);
        }
        let snapshot = Snapshot::within(self.store, branch, at, Reach::Archive)?;
        let lock = CheckpointLock::take(self.log, Duration::MAX)?;
        self.pin(&snapshot)?;
        Ok(lock)
    }

    /// Copies a snapshot into a new checkpoint. The caller must hold the checkpoint lock.
    fn pin(&self, snapshot: &Snapshot) -> Result<(), StoreError> {
        // A version has at most one checkpoint, so add a version for the new one.
        Settings::new(self.store).append_noop()?;
        Checkpointer::new(self.store).run_pinning(snapshot)?;
        Ok(())
    }

    /// Appends an entry that references a version, unless that version has been pruned. Later
    /// checkpoints pin it.
    /// `about` is the branch whose unpublished commits the entry depends on, and `refer` builds the
    /// entry from the latest index.
    fn append_reference(
        &self,
        about: BranchId,
        refer: &dyn Fn(&Index) -> Result<Reference, StoreError>,
    ) -> Result<Version, StoreError> {
        loop {
            // Other processes may not be able to read what this one still has in memory, so check
            // against the newest checkpoint.
            self.epochs.switch_if_outdated()?;
            let is_epoch_outdated = Cell::new(false);
            let appended = Appender::new(self.store).append_control(about, |index, _| {
                let checkpoints = catalog::versions(self.log)?;
                is_epoch_outdated.set(
                    checkpoints
                        .last()
                        .is_some_and(|newest| *newest > index.start()),
                );
                let Reference {
                    kind,
                    branch,
                    to: (referred, at),
                    note,
                } = refer(index)?;
                let pruned = self
                    .epochs
                    .pruned_dependency(index, &checkpoints, referred, at)?;
                // While the log is complete, any version can be read from it.
                if let Some(pruned) = pruned
                    && (is_epoch_outdated.get() || self.log.start()? > Version(0))
                {
                    return Err(self
                        .epochs
                        .pruned_error(format!("version {pruned}"), checkpoints[0]));
                }
                // The caller never sees this error: it only aborts the append, which the loop
                // repeats.
                if is_epoch_outdated.get() {
                    return Err(StoreError::Interrupted {
                        what: "the change of branches",
                    });
                }
                Ok(control_entry(kind, branch, at, note))
            });
            match appended {
                Err(error) if is_epoch_outdated.get() => {
                    tracing::debug!(%error, "a checkpoint intervened; retrying the change")
                }
                result => return result,
            }
        }
    }

    fn find_branch(&self, index: &Index, name: &str) -> Result<BranchId, StoreError> {
        index
            .branch_named(name)
            .ok_or_else(|| self.epochs.no_such_branch(index, name))
    }

    fn no_such_tag(&self, index: &Index, name: &str) -> StoreError {
        let names: Vec<&str> = index.tags().map(|tag| tag.name.as_str()).collect();
        let known = if names.is_empty() {
            "there are none".to_owned()
        } else {
            names.join(", ")
        };
        StoreError::NoSuchTag {
            path: self.log.path().to_owned(),
            name: name.to_owned(),
            known,
        }
    }
}

/// A control entry that references the earlier version `to`.
pub(crate) struct Reference {
    pub kind: EntryKind,
    pub branch: BranchId,
    pub to: (BranchId, Version),
    pub note: Vec<u8>,
}

/// Fails if anything needs the branches `ids`, apart from these themselves and `tags`.
fn check_drop(index: &Index, name: &str, ids: &[BranchId], tags: &[Tag]) -> Result<(), StoreError> {
    let mut others = index.branches().filter(|(id, _)| !ids.contains(id));
    let mut other_tags = index
        .tags()
        .filter(|tag| tags.iter().all(|dropped| dropped.name != tag.name));
    let reason = if ids.contains(&BranchId::MAIN) {
        "it is the store's first branch".into()
    } else if let Some((_, child)) =
        others.find(|(_, child)| child.parent.is_some_and(|id| ids.contains(&id)))
    {
        format!(
            "branch \"{}\" was forked from it; drop that one first",
            child.name
        )
    } else if let Some(tag) = other_tags.find(|tag| ids.contains(&tag.branch)) {
        format!(
            "tag \"{}\" refers to one of its versions; call maniac_untag first",
            tag.name
        )
    } else {
        return Ok(());
    };
    Err(StoreError::CannotDrop {
        name: name.to_owned(),
        reason,
    })
}

fn check_branch_name(name: &str) -> Result<(), StoreError> {
    check_new_name(name).map_err(|reason| StoreError::BadBranchName {
        name: name.to_owned(),
        reason,
    })
}
