//! Automatic checkpoints, triggered by the size and age of the log, and the pruning after them.
#![allow(
    clippy::disallowed_methods,
    reason = "tests access the real file system and clock"
)]

use std::path::Path;
use std::sync::Arc;

use crate::common::{at, commit, eventually, fills, open};
use maniac_base::{BranchId, Version};
use maniac_disk::sim::{Sim, World};
use maniac_store::{Limits, OpenOptions, Retention, Store, StoreError, VersionRef};

const MAIN: BranchId = BranchId::MAIN;

/// Creates a store that makes checkpoints at these limits.
fn open_with(dir: &tempfile::TempDir, limits: Limits) -> Arc<Store> {
    Store::open(
        &dir.path().join("s.maniac"),
        OpenOptions {
            create: true,
            limits,
            ..OpenOptions::default()
        },
    )
    .unwrap()
}

/// How many files of a kind a folder of the store has.
fn count(store: &Store, folder: &str, kind: &str) -> usize {
    let files = std::fs::read_dir(store.path().join(folder))
        .into_iter()
        .flatten();
    files
        .filter(|file| {
            file.as_ref()
                .unwrap()
                .path()
                .extension()
                .is_some_and(|extension| extension == kind)
        })
        .count()
}

#[test]
fn a_long_log_gets_a_checkpoint() {
    for limits in [
        Limits {
            entries: 8,
            ..Limits::default()
        },
        Limits {
            bytes: 4000,
            ..Limits::default()
        },
    ] {
        let dir = tempfile::tempdir().unwrap();
        let store = open_with(&dir, limits);

        for fill in 1..=8 {
            commit(&store, MAIN, &[(1, fill)]).unwrap();
        }

        eventually("a checkpoint", || count(&store, "catalog", "manifest") > 0);
    }
}

#[test]
fn a_store_with_few_commits_is_pruned_too() {
    let dir = tempfile::tempdir().unwrap();
    let store = open_with(
        &dir,
        Limits {
            age_ms: 1,
            ..Limits::NEVER
        },
    );
    commit(&store, MAIN, &[(1, 1)]).unwrap();
    // Otherwise a checkpoint right after the retention entry would still contain the first version.
    commit(&store, MAIN, &[(1, 4)]).unwrap();
    store
        .settings()
        .set_retention(Retention::Time(200))
        .unwrap();

    let mut fills = [2, 3].into_iter().cycle();
    eventually("the end of the first version", || {
        commit(&store, MAIN, &[(1, fills.next().unwrap())]).unwrap();
        store.replication_source().log_start().unwrap() > Version(1)
    });

    assert!(matches!(
        store.snapshot(MAIN, Version(1)),
        Err(StoreError::HistoryPruned { .. })
    ));
}

#[test]
fn a_young_store_keeps_its_log_and_not_every_checkpoint() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(&dir);
    for fill in 1..=20 {
        commit(
            &store,
            MAIN,
            &(1..=600).map(|no| (no, fill)).collect::<Vec<_>>(),
        )
        .unwrap();
        store.checkpointer().run().unwrap().unwrap();
    }

    store.garbage_collector().collect().unwrap();

    // The first, the last, and one more if a step of the retention has ended meanwhile.
    let checkpoints = count(&store, "catalog", "manifest");
    assert!(checkpoints <= 3, "{checkpoints}");
    assert_eq!(count(&store, "chunks", "manifest"), checkpoints);
    for version in 1..=20 {
        assert_eq!(at(&store, MAIN, version), [version as u8; 600]);
    }
}

#[test]
fn history_is_pruned_in_small_steps() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(&dir);
    store
        .settings()
        .set_retention(Retention::Versions(40))
        .unwrap();

    for fill in 1..=120 {
        commit(&store, MAIN, &[(1, fill)]).unwrap();
        store.garbage_collector().collect().unwrap();
        let head = store.head().0;
        let start = store.replication_source().log_start().unwrap().0;
        assert!(
            (head.min(40)..=45).contains(&(head - start)),
            "versions {start} to {head} are there"
        );
    }
}

