//! Key rotation applies at once to new opens and does not disturb open stores. Once it completes,
//! the old key decrypts nothing, even with the old `KEY` file.
#![allow(
    clippy::disallowed_methods,
    reason = "tests access the real file system and clock"
)]

use std::path::{Path, PathBuf};
use std::sync::Arc;

use crate::common::{at, commit, eventually, fills};
use maniac_base::{BranchId, PageSource, Version};
use maniac_crypto::{GivenKey, KeyChoice, MasterKey};
use maniac_disk::os::Os;
use maniac_store::{Limits, OpenOptions, Retention, Store, StoreError};

const MAIN: BranchId = BranchId::MAIN;

fn key(byte: u8) -> GivenKey {
    let key = MasterKey::parse(&[byte; 32]).unwrap();
    GivenKey {
        key,
        from: format!("key {byte}"),
        choice: KeyChoice::None,
    }
}

/// Opens a separate instance, as another process would.
fn open(path: &Path, byte: u8) -> Result<Arc<Store>, StoreError> {
    let limits = Limits {
        segment_bytes: 1,
        ..Limits::default()
    };
    let options = OpenOptions {
        create: true,
        limits,
        ..OpenOptions::default()
    };
    Store::open_on_with(Arc::new(Os), path, options, Some(&key(byte)))
}

/// Returns the sorted paths of all files below a directory.
fn files(dir: &Path) -> Vec<PathBuf> {
    let mut paths = Vec::new();
    for file in std::fs::read_dir(dir).unwrap() {
        let path = file.unwrap().path();
        if path.is_dir() {
            paths.extend(files(&path))
        } else {
            paths.push(path)
        }
    }
    paths.sort();
    paths
}

fn copy(from: &Path, to: &Path) {
    for file in files(from) {
        let place = to.join(file.strip_prefix(from).unwrap());
        std::fs::create_dir_all(place.parent().unwrap()).unwrap();
        std::fs::copy(file, place).unwrap();
    }
}

/// Creates several segments, checkpoints that share pages, a branch, a tag and older versions.
fn fill(store: &Arc<Store>) {
    let pages: Vec<(u32, u8)> = (1..=200).map(|no| (no, no as u8)).collect();
    commit(store, MAIN, &pages).unwrap();
    store.refs().create_tag("first", MAIN, None).unwrap();
    store.checkpointer().run().unwrap().unwrap();
    let branch = store.refs().create_branch("dev", "main", None).unwrap();
    for fill in 0..5 {
        commit(store, MAIN, &[(7, fill), (100 + u32::from(fill), 1)]).unwrap();
        commit(store, branch.id, &[(8, fill)]).unwrap();
        if fill % 2 == 0 {
            store.checkpointer().run().unwrap().unwrap();
        }
    }
}

/// What every branch shows at every version.
fn visible(store: &Arc<Store>) -> Vec<(String, u64, Vec<u8>)> {
    let mut all = Vec::new();
    for branch in store.refs().branches().unwrap() {
        for version in 1..=13 {
            if let Ok(snapshot) = store.snapshot(branch.id, Version(version)) {
                all.push((branch.name.clone(), version, fills(&snapshot).unwrap()));
            }
        }
    }
    assert!(all.len() > 20);
    all
}

/// Returns how many bytes are still encrypted with an older data key.
fn old_bytes(store: &Arc<Store>) -> u64 {
    store
        .status()
        .unwrap()
        .older_key_bytes
        .expect("the store is encrypted")
}

