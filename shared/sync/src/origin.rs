//! Fetches the origin's commits into the tracking branch, and pushes `main` as the next commit.

use std::borrow::Cow;
use std::cell::Cell;
use std::sync::Arc;
use std::time::Duration;

use maniac_base::{BranchId, Kind, PageNo, PageSource};
use maniac_connection::{BranchWriter, Process};
use maniac_crypto::{KeyChoice, KeyId, MasterKey, fresh_nonce};
use maniac_remote::{ObjectVersion, RemoteError, ShouldContinue, probe};
use maniac_store::{Durability, Snapshot, Store, Task, TaskLock, Transaction, VersionRef};

use crate::error::{Result, SyncError};
use crate::format::{self, Defect, HEADER, Header, PART_BYTES, Pages, Position, commit_name, part_name};
use crate::location::Location;
use crate::tracking::{TRACKING_BRANCH, Tracking, label};

/// A tag with this prefix keeps a version until the outcome of its push is known.
const PUSH_TAG: &str = "maniac/push/";
/// See [`Origin::has_commits_of_copy`].
const COPY_TAG: &str = "maniac/pushed-by-copy";
/// The most commits that are requested at once.
const MAX_BATCH: u64 = 16;

/// Receives the completed and the total bytes of a large commit.
pub type Progress<'a> = &'a dyn Fn(u64, u64);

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
    location: Location,
    key: Option<MasterKey>,
    /// Returns false once the caller has cancelled the sync.
    pub should_continue: ShouldContinue<'a>,
    progress: Progress<'a>,
    transfer: Cell<Transfer>,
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
        location: Location,
        should_continue: ShouldContinue<'a>,
        progress: Progress<'a>,
    ) -> Result<Origin<'a>> {
        let key =
            location.key(store.log().keys().map_or(&KeyChoice::None, |keys| keys.choice()))?.map(|given| given.key);
        if key.is_some() != store.is_encrypted() {
            let reason =
                "must be encrypted if and only if the store is: an encrypted store needs its key, as for opening it";
            return Err(SyncError::mismatch(location.url(), reason));
        }
        let _lock = TaskLock::wait(store.log(), Task::Sync, should_continue)?;
        Ok(Origin {
            process,
            store: store.clone(),
            location,
            key,
            should_continue,
            progress,
            transfer: Cell::default(),
            _lock,
        })
    }

    /// Returns what has been transferred so far.
    pub fn transfer(&self) -> Transfer {
        self.transfer.get()
    }

    /// Makes the location the store's origin. It must be empty, or have the commits that the store
    /// has fetched.
    ///
    /// # Errors
    /// `Mismatch` if it has other content. `Remote` if the server lacks conditional writes.
    pub fn adopt(&self) -> Result<()> {
        let tracking = Tracking::read(&self.store)?;
        match tracking.as_ref().filter(|tracking| tracking.commits() > 0) {
            Some(tracking) => self.check_has(tracking.position)?,
            None => {
                self.check_unused()?;
                // Later pushes keep the mode, because several users may share the origin.
                if let Some(folder) = self.location.bucket.folder() {
                    folder.create_for(self.store.path())?;
                    folder.restrict_to(self.store.path())?;
                }
            }
        }
        probe(&self.location.bucket, self.should_continue)?;
        self.start_tracking(tracking.is_none())
    }

    pub(crate) fn start_tracking(&self, creates_branch: bool) -> Result<()> {
        self.location.save(&self.store)?;
        if creates_branch {
            let main = self.store.refs().branch_by_id(BranchId::MAIN)?;
            self.store.refs().create_branch(TRACKING_BRANCH, &main.name, None)?;
        }
        Ok(())
    }

    fn check_unused(&self) -> Result<()> {
        if maniac_remote::has_backup(&self.location.bucket, self.should_continue)? {
            return Err(self.mismatch("has a backup from maniac_remote: push to another prefix"));
        }
        match read_header(&self.location, 1, self.should_continue)? {
            Some(first) if self.pushed_snapshot(first.position)?.is_none() => Err(self.unrelated()),
            _ => Ok(()),
        }
    }

    fn check_has(&self, position: Position) -> Result<()> {
        match read_header(&self.location, position.sequence, self.should_continue)? {
            Some(header) if header.position == position => self.check_key(&header),
            _ => Err(self.mismatch(format!(
                "lacks commit {} of this clone, so it was replaced or is another origin. To publish this store \
                 again, drop the branch {TRACKING_BRANCH} and push to an empty prefix",
                position.sequence
            ))),
        }
    }

    fn check_key(&self, header: &Header) -> Result<()> {
        check_key(self.location.url(), header, self.key.as_ref())
    }

    fn tracking(&self) -> Result<Tracking> {
        Tracking::read(&self.store)?.ok_or_else(|| SyncError::NoOrigin { path: self.store.path().to_owned() })
    }

    /// Adds the origin's new commits to the tracking branch, one version each, and returns its
    /// head.
    ///
    /// # Errors
    /// `NoOrigin`, `Mismatch`, or `Remote` if a request fails. The commits so far are kept.
    pub fn fetch(&self) -> Result<Tracking> {
        let mut position = self.tracking()?.position;
        if position.sequence > 0 {
            self.check_has(position)?;
        }
        let mut batch = 1;
        loop {
            let names = (1..=batch).map(|n| commit_name(position.sequence + n)).collect();
            let end = position.sequence + batch;
            for object in
                self.location.bucket.get_all(names, self.should_continue)?.into_iter().map_while(|object| object)
            {
                position = self.apply(position, &object)?;
            }
            if position.sequence < end {
                self.remove_tags(position)?;
                return self.tracking();
            }
            batch = MAX_BATCH.min(2 * batch);
        }
    }

    fn apply(&self, parent: Position, object: &[u8]) -> Result<Position> {
        let name = commit_name(parent.sequence + 1);
        let header = Header::verify(object).map_err(|defect| unreadable(&self.location, &name, defect))?;
        if (header.position.sequence, header.parent_id) != (parent.sequence + 1, parent.id) {
            return Err(self.unrelated());
        }
        self.check_key(&header)?;
        if let Some(pushed) = self.pushed_snapshot(header.position)? {
            return self.record_push(header.position, &pushed).map(|()| header.position);
        }
        let writer = self.writer(header.position)?;
        if parent.sequence == 0 && writer.head().page_count() > 0 {
            return Err(self.unrelated());
        }
        if header.position.id >> 32 == self.id_prefix() && !self.has_commits_of_copy()? {
            self.store.refs().create_tag(COPY_TAG, writer.head().branch(), None)?;
        }
        let mut transaction = Transaction::new(writer.head().clone());
        for part in 0..header.part {
            let name = part_name(header.position.id, part);
            let object = self.location.bucket.get(&name, self.should_continue)?;
            let (object, _) =
                object.ok_or_else(|| unreadable(&self.location, &name, Defect::Corrupt("it is missing")))?;
            self.write_pages(&mut transaction, &name, &object, &Header { part, ..header })?;
            (self.progress)(u64::from(part + 1) * PART_BYTES as u64, u64::from(header.part + 1) * PART_BYTES as u64);
        }
        self.write_pages(&mut transaction, &name, object, &header)?;
        transaction.truncate(header.page_count);
        writer.commit(transaction, Durability::Normal)?;
        self.count(1, 0);
        Ok(header.position)
    }

    fn write_pages(&self, transaction: &mut Transaction, name: &str, object: &[u8], expected: &Header) -> Result<()> {
        let failed = |defect| unreadable(&self.location, name, defect);
        if Header::verify(object).map_err(failed)? != *expected {
            return Err(failed(Defect::Corrupt("it belongs to another commit")));
        }
        let base = transaction.base().clone();
        for change in Pages::decode(object, self.key.as_ref()).map_err(failed)?.iter(expected.page_size) {
            let page = change.apply(&base_page(Some(&base), change.page_no())?);
            let page = page.filter(|_| (1..=expected.page_count).contains(&change.page_no().0));
            let page = page.ok_or_else(|| failed(Defect::Corrupt("a page does not fit the tracking branch")))?;
            transaction.write(change.page_no(), &page)?;
        }
        self.count(0, object.len());
        Ok(())
    }

    /// Fetches, and then creates the next commit from the head of `main`. Returns false if there
    /// was nothing to push.
    ///
    /// # Errors
    /// `PullFirst`, or an error of [`Origin::fetch`]. After `Remote`, the commit may exist; the
    /// next fetch recognizes it.
    pub fn push(&self) -> Result<bool> {
        let tracking = self.fetch()?;
        let (_, main) = self.store.newest_snapshot(BranchId::MAIN)?;
        let divergence = tracking.divergence(&main)?;
        if !divergence.has_outgoing {
            return Ok(false);
        } else if divergence.has_incoming {
            return Err(self.pull_first());
        }
        let position = Position {
            sequence: tracking.commits() + 1,
            id: self.id_prefix() << 32 | u64::from(self.random()? as u32),
        };
        self.store.refs().create_tag(&tag_name(position), BranchId::MAIN, Some(VersionRef::Version(main.version())))?;
        let (header, pages) = self.upload_parts(&tracking, &main, position)?;
        let (bucket, object) = (&self.location.bucket, self.encode(&header, &pages)?);
        if bucket.swap(&commit_name(position.sequence), &ObjectVersion::ABSENT, object, self.should_continue)?.is_some()
        {
            self.record_push(position, &main)?;
            return self.remove_tags(position).map(|()| true);
        }
        // The client repeats a request whose response was lost, so the commit may be this one.
        self.fetch()?;
        match read_header(&self.location, position.sequence, self.should_continue)? {
            Some(winner) if winner.position == position => return Ok(true),
            Some(_) => (0..header.part)
                .try_for_each(|part| bucket.delete(&part_name(position.id, part), self.should_continue))?,
            // The server has refused two concurrent writes, and this one may still arrive.
            None => {}
        }
        Err(self.pull_first())
    }

    /// Uploads all but the last part of a commit, and returns that one.
    fn upload_parts(&self, tracking: &Tracking, main: &Snapshot, position: Position) -> Result<(Header, Pages)> {
        let (page_size, page_count) = (main.page_size() as u32, main.page_count());
        let key_id = self.key.as_ref().map_or(0, |key| key.id().0);
        let mut header = Header { position, parent_id: tracking.position.id, key_id, page_size, page_count, part: 0 };
        let base = (tracking.commits() > 0).then_some(&tracking.snapshot);
        let numbers =
            base.map_or_else(|| Ok((1..=page_count).map(PageNo).collect()), |base| base.differing_pages(main))?;
        let mut pages = Pages::default();
        for (done, no) in numbers.iter().enumerate() {
            let (old, new) = (base_page(base, *no)?, main.page(*no)?);
            if old != new {
                pages.push(*no, &old, &new);
            }
            if pages.byte_count() >= PART_BYTES {
                let object = self.encode(&header, &std::mem::take(&mut pages))?;
                self.location.bucket.put(&part_name(position.id, header.part), object, self.should_continue)?;
                header.part += 1;
                main.release();
                (self.progress)(done as u64 * u64::from(page_size), numbers.len() as u64 * u64::from(page_size));
            }
        }
        Ok((header, pages))
    }

    fn encode(&self, header: &Header, pages: &Pages) -> Result<Vec<u8>> {
        let nonce = fresh_nonce(self.random()?, self.store.disk().monotonic_ns(), &label(header.position));
        let object = pages.encode(header, self.key.as_ref().map(|key| (key, nonce)));
        self.count(0, object.len());
        Ok(object)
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
        Ok(self.store.refs().tags()?.iter().any(|tag| tag.name == COPY_TAG))
    }

    /// Records that all fetched commits have been merged.
    ///
    /// # Errors
    /// `Local` if the store cannot be written.
    pub fn finish_pull(&self) -> Result<()> {
        Ok(if self.has_commits_of_copy()? { self.store.refs().drop_tag(COPY_TAG) } else { Ok(()) }?)
    }

    /// Returns the version of `main` from which this store has made a commit, if it has.
    fn pushed_snapshot(&self, position: Position) -> Result<Option<Snapshot>> {
        let tag = self.store.refs().tags()?.into_iter().find(|tag| tag.name == tag_name(position));
        Ok(tag.map(|tag| self.store.snapshot(tag.branch, tag.version)).transpose()?)
    }

    /// Advances the tracking branch by a merge, so that a pull does not apply the changes again.
    fn record_push(&self, position: Position, pushed: &Snapshot) -> Result<()> {
        Ok(self.writer(position)?.fast_forward(pushed).map(drop)?)
    }

    /// Removes the tags of the pushes that can no longer succeed, or have been recorded.
    fn remove_tags(&self, position: Position) -> Result<()> {
        for tag in self.store.refs().tags()? {
            let sequence = tag.name.strip_prefix(PUSH_TAG).and_then(|rest| rest.split_once('-')?.0.parse::<u64>().ok());
            if sequence.is_some_and(|sequence| sequence <= position.sequence) {
                self.store.refs().drop_tag(&tag.name)?;
            }
        }
        Ok(())
    }

    fn writer(&self, position: Position) -> Result<BranchWriter> {
        let (branch, stop) = (self.store.refs().branch(TRACKING_BRANCH)?.id, || !(self.should_continue)());
        let mut writer = BranchWriter::lock(self.process, &self.store, branch, Duration::from_secs(60), &stop)?;
        writer.set_label(label(position));
        Ok(writer)
    }

    fn count(&self, commits: u64, bytes: usize) {
        self.transfer.update(|total| Transfer { commits: total.commits + commits, bytes: total.bytes + bytes as u64 });
    }

    fn random(&self) -> Result<u128> {
        self.store.disk().random().map_err(SyncError::io(self.store.path(), "find a random number for"))
    }

    fn mismatch(&self, reason: impl Into<String>) -> SyncError {
        SyncError::mismatch(self.location.url(), reason)
    }

    fn unrelated(&self) -> SyncError {
        self.mismatch("has the history of another database: clone it, or push to another prefix")
    }

    fn pull_first(&self) -> SyncError {
        SyncError::PullFirst { url: self.location.url().to_owned() }
    }
}

