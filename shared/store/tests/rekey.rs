//! Another key for an encrypted store: at once for whoever opens it, without a word for those who have it open, and in the end
//! the old one opens nothing, not even with everything that was there before.
#![allow(clippy::disallowed_methods, reason = "a test stands outside, on the machine itself")]

use std::path::{Path, PathBuf};
use std::sync::Arc;

use crate::common::{at, commit, eventually, fills};
use maniac_base::{BranchId, PageSource, Version};
use maniac_disk::os::Os;
use maniac_seal::{GivenKey, KeyChoice, MasterKey};
use maniac_store::{Limits, OpenOptions, Retention, Store, StoreError};

const MAIN: BranchId = BranchId::MAIN;

fn key(byte: u8) -> GivenKey {
    let key = MasterKey::parse(&[byte; 32]).unwrap();
    GivenKey { key, from: format!("key {byte}"), choice: KeyChoice::None }
}

/// As another process has it.
fn open(path: &Path, byte: u8) -> Result<Arc<Store>, StoreError> {
    let limits = Limits { segment: 1, ..Limits::default() };
    let options = OpenOptions { create: true, limits, ..OpenOptions::default() };
    Store::open_on_with(Arc::new(Os), path, options, Some(&key(byte)))
}

fn files(dir: &Path) -> Vec<PathBuf> {
    let mut found = Vec::new();
    for file in std::fs::read_dir(dir).unwrap() {
        let path = file.unwrap().path();
        if path.is_dir() { found.extend(files(&path)) } else { found.push(path) }
    }
    found.sort();
    found
}

fn copy(from: &Path, to: &Path) {
    for file in files(from) {
        let place = to.join(file.strip_prefix(from).unwrap());
        std::fs::create_dir_all(place.parent().unwrap()).unwrap();
        std::fs::copy(file, place).unwrap();
    }
}

/// Several segments, checkpoints that share pages, a branch, a tag, versions in front of the newest checkpoint.
fn fill(store: &Arc<Store>) {
    let pages: Vec<(u32, u8)> = (1..=200).map(|no| (no, no as u8)).collect();
    commit(store, MAIN, &pages).unwrap();
    store.tag("first", MAIN, None).unwrap();
    store.checkpoint().unwrap().unwrap();
    let branch = store.branch_create("dev", "main", None).unwrap();
    for fill in 0..5 {
        commit(store, MAIN, &[(7, fill), (100 + u32::from(fill), 1)]).unwrap();
        commit(store, branch.id, &[(8, fill)]).unwrap();
        if fill % 2 == 0 {
            store.checkpoint().unwrap().unwrap();
        }
    }
}

/// What every branch shows at every version.
fn shown(store: &Arc<Store>) -> Vec<(String, u64, Vec<u8>)> {
    let mut all = Vec::new();
    for branch in store.branches().unwrap() {
        for version in 1..=13 {
            if let Ok(snapshot) = store.snapshot(branch.id, Version(version)) {
                all.push((branch.name.clone(), version, fills(&snapshot).unwrap()));
            }
        }
    }
    assert!(all.len() > 20);
    all
}

fn old_bytes(store: &Store) -> u64 {
    store.status().unwrap().older_key_bytes.expect("the store is encrypted")
}

#[test]
fn the_old_key_opens_nothing_in_the_end() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("s.maniac");
    let store = open(&path, 1).unwrap();
    fill(&store);
    let whole = shown(&store);
    assert_eq!(old_bytes(&store), 0);
    // All of these have the store open, and the old key.
    let (writer, reader, idle) = (open(&path, 1).unwrap(), open(&path, 1).unwrap(), open(&path, 1).unwrap());
    let snapshot = reader.snapshot(MAIN, Version(3)).unwrap();
    let old_key = std::fs::read(path.join("KEY")).unwrap();

    store.rekey(&key(2).key).unwrap();
    assert!(open(&path, 1).err().unwrap().to_string().contains("key 1 gave key"));
    let head = commit(&writer, MAIN, &[(1, b'w')]).unwrap();
    assert_eq!(at(&reader, MAIN, head.0)[0], b'w');
    store.reseal().unwrap();
    assert_eq!(old_bytes(&store), 0);
    assert_eq!(fills(&snapshot).unwrap(), whole[2].2, "an open snapshot stays");
    assert_eq!(old_bytes(&idle), 0);
    for (who, store) in [("writer", writer), ("reader", reader), ("idle", idle), ("opened", open(&path, 2).unwrap())] {
        assert_eq!(shown(&store), whole, "{who}");
    }

    // Somebody with the old master key, the old KEY, and all files as they are now.
    let stolen = dir.path().join("stolen");
    copy(&path, &stolen);
    std::fs::write(stolen.join("KEY"), old_key).unwrap();
    let error = open(&stolen, 1).err().unwrap().to_string();
    assert!(error.contains("sealed with data key 1, which the store does not have"), "{error}");
}

