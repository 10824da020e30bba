//! Implements `maniac_verify`, the restore drill. See docs/design/services.md#verification.
//!
//! A drill proves that the copies are usable. It compares the store with the plain SQLite file that
//! it follows, if any, and with a store that it restores from the bucket into a temporary
//! directory. `report` shows completed and total bytes, and returns false after an interrupt.
//! `report(0, 0)` only checks for one.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use maniac_base::{Kind, PageNo, PageSource, Version};
use maniac_disk::Locks;
use maniac_disk::os::process_access;
use maniac_remote::Progress;
use maniac_store::{KeyChoice, Snapshot, Store, StoreError, VersionRef};
use serde_json::json;

use super::call::Call;
use crate::errors::{VfsError, VfsResult};

const UPLOAD_TIMEOUT: Duration = Duration::from_secs(60);
const LOCK_INTERVAL: Duration = Duration::from_millis(50);
/// A comparison releases its snapshots' memory and reports progress after this many pages.
const PAGES_PER_REPORT: u32 = 4096;

pub(crate) fn verify(call: &Call<'_>) -> VfsResult<String> {
    // The copy goes into this directory, or else into the store's own.
    let directory: Option<String> = call.optional(0)?;
    let report = call.progress("verified");
    let store = &call.store()?;
    let file = store.followed_file().path()?;
    let remote = store.upload_state().remote()?;

    // Compare the store with the file that it follows.
    if let Some(file) = &file
        && let Some(PageNo(no)) = maniac_follow::first_difference(store, file, &report)?
    {
        let message = format!(
            "page {no} of {} differs from its store, although no transaction has changed it. Check the file \
                 with PRAGMA integrity_check. If it is sound, restart the capture, which then compares all pages",
            file.display()
        );
        return Err(VfsError::new(Kind::Corrupt, message));
    }

    // Compare the store with a copy that is restored from its bucket.
    let (version, pages) = match &remote {
        Some(remote) => {
            let scratch = Scratch::new(
                store,
                directory.as_deref().map_or(store.path(), Path::new),
                &report,
            )?;
            restore_and_compare(store, &remote.url, &remote.options, &scratch.copy, &report)?
        }
        // Without a bucket there is nothing to restore, so report the head and no compared pages.
        None => (store.refresh()?, 0),
    };

    let file = file.map(|file| file.display().to_string());
    let url = remote.map(|remote| remote.url);
    Ok(json!({"version": version.0, "file": file, "url": url, "pages": pages}).to_string())
}

/// Returns the compared version, and the number of pages in all branches.
fn restore_and_compare(
    store: &Arc<Store>,
    url: &str,
    options: &str,
    directory: &Path,
    report: Progress<'_>,
) -> VfsResult<(Version, u64)> {
    let branches = store.refs().all_branches()?;
    let version = store.refresh()?;
    // Take the snapshots first: they stay readable even if their version is pruned during the
    // restore.
    let mut originals = Vec::new();
    for branch in branches {
        match store.snapshot(branch.id, version) {
            // The branch was dropped after it was listed.
            Err(StoreError::BranchDropped { .. }) => {}
            snapshot => originals.push((branch.name, snapshot?)),
        }
    }

    // Restore that version, once it is uploaded.
    maniac_remote::wait(store, version, UPLOAD_TIMEOUT, &|| report(0, 0))?;
    let target = directory.join("store");
    maniac_remote::restore(
        url,
        options,
        &target,
        Some(&VersionRef::Version(version)),
        report,
    )
    .map_err(|error| match VfsError::from(error) {
        // A missing or damaged object means that the backup is corrupt.
        error if matches!(error.kind, Kind::Corrupt | Kind::NotFound) => {
            let message = format!("the restore has failed: {}", error.message);
            VfsError::new(Kind::Corrupt, message)
        }
        error => error.context("the restore has failed"),
    })?;

    // Compare every page of every branch.
    // The copy is encrypted like the store, so open it with the same key.
    let key = store
        .log()
        .keys()
        .map_or(KeyChoice::None, |keys| keys.choice().clone());
    let copy = Store::open_with(&target, maniac_remote::open_options(), &key)?;
    let mut pages = 0;
    for (name, original) in &originals {
        let restored = copy.snapshot(original.branch(), version)?;
        if let Some(no) = first_difference(original, &restored, report)? {
            let message = format!(
                "page {no} of branch \"{name}\" at version {version} differs between the store and {url}: check the \
                 store with maniac_fsck, and upload it to another prefix"
            );
            return Err(VfsError::new(Kind::Corrupt, message));
        }
        pages += u64::from(original.page_count());
    }
    Ok((version, pages))
}

