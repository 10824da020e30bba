//! `Fsck` locates corruption, and `Rebuilder` repairs what can be derived from other files.

#![allow(
    clippy::disallowed_methods,
    reason = "tests access the real file system and clock"
)]

use std::path::{Path, PathBuf};
use std::sync::Arc;

use crate::common::{at, commit, fills};
use maniac_base::{BranchId, Version, checksum};
use maniac_store::{FsckIssue, KeyChoice, Limits, OpenOptions, Retention, Store, fsck};

/// Opens a store whose segments end after 1,000 bytes.
fn small(path: &Path) -> Arc<Store> {
    let limits = Limits {
        segment_bytes: 1000,
        ..Limits::default()
    };
    Store::open(
        path,
        OpenOptions {
            create: true,
            limits,
            ..OpenOptions::default()
        },
    )
    .unwrap()
}

/// A closed store whose log has lost its beginning, with two checkpoints, a branch and a tag.
fn store(dir: &tempfile::TempDir, retention: Retention) -> PathBuf {
    let path = dir.path().join("s.maniac");
    let store = small(&path);
    store.settings().set_retention(retention).unwrap();
    for n in 1..=9u8 {
        commit(&store, BranchId::MAIN, &[(u32::from(n), n), (1, n)]).unwrap();
        if n == 4 {
            store
                .refs()
                .create_tag("four", BranchId::MAIN, None)
                .unwrap();
        }
        if n == 5 || n == 8 {
            store.checkpointer().run().unwrap().unwrap();
        }
    }
    path
}

/// The fills of the pages at the head of that store.
const LAST: [u8; 9] = [9, 2, 3, 4, 5, 6, 7, 8, 9];

/// Returns the sorted paths in one directory of a store.
fn files(path: &Path, dir: &str) -> Vec<PathBuf> {
    let files = std::fs::read_dir(path.join(dir))
        .unwrap()
        .map(|file| file.unwrap().path());
    let mut files: Vec<PathBuf> = files.collect();
    files.sort();
    files
}

/// Flips one bit of the byte at an offset.
fn flip(file: &Path, at: usize) {
    let mut bytes = std::fs::read(file).unwrap();
    bytes[at] ^= 0x40;
    std::fs::write(file, bytes).unwrap();
}

fn issues_of(path: &Path) -> Vec<FsckIssue> {
    fsck(path, OpenOptions::default(), &KeyChoice::None).unwrap()
}

#[test]
fn an_intact_store_has_no_issues() {
    let dir = tempfile::tempdir().unwrap();
    let path = store(&dir, Retention::Versions(2));

    assert_eq!(issues_of(&path), []);

    // Concurrent writes cause no issues either.
    let store = small(&path);
    std::thread::scope(|scope| {
        let writer = scope.spawn(|| {
            for n in 0..600u32 {
                commit(&store, BranchId::MAIN, &[(1 + n % 30, n as u8)]).unwrap();
                if n % 50 == 0 {
                    store.checkpointer().run().unwrap();
                }
            }
        });
        while !writer.is_finished() {
            assert_eq!(issues_of(&path), []);
        }
    });
}

#[test]
fn each_changed_byte_is_found_where_it_is() {
    let dir = tempfile::tempdir().unwrap();
    let path = store(&dir, Retention::Versions(2));
    for folder in ["log", "catalog", "chunks"] {
        assert!(
            !files(&path, folder).is_empty(),
            "{folder} has no file to corrupt"
        );
        for file in files(&path, folder) {
            let sound = std::fs::read(&file).unwrap();
            let step = (sound.len() / 40).max(1) | 1;
            for at in (0..sound.len()).step_by(step) {
                flip(&file, at);
                let issues = issues_of(&path);
                std::fs::write(&file, &sound).unwrap();

                let name = file.strip_prefix(&path).unwrap();
                let named = issues.iter().find(|issue| issue.file == name);
                // Unreferenced bytes are not checked, and a torn tail is not corruption.
                let matters = named.is_some() || issues.is_empty();
                assert!(matters, "byte {at} of {}: {issues:?}", name.display());
                assert!(named.is_none_or(|issue| {
                    issue.offset.is_none_or(|offset| offset <= at as u64 + 4096)
                }));
                let header = at < 56;
                assert!(
                    !header || named.is_some(),
                    "byte {at} of the header of {}",
                    name.display()
                );
            }
        }
    }

    assert_eq!(issues_of(&path), []);
}

#[test]
fn a_corrupt_entry_is_reported_with_its_version() {
    let dir = tempfile::tempdir().unwrap();
    let path = store(&dir, Retention::default());
    let first = &files(&path, "log")[0];

    flip(first, 64 + 20);
    let issues = issues_of(&path);

    assert_eq!(issues[0].offset, Some(64), "{issues:?}");
    assert_eq!(issues[0].reason, "an entry is corrupt: version 1 is lost");
}

#[test]
fn a_lost_catalog_comes_back() {
    for by_checkpoint in [true, false] {
        let dir = tempfile::tempdir().unwrap();
        let path = store(&dir, Retention::Versions(2));
        let catalog = files(&path, "catalog");

        std::fs::remove_dir_all(path.join("catalog")).unwrap();
        let store = small(&path);

        assert_eq!(at(&store, BranchId::MAIN, store.head().0), LAST);
        if by_checkpoint {
            store.checkpointer().run().unwrap().unwrap();
        } else {
            assert_eq!(store.rebuilder().rebuild().unwrap(), catalog.len())
        }

        assert_eq!(store.refs().tags().unwrap()[0].version, Version(5));
        assert_eq!(at(&store, BranchId::MAIN, 5), [4, 2, 3, 4]);
        drop(store);
        assert_eq!(issues_of(&path), []);
    }
}

