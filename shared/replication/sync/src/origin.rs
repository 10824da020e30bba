//! Fetches the origin's commits into the tracking branch, and pushes `main` as the next commit.
//!
//! The [`Budget`] says when a push should compact the origin.

use std::cell::Cell;
use std::sync::Arc;
use std::time::Duration;

use maniac_base::{BranchId, PageSource};
use maniac_connection::{BranchWriter, Process};
use maniac_crypto::KeyChoice;
use maniac_remote::{ObjectVersion, ShouldContinue, probe};
use maniac_store::{Durability, Snapshot, Store, Task, TaskLock, VersionRef};

use crate::budget::Budget;
use crate::error::{Result, SyncError};
use crate::format::{Header, Position, commit_name};
use crate::location::OriginLocation;
use crate::objects::{Objects, Progress, check_key, random};
use crate::snapshots::Snapshots;
use crate::tracking::{TRACKING_BRANCH, Tracking, label};

/// A tag with this prefix keeps a version until the outcome of its push is known.
const PUSH_TAG: &str = "maniac/push/";
/// See [`Origin::has_commits_of_copy`].
const COPY_TAG: &str = "maniac/pushed-by-copy";
/// The most commits that are requested at once.
const MAX_BATCH: u64 = 16;
/// How long a sync waits for the write lock of the tracking branch.
const LOCK_TIMEOUT: Duration = Duration::from_secs(60);

/// The amount that an [`Origin`] has downloaded and uploaded.
#[derive(Clone, Copy, Debug, Default)]
pub struct Transfer {
    /// The number of fetched commits.
    pub commits: u64,
    /// The size of all transferred objects.
    pub bytes: u64,
}

/// A store's connection to its origin. It excludes all other fetches and pushes of the store.
pub struct Origin<'a> {
    process: &'a Arc<Process>,
    store: Arc<Store>,
    objects: Objects<'a>,
    budget: Budget,
    /// Returns false once the caller has cancelled the sync.
    pub should_continue: ShouldContinue<'a>,
    fetched: Cell<u64>,
    _lock: TaskLock,
}

