//! Helpers for the tests of the store.
#![allow(
    clippy::disallowed_methods,
    reason = "tests access the real file system and clock"
)]

use std::path::{Path, PathBuf};
use std::sync::Arc;

use maniac_base::{BranchId, PageNo, PageSource, Version};
use maniac_store::{
    Commit, Durability, OpenOptions, Payload, Snapshot, Store, StoreError, Transaction,
};

/// Returns every `MANIAC_STRIDE`th point of a sweep, or one in nine. `MANIAC_SEED` shifts them.
pub(crate) fn strided<T>(points: impl Iterator<Item = T>) -> impl Iterator<Item = T> {
    let number = |name, default| {
        std::env::var(name).map_or(default, |value| value.parse().expect("a number"))
    };
    let stride = number("MANIAC_STRIDE", 9);
    points
        .skip(number("MANIAC_SEED", 0) % stride)
        .step_by(stride)
}

/// Opens the store at `path`, and creates it if it is not there.
pub(crate) fn open_at(path: &Path) -> Result<Arc<Store>, StoreError> {
    Store::open(
        path,
        OpenOptions {
            create: true,
            ..OpenOptions::default()
        },
    )
}

/// Opens or creates the store `s.maniac` in a directory.
pub(crate) fn open(dir: &tempfile::TempDir) -> Arc<Store> {
    open_at(&dir.path().join("s.maniac")).unwrap()
}

/// Commits pages of 512 bytes, each filled with one byte, on the branch's head.
pub(crate) fn commit(
    store: &Arc<Store>,
    branch: BranchId,
    pages: &[(u32, u8)],
) -> Result<Version, StoreError> {
    let head = store.refs().branch_by_id(branch)?.head;
    commit_on(store.snapshot(branch, head)?, pages, Durability::Full)
}

/// Commits pages as `commit` does, on any base and with any durability.
pub(crate) fn commit_on(
    base: Snapshot,
    pages: &[(u32, u8)],
    durability: Durability,
) -> Result<Version, StoreError> {
    let mut lock = base.store().write_lock(base.branch())?;
    lock.acquire()?;
    let mut transaction = Transaction::new(base);
    for (no, fill) in pages {
        transaction.write(PageNo(*no), &[*fill; 512])?;
    }

    let changed = transaction.changed()?;
    let payload = Payload {
        schema: b"schema".to_vec(),
        changeset: b"rows".to_vec(),
        ..Payload::default()
    };
    let commit = Commit {
        transaction: &transaction,
        lock: &lock,
        changed: &changed,
        payload: &payload,
    };
    Ok(transaction
        .base()
        .store()
        .commit(&[commit], durability, &mut |_, _| ())?[0])
}

/// The fill of each page.
pub(crate) fn fills(snapshot: &Snapshot) -> Result<Vec<u8>, String> {
    let page = |no| {
        snapshot
            .page(PageNo(no))
            .map(|page| page[0])
            .map_err(|error| error.to_string())
    };
    (1..=snapshot.page_count()).map(page).collect()
}

/// Returns the fill of each page of a branch at a version.
pub(crate) fn at(store: &Arc<Store>, branch: BranchId, version: u64) -> Vec<u8> {
    fills(&store.snapshot(branch, Version(version)).unwrap()).unwrap()
}

/// Copies a closed store, without its `HEAD` unless asked for.
pub(crate) fn copy(from: &Path, to: &Path, with_head: bool) -> PathBuf {
    std::fs::create_dir_all(to.join("log")).unwrap();
    for file in std::fs::read_dir(from.join("log")).unwrap() {
        let file = file.unwrap();
        std::fs::copy(file.path(), to.join("log").join(file.file_name())).unwrap();
    }
    if with_head {
        std::fs::copy(from.join("HEAD"), to.join("HEAD")).unwrap();
    }
    to.to_owned()
}

/// The newest segment's file.
pub(crate) fn last_segment(store: &Path) -> PathBuf {
    std::fs::read_dir(store.join("log"))
        .unwrap()
        .map(|file| file.unwrap().path())
        .filter(|path| path.extension().is_some_and(|suffix| suffix == "wals"))
        .max()
        .unwrap()
}

/// Polls until a condition holds. The limit only keeps a failing test from hanging.
pub(crate) fn eventually(what: &str, mut has_come: impl FnMut() -> bool) {
    for _ in 0..12_000 {
        if has_come() {
            return;
        }
        std::thread::sleep(std::time::Duration::from_millis(10));
    }
    panic!("{what} never came");
}

/// Closes a store, which a checkpoint in the background may still have open.
pub(crate) fn close(store: Arc<Store>) {
    let weak = Arc::downgrade(&store);
    drop(store);
    eventually("the store's end", || weak.strong_count() == 0);
}