#[test]
fn a_corrupt_manifest_is_replaced_by_its_copy() {
    let dir = tempfile::tempdir().unwrap();
    let path = store(&dir, Retention::Versions(2));
    let mut manifests = [files(&path, "catalog"), files(&path, "chunks")].concat();
    manifests.retain(|file| {
        file.extension()
            .is_some_and(|extension| extension == "manifest")
    });
    assert!(
        !manifests.is_empty(),
        "the store has no manifest to corrupt"
    );
    for file in manifests {
        flip(&file, 30);
        let issues = issues_of(&path);
        assert_eq!(issues.len(), 1, "{issues:?}");
        assert!(issues[0].reason.contains("maniac_rebuild()"), "{issues:?}");

        let store = small(&path);
        assert_eq!(
            fills(&store.snapshot(BranchId::MAIN, store.head()).unwrap()).unwrap(),
            LAST
        );
        assert_eq!(store.rebuilder().rebuild().unwrap(), 1);
        assert_eq!(issues_of(&path), []);
    }
}

#[test]
fn a_manifest_with_a_huge_live_size_does_not_overflow() {
    // The place of the live size in a manifest, as docs/format.md gives it.
    const LIVE_BYTES: std::ops::Range<usize> = 88..96;
    let dir = tempfile::tempdir().unwrap();
    let path = store(&dir, Retention::Versions(2));
    let newest_manifest = || files(&path, "catalog").pop().unwrap();
    let edited = newest_manifest();
    let mut bytes = std::fs::read(&edited).unwrap();
    bytes[LIVE_BYTES].copy_from_slice(&u64::MAX.to_le_bytes());
    let (content, sum) = bytes.split_last_chunk_mut().unwrap();
    *sum = checksum(content).to_le_bytes();
    std::fs::write(&edited, bytes).unwrap();

    let store = small(&path);
    store.checkpointer().run().unwrap().unwrap();

    // The next manifest has inherited the size, so its checkpoint has computed with it.
    assert_ne!(newest_manifest(), edited);
    let next = std::fs::read(newest_manifest()).unwrap();
    assert_eq!(next[LIVE_BYTES], u64::MAX.to_le_bytes());
    store.garbage_collector().collect().unwrap();
    assert_eq!(at(&store, BranchId::MAIN, store.head().0), LAST);
}

#[test]
fn a_corrupt_pack_is_rebuilt_from_the_log() {
    let dir = tempfile::tempdir().unwrap();
    let path = store(&dir, Retention::default());
    for at_byte in [20, 80] {
        let pack = files(&path, "chunks").pop().unwrap();
        flip(&pack, at_byte);
        assert!(issues_of(&path)[0].file.starts_with("chunks"));

        let store = small(&path);
        assert!(store.rebuilder().rebuild().unwrap() > 0);
        assert_eq!(at(&store, BranchId::MAIN, store.head().0), LAST);
        assert_eq!(at(&store, BranchId::MAIN, 3), [2, 2]);
        assert_eq!(store.fsck().check().unwrap(), []);
    }
}

#[test]
fn unrecoverable_corruption_is_reported() {
    let dir = tempfile::tempdir().unwrap();
    let path = store(&dir, Retention::Versions(0));
    small(&path).garbage_collector().collect().unwrap();
    let pack = files(&path, "chunks")
        .into_iter()
        .find(|file| file.extension().unwrap() == "pack")
        .unwrap();
    // Some bytes of a pack are unreferenced, so search for one that matters.
    let mut byte = 64;
    let issues = loop {
        flip(&pack, byte);
        let issues = issues_of(&path);
        if !issues.is_empty() {
            break issues;
        }
        flip(&pack, byte);
        byte += 100;
    };

    assert!(
        issues[0].reason.contains(": page ") && issues[0].reason.contains(" of branch \"main\""),
        "{issues:?}"
    );

    let error = small(&path).rebuilder().rebuild().unwrap_err().to_string();
    assert!(
        error.contains("that cannot be repaired") && error.contains(&issues[0].reason),
        "{error}"
    );
    // It has removed nothing.
    assert_eq!(issues_of(&path), issues);
}

#[test]
fn a_dry_run_lists_the_garbage() {
    let dir = tempfile::tempdir().unwrap();
    let path = store(&dir, Retention::Versions(0));
    let store = small(&path);

    let reported = store.garbage_collector().dry_run().unwrap();
    assert_eq!(store.garbage_collector().dry_run().unwrap(), reported);
    assert_eq!(store.fsck().check().unwrap(), []);

    let removed = store.garbage_collector().collect().unwrap();
    assert!(reported.bytes > 0);
    assert!(!reported.files.is_empty());
    let log = |files: &[PathBuf]| {
        files
            .iter()
            .filter(|file| file.starts_with("log"))
            .cloned()
            .collect::<Vec<_>>()
    };
    assert_eq!(log(&reported.files), log(&removed.files));

    assert_eq!(
        (
            store.garbage_collector().dry_run().unwrap().files,
            store.garbage_collector().collect().unwrap().files
        ),
        (vec![], vec![])
    );
    assert_eq!(at(&store, BranchId::MAIN, store.head().0), LAST);
    assert_eq!(at(&store, BranchId::MAIN, 5), [4, 2, 3, 4]);
}