impl<'a> Origin<'a> {
    /// Waits for other syncs of the store to end.
    ///
    /// # Errors
    /// `Mismatch` if the key of an encrypted store is no longer available to this process.
    pub fn open(
        process: &'a Arc<Process>,
        store: &Arc<Store>,
        location: OriginLocation,
        should_continue: ShouldContinue<'a>,
        progress: Progress<'a>,
    ) -> Result<Origin<'a>> {
        let store_key = store
            .log()
            .keys()
            .map_or(&KeyChoice::None, |keys| keys.choice());
        let key = location.key(store_key)?.map(|given| given.key);
        if key.is_some() != store.is_encrypted() {
            let reason = "must be encrypted if and only if the store is: an encrypted store needs its key, as for opening it";
            return Err(SyncError::mismatch(location.url(), reason));
        }
        let _lock = TaskLock::wait(store.log(), Task::Sync, should_continue)?;
        Ok(Origin {
            process,
            store: store.clone(),
            objects: Objects {
                location,
                key,
                should_continue,
                progress,
                bytes: Cell::new(0),
            },
            budget: Budget::load(store),
            should_continue,
            fetched: Cell::new(0),
            _lock,
        })
    }

    /// Returns what has been transferred so far.
    pub fn transfer(&self) -> Transfer {
        Transfer {
            commits: self.fetched.get(),
            bytes: self.objects.bytes.get(),
        }
    }

    /// Makes the location the store's origin. It must be empty, or have the commits that the store
    /// has fetched.
    ///
    /// # Errors
    /// `Mismatch` if it has other content. `Remote` if the server lacks conditional writes.
    pub fn adopt(&self) -> Result<()> {
        let tracking = Tracking::read(&self.store)?;
        if let Some(tracking) = &tracking
            && tracking.commits() > 0
        {
            self.check_has(tracking.position)?;
        } else {
            self.check_unused()?;
            // Set the folder's mode now. Later pushes keep it, because several users may share the
            // origin.
            if let Some(folder) = self.objects.location.bucket.folder() {
                folder.create_for(self.store.path())?;
                folder.restrict_to(self.store.path())?;
            }
        }
        // Test that the server implements conditional writes, on which each push relies.
        probe(&self.objects.location.bucket, self.should_continue)?;
        self.start_tracking(tracking.is_none())
    }

    /// Saves the origin's location in the store, and optionally creates the tracking branch.
    pub(crate) fn start_tracking(&self, creates_branch: bool) -> Result<()> {
        self.objects.location.save(&self.store)?;
        if creates_branch {
            let main = self.store.refs().branch_by_id(BranchId::MAIN)?;
            self.store
                .refs()
                .create_branch(TRACKING_BRANCH, &main.name, None)?;
        }
        Ok(())
    }

    /// Fails if the location has a backup, or a first commit that this store has not pushed.
    fn check_unused(&self) -> Result<()> {
        if maniac_remote::has_backup(&self.objects.location.bucket, self.should_continue)? {
            return Err(self.mismatch("has a backup from maniac_remote: push to another prefix"));
        }
        match self.objects.read_header(&commit_name(1))? {
            Some(first) if self.pushed_snapshot(first.position)?.is_none() => Err(self.unrelated()),
            _ => Ok(()),
        }
    }

    /// Fails unless the origin has the commit at `position`, encrypted with this store's key.
    fn check_has(&self, position: Position) -> Result<()> {
        match self.objects.read_header(&commit_name(position.sequence))? {
            Some(header) if header.position == position => self.check_key(&header),
            _ => Err(self.mismatch(format!(
                "lacks commit {} of this clone, so it was moved, is not mounted, or is another origin. After a move, \
                 push to its new location. If it is lost, publish this store again: drop the branch {TRACKING_BRANCH} and push to an empty prefix",
                position.sequence
            ))),
        }
    }

    fn check_key(&self, header: &Header) -> Result<()> {
        check_key(
            self.objects.location.url(),
            header,
            self.objects.key.as_ref(),
        )
    }

    fn tracking(&self) -> Result<Tracking> {
        Tracking::read(&self.store)?.ok_or_else(|| SyncError::NoOrigin {
            path: self.store.path().to_owned(),
        })
    }

    /// Adds the origin's new commits to the tracking branch, one version each, and returns its
    /// head.
    ///
    /// # Errors
    /// `NoOrigin`, `Mismatch`, or `Remote` if a request fails. The commits so far are kept.
    pub fn fetch(&self) -> Result<Tracking> {
        let mut position = self.tracking()?.position;
        if position.sequence > 0 {
            // Fail unless the origin still has the commit that was fetched last.
            self.check_has(position)?;
        }

        // The number of new commits is unknown, so request batches of doubling size until one is
        // incomplete.
        let bucket = &self.objects.location.bucket;
        let mut batch = 1;
        loop {
            let names = (1..=batch)
                .map(|n| commit_name(position.sequence + n))
                .collect();
            let end = position.sequence + batch;
            for object in bucket.get_all(names, self.should_continue)? {
                let Some(object) = object else {
                    break;
                };
                position = self.apply(position, &object)?;
            }
            if position.sequence < end {
                // Remove the tags of the pushes that are recorded or can no longer succeed.
                self.remove_tags(position)?;
                return self.tracking();
            }
            batch = MAX_BATCH.min(2 * batch);
        }
    }

    /// Fills the empty tracking branch of a new clone from the origin's snapshot, if there is one.
    pub(crate) fn fetch_snapshot(&self) -> Result<()> {
        // The label is set below, once the snapshot's position is known.
        let mut writer = self.writer(Position::default())?;
        if let Some((header, transaction)) = Snapshots(&self.objects).download(writer.head())? {
            writer.set_label(label(header.position));
            writer.commit(transaction, Durability::Normal)?;
            // The branch had no pages before the snapshot, hence the 0.
            self.budget.spend(&header, 0, self.objects.bytes.get());
        }
        Ok(())
    }

    /// Adds the commit after `parent` to the tracking branch, and returns its position.
    fn apply(&self, parent: Position, object: &[u8]) -> Result<Position> {
        let name = commit_name(parent.sequence + 1);
        let header = Header::verify(object)
            .map_err(|why| self.objects.location.bucket.unreadable(&name, why))?;
        if header.position.sequence != parent.sequence + 1 || header.parent_id != parent.id {
            return Err(self.unrelated());
        }
        self.check_key(&header)?;

        // This store has pushed the commit without learning the outcome, so it has the pages.
        if let Some(pushed) = self.pushed_snapshot(header.position)? {
            self.record_push(header.position, &pushed)?;
            return Ok(header.position);
        }

        let writer = self.writer(header.position)?;
        // The origin's first commit cannot be applied to pages from elsewhere.
        if parent.sequence == 0 && writer.head().page_count() > 0 {
            return Err(self.unrelated());
        }
        // The upper half of a commit's id identifies the store that pushed it, and a copy of a
        // store shares it. This store did not push this commit, so a tag records that a copy did.
        if header.position.id >> 32 == self.id_prefix() && !self.has_commits_of_copy()? {
            self.store
                .refs()
                .create_tag(COPY_TAG, writer.head().branch(), None)?;
        }

        let page_count = writer.head().page_count();
        let before = self.objects.bytes.get();
        let transaction = self
            .objects
            .download(writer.head(), &name, object, &header)?;
        writer.commit(transaction, Durability::Normal)?;
        self.budget
            .spend(&header, page_count, self.objects.bytes.get() - before);
        self.fetched.update(|commits| commits + 1);
        Ok(header.position)
    }

    /// Creates the commit that follows `tracking`, with the pages of `main`. That snapshot must
    /// include all changes of the tracking branch. `is_upgrade` marks a commit that consists of an
    /// upgrade of the schema.
    ///
    /// # Errors
    /// `PullFirst`, or an error of [`Origin::fetch`]. After `Remote`, the commit may exist; the
    /// next fetch recognizes it.
    pub fn push(&self, tracking: &Tracking, main: &Snapshot, is_upgrade: bool) -> Result<()> {
        let id = (self.id_prefix() << 32) | u64::from(random(&self.store)? as u32);
        let position = tracking.position.next(id, is_upgrade);
        // The tag keeps this version, and lets a later fetch recognize the commit.
        self.store.refs().create_tag(
            &tag_name(position),
            main.branch(),
            Some(VersionRef::Version(main.version())),
        )?;

        let bucket = &self.objects.location.bucket;
        let before = self.objects.bytes.get();
        let mut header = self.objects.header(main, position, tracking.position.id);
        // The first commit has no parent, so it has all pages.
        let base = (tracking.commits() > 0).then_some(&tracking.snapshot);
        let object = self.objects.upload_parts(base, main, &mut header)?;

        // The conditional write of the last object decides which clone's commit is the next.
        let name = commit_name(position.sequence);
        let created = bucket.swap(&name, &ObjectVersion::ABSENT, object, self.should_continue)?;
        if created.is_some() {
            self.record_push(position, main)?;
            self.remove_tags(position)?;
            self.budget.spend(
                &header,
                tracking.snapshot.page_count(),
                self.objects.bytes.get() - before,
            );
            return self.compact();
        }

        // The client repeats a request whose response was lost, so the existing commit may be this
        // one. Fetch it to find out.
        self.fetch()?;
        match self.objects.read_header(&name)? {
            Some(winner) if winner.position == position => return self.compact(),
            // Another clone has won, so this push's parts are garbage.
            Some(_) => {
                for part in 0..header.part {
                    bucket.delete(&header.part_name(part), self.should_continue)?;
                }
            }
            // The server has refused two concurrent writes, and this one may still arrive, so keep
            // its parts.
            None => {}
        }
        Err(self.pull_first())
    }

    /// Compacts the origin after a push, if that may be due. The push has succeeded in any case.
    fn compact(&self) -> Result<()> {
        let tracking = self.tracking()?;
        if self.budget.is_spent(tracking.position) {
            match Snapshots(&self.objects).compact(&tracking) {
                Ok(bytes) => self.budget.set(tracking.position, bytes),
                // The caller has cancelled, which needs no message.
                Err(_) if !(self.should_continue)() => {}
                Err(error) => {
                    tracing::error!(%error, "cannot compact the origin; the next push tries again")
                }
            }
        }
        Ok(())
    }

    /// Returns the upper half of this store's commit ids, which its backups share.
    fn id_prefix(&self) -> u64 {
        u64::from(self.store.id().0 as u32)
    }

    /// Returns true if unmerged commits come from another copy of this store, as after a restore.
    /// They may then have rows that `main` has too, and that must not be renumbered.
    ///
    /// # Errors
    /// `Local` if the store cannot be read.
    pub fn has_commits_of_copy(&self) -> Result<bool> {
        Ok(self
            .store
            .refs()
            .tags()?
            .iter()
            .any(|tag| tag.name == COPY_TAG))
    }

    /// Records that all fetched commits have been merged.
    ///
    /// # Errors
    /// `Local` if the store cannot be written.
    pub fn finish_pull(&self) -> Result<()> {
        if self.has_commits_of_copy()? {
            self.store.refs().drop_tag(COPY_TAG)?;
        }
        Ok(())
    }

    /// Returns the version of `main` from which this store has made a commit, if it has.
    fn pushed_snapshot(&self, position: Position) -> Result<Option<Snapshot>> {
        let tag = self
            .store
            .refs()
            .tags()?
            .into_iter()
            .find(|tag| tag.name == tag_name(position));
        let Some(tag) = tag else {
            return Ok(None);
        };
        Ok(Some(self.store.snapshot(tag.branch, tag.version)?))
    }

    /// Advances the tracking branch by a merge, so that a pull does not apply the changes again.
    fn record_push(&self, position: Position, pushed: &Snapshot) -> Result<()> {
        self.writer(position)?.fast_forward(pushed)?;
        Ok(())
    }

    /// Removes the tags of the pushes that can no longer succeed, or have been recorded.
    fn remove_tags(&self, position: Position) -> Result<()> {
        for tag in self.store.refs().tags()? {
            let sequence = tag
                .name
                .strip_prefix(PUSH_TAG)
                .and_then(|rest| rest.split_once('-')?.0.parse::<u64>().ok());
            if sequence.is_some_and(|sequence| sequence <= position.sequence) {
                self.store.refs().drop_tag(&tag.name)?;
            }
        }
        Ok(())
    }

    /// Locks the tracking branch, for a version that is labelled with `position`.
    fn writer(&self, position: Position) -> Result<BranchWriter> {
        let branch = self.store.refs().branch(TRACKING_BRANCH)?.id;
        let stop = || !(self.should_continue)();
        let mut writer =
            BranchWriter::lock(self.process, &self.store, branch, LOCK_TIMEOUT, &stop)?;
        writer.set_label(label(position));
        Ok(writer)
    }

    fn mismatch(&self, reason: impl Into<String>) -> SyncError {
        SyncError::mismatch(self.objects.location.url(), reason)
    }

    fn unrelated(&self) -> SyncError {
        self.mismatch("has the history of another database: clone it, or push to another prefix")
    }

    /// Returns the error for a push that lacks changes of the origin.
    pub fn pull_first(&self) -> SyncError {
        SyncError::PullFirst {
            url: self.objects.location.url().to_owned(),
        }
    }
}

fn tag_name(position: Position) -> String {
    format!("{PUSH_TAG}{}-{:016x}", position.sequence, position.id)
}