fn tag_name(position: Position) -> String {
    format!("{PUSH_TAG}{}-{:016x}", position.sequence, position.id)
}

/// Returns the page that a change is made from. Page 1 has none, because each clone has its own
/// counters there.
fn base_page(base: Option<&Snapshot>, no: PageNo) -> Result<Cow<'_, [u8]>> {
    let base = base.filter(|base| (2..=base.page_count()).contains(&no.0));
    Ok(base.map(|base| base.page(no)).transpose()?.unwrap_or_default())
}

/// Returns the header of a commit, or `None` if the origin does not have it.
pub(crate) fn read_header(
    location: &Location,
    sequence: u64,
    should_continue: ShouldContinue<'_>,
) -> Result<Option<Header>> {
    let name = commit_name(sequence);
    let bytes = match location.bucket.get_range(&name, 0..HEADER as u64, should_continue) {
        Err(error) if error.kind() == Kind::NotFound => None,
        bytes => Some(bytes?),
    };
    bytes.map(|bytes| Header::decode(&bytes).map_err(|defect| unreadable(location, &name, defect))).transpose()
}

pub(crate) fn check_key(url: &str, header: &Header, key: Option<&MasterKey>) -> Result<()> {
    let reason = match (header.key_id, key.map(MasterKey::id)) {
        (needed, given) if needed == given.map_or(0, |id| id.0) => return Ok(()),
        (0, _) => "is not encrypted, so it cannot be used with a key".to_owned(),
        (needed, _) => {
            format!(r#"is encrypted with key {}: name that key with the option {{"keyfile": "PATH"}}"#, KeyId(needed))
        }
    };
    Err(SyncError::mismatch(url, reason))
}

fn unreadable(location: &Location, name: &str, defect: Defect) -> SyncError {
    let url = location.url().to_owned();
    SyncError::Remote(match defect {
        Defect::Corrupt(reason) => RemoteError::Corrupt { url, object: name.to_owned(), reason: reason.to_owned() },
        Defect::Newer(found) => RemoteError::NewerFormat { url, found, supported: format::FORMAT },
    })
}