#[test]
fn a_failed_checkpoint_is_reported_and_retried() {
    let dir = tempfile::tempdir().unwrap();
    let store = open_with(
        &dir,
        Limits {
            bytes: 1,
            ..Limits::default()
        },
    );
    let in_the_way = store.path().join("chunks");
    std::fs::write(&in_the_way, "no directory").unwrap();
    let error = || store.status().unwrap().checkpoint_error;

    commit(&store, MAIN, &[(1, 1)]).unwrap();
    eventually("the failure", || error().is_some());
    assert!(error().unwrap().contains("chunks"), "{:?}", error());

    std::fs::remove_file(&in_the_way).unwrap();
    let mut fills = [2, 3].into_iter().cycle();
    eventually("another try", || {
        commit(&store, MAIN, &[(1, fills.next().unwrap())]).unwrap();
        std::thread::sleep(std::time::Duration::from_millis(100));
        error().is_none()
    });
    assert!(count(&store, "catalog", "manifest") > 0);
    assert!(
        store.head().0 < 1000,
        "it is time that brings the next try, not the number of commits"
    );
}

#[test]
fn dropping_a_branch_frees_its_space() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(&dir);
    let pack_bytes_after_gc = || {
        store.garbage_collector().collect().unwrap();
        store.status().unwrap().pack_bytes
    };
    commit(&store, MAIN, &[(1, 0)]).unwrap();
    store
        .settings()
        .set_retention(Retention::Versions(0))
        .unwrap();
    let before = pack_bytes_after_gc();

    let dev = store.refs().create_branch("dev", "main", None).unwrap().id;
    // No two chunks are the same.
    commit(
        &store,
        dev,
        &(1..=2000)
            .map(|no| (no, (no % 251) as u8))
            .collect::<Vec<_>>(),
    )
    .unwrap();
    assert!(pack_bytes_after_gc() > before + 100_000);

    store.refs().drop_branch("dev").unwrap();
    assert!(
        pack_bytes_after_gc() < before + 10_000,
        "{} bytes, and {before} without the branch",
        pack_bytes_after_gc()
    );
    assert_eq!(at(&store, MAIN, store.head().0), [0]);
}

/// Otherwise the reader would keep old segments open, and their disk space in use.
#[test]
fn a_reader_switches_to_the_checkpoints_of_another_process() {
    let world = World::new(1);
    let options = OpenOptions {
        create: true,
        ..OpenOptions::default()
    };
    let [writer, reader] = [0, 1].map(|n| {
        Store::open_on_with(
            Sim::process(&world, n),
            Path::new("/s.maniac"),
            options,
            None,
        )
        .unwrap()
    });

    let mut sizes = Vec::new();
    for fill in 1..=30 {
        commit(
            &writer,
            MAIN,
            &(1..=100).map(|no| (no, fill)).collect::<Vec<_>>(),
        )
        .unwrap();
        sizes.push(reader.status().unwrap().index_bytes);
        writer.garbage_collector().collect().unwrap();
    }

    assert!(sizes[29] <= sizes[2], "{sizes:?}");
}

/// Only the newest checkpoint shows which versions the entries after it need from an older one.
#[test]
fn a_process_with_an_older_checkpoint_keeps_the_start_of_a_branch() {
    let world = World::new(1);
    let options = OpenOptions {
        create: true,
        limits: Limits::NEVER,
        ..OpenOptions::default()
    };
    let open = |process| {
        Store::open_on_with(
            Sim::process(&world, process),
            Path::new("/s"),
            options,
            None,
        )
        .unwrap()
    };

    let writer = open(0);
    let fork = commit(&writer, MAIN, &[(1, 1)]).unwrap();
    writer.garbage_collector().collect().unwrap();
    commit(&writer, MAIN, &[(1, 2)]).unwrap();
    let other = open(1);
    writer.checkpointer().run().unwrap();
    let branch = writer
        .refs()
        .create_branch("old", "main", Some(VersionRef::Version(fork)))
        .unwrap();
    writer
        .settings()
        .set_retention(Retention::Versions(0))
        .unwrap();

    other.checkpointer().compress_history(&|| true).unwrap();

    assert_eq!(
        fills(&open(2).newest_snapshot(branch.id).unwrap().1).unwrap(),
        [1]
    );
}