/// Every change of key is one data key more, until the files are sealed anew; who was away for several of them is told, too.
#[test]
fn several_changes_at_once() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("s.maniac");
    let (store, idle) = (open(&path, 1).unwrap(), open(&path, 1).unwrap());
    fill(&store);
    let whole = shown(&store);
    for byte in 2..6 {
        let other = open(&path, byte - 1).unwrap();
        other.rekey(&key(byte).key).unwrap();
        commit(&other, MAIN, &[(200, byte)]).unwrap();
    }
    assert_eq!(shown(&idle), whole);
    idle.rekey(&key(9).key).unwrap();
    idle.reseal().unwrap();
    drop((store, idle));
    let store = open(&path, 9).unwrap();
    assert_eq!(shown(&store), whole);
    assert_eq!(old_bytes(&store), 0);
}

/// A store without a transaction, and one whose newest segment is empty.
#[test]
fn empty_segments_get_the_new_key() {
    for transactions in 0..2 {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("s.maniac");
        let store = open(&path, 1).unwrap();
        store.retain(Retention::Versions(3)).unwrap();
        for _ in 0..transactions {
            commit(&store, MAIN, &[(1, 1)]).unwrap();
            store.checkpoint().unwrap().unwrap();
        }
        store.rekey(&key(2).key).unwrap();
        store.reseal().unwrap();
        assert_eq!(old_bytes(&store), 0);
        assert_eq!(store.retention().unwrap(), Retention::Versions(3));
        drop(store);
        let store = open(&path, 2).unwrap();
        let head = commit(&store, MAIN, &[(1, 2)]).unwrap();
        assert_eq!(at(&store, MAIN, head.0), [2]);
        assert_eq!(store.snapshot(MAIN, head).unwrap().page_count(), 1);
    }
}

#[test]
fn files_are_sealed_anew_in_the_background() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(&dir.path().join("s.maniac"), 1).unwrap();
    fill(&store);
    let whole = shown(&store);
    store.rekey(&key(2).key).unwrap();
    eventually("the end of the old key", || old_bytes(&store) == 0);
    assert_eq!(shown(&store), whole);
}

/// Whoever opens a store lists its segments, of which the first may be gone a moment later.
#[test]
fn a_store_opens_and_tells_its_status_while_segments_go() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("s.maniac");
    let store = open(&path, 1).unwrap();
    store.retain(Retention::Versions(0)).unwrap();
    std::thread::scope(|scope| {
        let writer = scope.spawn(|| {
            for fill in 1..=150 {
                commit(&store, MAIN, &[(1, fill)]).unwrap();
                store.checkpoint().unwrap();
            }
        });
        while !writer.is_finished() {
            open(&path, 1).unwrap().status().unwrap();
        }
    });
    assert!(store.log_start().unwrap() > Version(100));
}

/// To leave a segment of the old key takes an entry, which repeats the retention.
#[test]
fn a_retention_that_is_set_beside_a_change_of_the_key_stays() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(&dir.path().join("s.maniac"), 1).unwrap();
    commit(&store, MAIN, &[(1, 1)]).unwrap();
    std::thread::scope(|scope| {
        let changes = scope.spawn(|| (2..20).for_each(|byte| store.rekey(&key(byte).key).unwrap()));
        for versions in (1000..).take_while(|_| !changes.is_finished()) {
            store.retain(Retention::Versions(versions)).unwrap();
            commit(&store, MAIN, &[(1, versions as u8)]).unwrap();
            assert_eq!(store.retention().unwrap(), Retention::Versions(versions));
        }
    });
}