/// Returns the number of the first page that differs, or that only one of the snapshots has.
fn first_difference(
    original: &Snapshot,
    copy: &Snapshot,
    report: Progress<'_>,
) -> VfsResult<Option<u32>> {
    let count = original.page_count().min(copy.page_count());
    let bytes = |pages: u32| u64::from(pages) * original.page_size() as u64;
    for no in 1..=count {
        let [original_page, copied_page] = [original, copy].map(|snapshot| {
            snapshot
                .page(PageNo(no))
                .map_err(maniac_connection::ConnectionError::from)
        });
        if original_page? != copied_page? {
            return Ok(Some(no));
        }
        if no % PAGES_PER_REPORT == 0 {
            // Drop the mapped pages, so that memory stays bounded.
            original.release();
            copy.release();
            check_interrupt(report(bytes(no), bytes(count)))?;
        }
    }
    Ok((original.page_count() != copy.page_count()).then_some(count + 1))
}

fn check_interrupt(should_continue: bool) -> VfsResult<()> {
    if should_continue {
        Ok(())
    } else {
        Err(VfsError::new(
            Kind::Interrupted,
            "the verification was interrupted",
        ))
    }
}

/// Returns the directory in `parent` to which a drill restores this store.
fn copy_in(parent: &Path, store: &Store) -> PathBuf {
    parent.join(format!("verify-{:032x}", store.id().0))
}

/// Removes the copy that a killed drill has left in the store. Returns false if a drill is using
/// it.
pub(crate) fn remove_abandoned_copy(store: &Store) -> VfsResult<bool> {
    let disk = store.disk();
    let path = store.path().join("VERIFY");
    let copy = copy_in(store.path(), store);
    if disk.stat(&copy).is_ok() {
        let lock = disk.locks(&path).map_err(StoreError::io(&path, "open"))?;
        // A running drill locks byte 0 of this file.
        if !lock.try_lock(0).map_err(StoreError::io(&path, "lock"))? {
            return Ok(false);
        }
        disk.remove_directory(&copy)
            .map_err(StoreError::io(&copy, "remove"))?;
    }
    Ok(true)
}

/// The directory of the restored copy. If the process is killed, the next drill removes it.
struct Scratch<'s> {
    store: &'s Store,
    copy: PathBuf,
    _lock: Box<dyn Locks>,
}

impl<'s> Scratch<'s> {
    /// Waits for other drills of the store, and checks that the copy leaves `min_free`.
    /// `min_free` is the store's setting for the disk space that must stay free.
    fn new(store: &'s Arc<Store>, parent: &Path, report: Progress<'_>) -> VfsResult<Scratch<'s>> {
        let disk = store.disk();
        let path = store.path().join("VERIFY");
        let lock = disk.locks(&path).map_err(StoreError::io(&path, "open"))?;
        // Drills exclude each other by a lock on byte 0 of this file.
        while !lock.try_lock(0).map_err(StoreError::io(&path, "lock"))? {
            check_interrupt(report(0, 0))?;
            disk.sleep(LOCK_INTERVAL);
        }

        // This drill holds the lock, so an existing copy was left by one that was killed.
        let copy = copy_in(parent, store);
        if disk.stat(&copy).is_ok() {
            disk.remove_directory(&copy)
                .map_err(StoreError::io(&copy, "remove"))?;
        }

        let status = store.status()?;
        let space = disk
            .space(parent)
            .map_err(StoreError::io(parent, "use the directory"))?;
        // The reserve is at most 5% of the disk.
        let needed = status.pack_bytes
            + status.log_bytes
            + status.history.min_free_bytes.min(space.total / 20);
        if space.total > 0 && space.free < needed {
            let parent = parent.display();
            let needed = needed.div_ceil(1_000_000);
            let message = format!(
                "the restore needs {needed} MB of free space in {parent}: name a directory on another disk"
            );
            return Err(VfsError::new(Kind::Full, message));
        }

        disk.create_directory_for(&copy, process_access().private())
            .map_err(StoreError::io(&copy, "create"))?;
        Ok(Scratch {
            store,
            copy,
            _lock: lock,
        })
    }
}

impl Drop for Scratch<'_> {
    fn drop(&mut self) {
        if let Err(error) = self.store.disk().remove_directory(&self.copy) {
            tracing::warn!(%error, path = %self.copy.display(), "cannot remove the restored copy");
        }
    }
}