#[test]
fn the_old_key_opens_nothing_in_the_end() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("s.maniac");
    let store = open(&path, 1).unwrap();
    fill(&store);
    let whole = visible(&store);
    assert_eq!(old_bytes(&store), 0);

    // All of these have the store open, and the old key.
    let writer = open(&path, 1).unwrap();
    let reader = open(&path, 1).unwrap();
    let idle = open(&path, 1).unwrap();
    let snapshot = reader.snapshot(MAIN, Version(3)).unwrap();
    let old_key = std::fs::read(path.join("KEY")).unwrap();

    // The rotation shuts out new openers with the old key, and not those who have the store
    // open.
    store.key_rotation().rekey(&key(2).key).unwrap();
    let error = open(&path, 1).err().unwrap().to_string();
    assert!(error.contains("key 1 gave key"));
    let head = commit(&writer, MAIN, &[(1, b'w')]).unwrap();
    assert_eq!(at(&reader, MAIN, head.0)[0], b'w');

    // After the re-encryption, everybody still reads the same.
    store.key_rotation().reencrypt().unwrap();
    assert_eq!(old_bytes(&store), 0);
    assert_eq!(
        fills(&snapshot).unwrap(),
        whole[2].2,
        "an open snapshot stays"
    );
    assert_eq!(old_bytes(&idle), 0);
    for (who, store) in [
        ("writer", writer),
        ("reader", reader),
        ("idle", idle),
        ("opened", open(&path, 2).unwrap()),
    ] {
        assert_eq!(visible(&store), whole, "{who}");
    }

    // An attacker has the old master key, the old `KEY` file and all current files.
    let stolen = dir.path().join("stolen");
    copy(&path, &stolen);
    std::fs::write(stolen.join("KEY"), old_key).unwrap();
    let error = open(&stolen, 1).err().unwrap().to_string();
    assert!(
        error.contains("encrypted with data key 1, which the store does not have"),
        "{error}"
    );
}

/// Each rotation adds a data key until re-encryption ends. An idle process can miss several.
#[test]
fn several_changes_at_once() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("s.maniac");
    let store = open(&path, 1).unwrap();
    let idle = open(&path, 1).unwrap();
    fill(&store);
    let whole = visible(&store);

    for byte in 2..6 {
        let other = open(&path, byte - 1).unwrap();
        other.key_rotation().rekey(&key(byte).key).unwrap();
        commit(&other, MAIN, &[(200, byte)]).unwrap();
    }
    assert_eq!(visible(&idle), whole);

    idle.key_rotation().rekey(&key(9).key).unwrap();
    idle.key_rotation().reencrypt().unwrap();
    drop((store, idle));

    let store = open(&path, 9).unwrap();
    assert_eq!(visible(&store), whole);
    assert_eq!(old_bytes(&store), 0);
}

/// A store without a transaction, and one whose newest segment is empty.
#[test]
fn empty_segments_get_the_new_key() {
    for transactions in 0..2 {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("s.maniac");
        let store = open(&path, 1).unwrap();
        store
            .settings()
            .set_retention(Retention::Versions(3))
            .unwrap();
        for _ in 0..transactions {
            commit(&store, MAIN, &[(1, 1)]).unwrap();
            store.checkpointer().run().unwrap().unwrap();
        }

        store.key_rotation().rekey(&key(2).key).unwrap();
        store.key_rotation().reencrypt().unwrap();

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
fn files_are_reencrypted_in_the_background() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(&dir.path().join("s.maniac"), 1).unwrap();
    fill(&store);
    let whole = visible(&store);

    store.key_rotation().rekey(&key(2).key).unwrap();
    eventually("the end of the old key", || old_bytes(&store) == 0);
    assert_eq!(visible(&store), whole);
}

/// Opening a store lists its segments, and the first may be pruned right afterwards.
#[test]
fn a_store_opens_and_reports_its_status_during_pruning() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("s.maniac");
    let store = open(&path, 1).unwrap();
    store
        .settings()
        .set_retention(Retention::Versions(0))
        .unwrap();

    std::thread::scope(|scope| {
        let writer = scope.spawn(|| {
            for fill in 1..=150 {
                commit(&store, MAIN, &[(1, fill)]).unwrap();
                store.checkpointer().run().unwrap();
            }
        });
        while !writer.is_finished() {
            open(&path, 1).unwrap().status().unwrap();
        }
    });

    assert!(store.replication_source().log_start().unwrap() > Version(100));
}

/// Ending a segment of the old key appends an entry that repeats the retention.
#[test]
fn a_retention_set_during_key_rotation_is_kept() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(&dir.path().join("s.maniac"), 1).unwrap();
    commit(&store, MAIN, &[(1, 1)]).unwrap();

    std::thread::scope(|scope| {
        let rotations = scope.spawn(|| {
            for byte in 2..20 {
                store.key_rotation().rekey(&key(byte).key).unwrap();
            }
        });
        for versions in (1000..).take_while(|_| !rotations.is_finished()) {
            store
                .settings()
                .set_retention(Retention::Versions(versions))
                .unwrap();
            commit(&store, MAIN, &[(1, versions as u8)]).unwrap();
            assert_eq!(store.retention().unwrap(), Retention::Versions(versions));
        }
    });
}
