//! Checkpoints against a model: random commits on branches, branches from old versions,
//! checkpoints, and a store that is closed and opened again. Every version of every branch shows
//! what it should, whatever epoch it is in.

#![allow(
    clippy::disallowed_methods,
    reason = "tests access the real file system and clock"
)]

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering::SeqCst};

use crate::common::{at, commit, commit_on, copy, eventually, fills, last_segment, open, open_at};
use maniac_base::{BranchId, PageNo, PageSource, Version};
use maniac_store::{
    Commit, Compression, Durability, EntryKind, Limits, Method, OpenOptions, Payload, Retention,
    Snapshot, Store, StoreError, Transaction, VersionRef,
};
use proptest::prelude::*;

#[derive(Clone, Debug)]
enum Step {
    /// Pages of a branch get a new fill.
    Commit {
        branch: usize,
        pages: Vec<(u32, u8)>,
    },
    /// The branch's database is truncated.
    Shrink {
        branch: usize,
        pages: u32,
    },
    /// A branch of a branch, at its head or at an old version.
    Branch {
        from: usize,
        back: u8,
    },
    Drop {
        branch: usize,
    },
    Checkpoint,
    Reopen,
    /// The retention is set to a number of versions.
    Retain {
        versions: u8,
    },
    /// The compression changes.
    Compress {
        method: Method,
    },
    /// A version of a branch is kept.
    Tag {
        branch: usize,
        back: u8,
    },
    Untag {
        tag: usize,
    },
}

fn steps() -> impl Strategy<Value = Vec<Step>> {
    let pages = prop::collection::vec(
        (prop_oneof![1u32..6, 60u32..70, 130u32..140], 1u8..=255),
        1..4,
    );
    let commit = (0usize..4, pages).prop_map(|(branch, pages)| Step::Commit { branch, pages });
    let branch = (0usize..4, 0u8..6).prop_map(|(from, back)| Step::Branch { from, back });
    let step = prop_oneof![
        8 => commit,
        2 => branch,
        1 => (0usize..4, 1u32..70).prop_map(|(branch, pages)| Step::Shrink { branch, pages }),
        1 => (1usize..4).prop_map(|branch| Step::Drop { branch }),
        3 => Just(Step::Checkpoint),
        1 => Just(Step::Reopen),
        1 => (0u8..12).prop_map(|versions| Step::Retain { versions }),
        1 => prop_oneof![Just(Method::None), Just(Method::Lz4), Just(Method::Zstd)]
            .prop_map(|method| Step::Compress { method }),
        1 => (0usize..4, 0u8..6).prop_map(|(branch, back)| Step::Tag { branch, back }),
        1 => (0usize..4).prop_map(|tag| Step::Untag { tag }),
    ];
    prop::collection::vec(step, 1..40)
}

/// The fill of each page that was written.
type Fills = BTreeMap<u32, u8>;

/// What a branch shows from each version on.
struct Line {
    name: String,
    id: BranchId,
    versions: Vec<(Version, Fills)>,
}

impl Line {
    fn at(&self, version: Version) -> &(Version, Fills) {
        let n = self.versions.partition_point(|(at, _)| *at <= version);
        &self.versions[n - 1]
    }
}

/// The versions that must be readable, in addition to the heads.
#[derive(Default)]
struct Kept {
    /// Everything from this version on.
    from: Version,
    tags: Vec<(String, BranchId, Version)>,
    /// So many versions from the next checkpoint on.
    retained: Option<u64>,
}

/// Accepts a pruned version where that is allowed.
fn may_be_gone<T>(result: Result<T, StoreError>, may: bool) -> Option<T> {
    match result {
        Err(StoreError::HistoryPruned { .. }) if may => None,
        result => Some(result.unwrap()),
    }
}

/// Asserts that a branch's entries and retained versions are those of the model.
fn assert_shows(store: &Arc<Store>, line: &Line, kept: &Kept) {
    for from in [line.versions[0].0, line.versions[0].0.max(kept.from)] {
        if from > store.head() {
            continue;
        }
        let entries = store
            .entries(line.id, from)
            .unwrap()
            .collect::<Result<Vec<_>, StoreError>>();
        let Some(entries) = may_be_gone(entries, from < kept.from) else {
            continue;
        };
        let entries = entries
            .into_iter()
            .filter(|entry| entry.kind == EntryKind::Transaction);
        let entries: Vec<Version> = entries.map(|entry| entry.version).collect();
        let committed = line.versions[1..]
            .iter()
            .map(|(version, _)| *version)
            .filter(|version| *version > from);
        assert_eq!(
            entries,
            committed.collect::<Vec<_>>(),
            "the stream of {} from {from} on",
            line.name
        );

        // The branch's transactions may be readable even if others of that time are pruned.
        let transactions = store
            .entries(line.id, from)
            .unwrap()
            .transactions()
            .map(|entry| entry.unwrap().version);
        assert_eq!(
            transactions.collect::<Vec<_>>(),
            entries,
            "the transactions of {} from {from} on",
            line.name
        );
    }

    // Every version that is still there has the model's pages.
    let head = line.versions.last().unwrap().0;
    let is_kept = |version: Version| {
        let tagged = kept
            .tags
            .iter()
            .any(|(_, branch, at)| (*branch, *at) == (line.id, version));
        version >= kept.from || version == head || tagged
    };
    let mut readable = Vec::new();
    for (version, fills) in &line.versions {
        let Some(snapshot) = may_be_gone(store.snapshot(line.id, *version), !is_kept(*version))
        else {
            continue;
        };
        assert_eq!((snapshot.version(), snapshot.branch()), (*version, line.id));
        assert_eq!(
            store
                .refs()
                .resolve(line.id, VersionRef::Version(*version))
                .unwrap(),
            *version
        );
        let pages = fills.keys().last().copied().unwrap_or(0);
        assert_eq!(
            snapshot.page_count(),
            pages,
            "version {version} of {}",
            line.name
        );
        for no in 1..=pages {
            let fill = fills.get(&no).copied().unwrap_or(0);
            let page = snapshot.page(PageNo(no)).unwrap();
            assert!(
                page.iter().all(|byte| *byte == fill),
                "page {no} of version {version} of {}",
                line.name
            );
        }
        readable.push((version, fills, snapshot));
    }

    // Two versions differ only in the pages that `differing_pages` reports.
    for ((a, one, before), (b, other, after)) in readable.iter().zip(readable.iter().rev()) {
        let differing = before.differing_pages(after).unwrap();
        for no in 1..=after.page_count() {
            let same = one.get(&no).copied().unwrap_or(0) == other.get(&no).copied().unwrap_or(0);
            assert!(
                same || differing.contains(&PageNo(no)),
                "page {no} between {a} and {b} of {}",
                line.name
            );
        }
    }
}

/// Asserts that the merge bases survive pruning.
fn assert_merges(store: &Arc<Store>, lines: &[Line]) {
    let heads: Vec<Snapshot> = lines
        .iter()
        .map(|line| {
            store
                .snapshot(line.id, line.versions.last().unwrap().0)
                .unwrap()
        })
        .collect();
    for (n, one) in heads.iter().enumerate() {
        for other in &heads[..n] {
            let bases = one.merge_bases(other).unwrap();
            assert_eq!(bases.pruned, []);
            let ancestor = bases.newest;
            fills(&ancestor).unwrap();
            ancestor.differing_pages(one).unwrap();
        }
    }
}

/// Makes a database end earlier.
fn shrink(store: &Arc<Store>, branch: BranchId, pages: u32) -> Version {
    let mut lock = store.write_lock(branch).unwrap();
    lock.acquire().unwrap();
    let mut transaction = Transaction::new(store.snapshot(branch, store.head()).unwrap());
    transaction.truncate(pages);
    let changed = transaction.changed().unwrap();
    let payload = Payload::default();
    let commit = Commit {
        transaction: &transaction,
        lock: &lock,
        changed: &changed,
        payload: &payload,
    };
    store
        .commit(&[commit], Durability::Off, &mut |_, _| ())
        .unwrap()[0]
}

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

/// Takes the steps on a store and on the model, and compares the two.
fn run(path: &Path, steps: Vec<Step>) {
    let mut store = small(path);
    let main = Line {
        name: "main".into(),
        id: BranchId::MAIN,
        versions: vec![(Version(0), Fills::new())],
    };
    let mut lines = vec![main];
    let mut kept = Kept::default();
    let mut names_used = 0;
    let mut has_shrunk = false;

    for step in steps {
        match step {
            Step::Commit { branch, mut pages } => {
                let n = branch % lines.len();
                let mut fills = lines[n].versions.last().unwrap().1.clone();
                if has_shrunk {
                    // Old content may reappear in pages that are not written.
                    let first = fills.keys().last().map_or(1, |last| last + 1);
                    let last = pages.iter().map(|(no, _)| *no).max();
                    pages.splice(0..0, (first..last.unwrap_or(0)).map(|no| (no, 0)));
                }
                fills.extend(pages.iter().copied());
                let version = commit(&store, lines[n].id, &pages).unwrap();
                lines[n].versions.push((version, fills));
            }
            Step::Shrink { branch, pages } => {
                let n = branch % lines.len();
                let mut fills = lines[n].versions.last().unwrap().1.clone();
                if fills.keys().last().is_some_and(|last| *last > pages) {
                    fills.split_off(&(pages + 1));
                    fills.entry(pages).or_insert(0);
                    let version = shrink(&store, lines[n].id, pages);
                    lines[n].versions.push((version, fills));
                    has_shrunk = true;
                }
            }
            Step::Branch { from, back } => {
                let line = &lines[from % lines.len()];
                let at = line.versions[line.versions.len().saturating_sub(1 + usize::from(back))].0;
                names_used += 1;
                let name = format!("b{names_used}");
                let created =
                    store
                        .refs()
                        .create_branch(&name, &line.name, Some(VersionRef::Version(at)));
                let Some(branch) = may_be_gone(created, at < kept.from) else {
                    continue;
                };
                let versions = vec![line.at(at).clone()];
                assert_eq!(branch.fork, versions[0].0);
                lines.push(Line {
                    name,
                    id: branch.id,
                    versions,
                });
            }
            Step::Drop { branch } => {
                // A branch with children cannot be dropped.
                let n = branch % lines.len();
                if n > 0 && store.refs().drop_branch(&lines[n].name).is_ok() {
                    lines.remove(n);
                }
            }
            Step::Checkpoint => {
                let head = store.head();
                store.checkpointer().run().unwrap();
                assert_eq!(
                    store.checkpointer().run().unwrap(),
                    None,
                    "there is nothing to do"
                );
                if let Some(versions) = kept.retained {
                    kept.from = kept.from.max(Version(head.0.saturating_sub(versions)));
                }
            }
            Step::Reopen => {
                drop(store);
                store = small(path);
            }
            Step::Retain { versions } => {
                store
                    .settings()
                    .set_retention(Retention::Versions(versions.into()))
                    .unwrap();
                assert_eq!(
                    store.retention().unwrap(),
                    Retention::Versions(versions.into())
                );
                kept.retained = Some(versions.into());
            }
            Step::Compress { method } => {
                store
                    .settings()
                    .set_compression(Compression::new(method))
                    .unwrap();
                assert_eq!(
                    store.settings().compression().unwrap(),
                    Compression::new(method)
                );
            }
            Step::Tag { branch, back } => {
                let line = &lines[branch % lines.len()];
                let at = line.versions[line.versions.len().saturating_sub(1 + usize::from(back))].0;
                names_used += 1;
                let name = format!("t{names_used}");
                let tagged = store
                    .refs()
                    .create_tag(&name, line.id, Some(VersionRef::Version(at)));
                let Some(tag) = may_be_gone(tagged, at < kept.from) else {
                    continue;
                };
                assert_eq!((tag.branch, tag.version), (line.id, at));
                kept.tags.push((name, line.id, at));
            }
            Step::Untag { tag } => {
                if tag < kept.tags.len() {
                    store.refs().drop_tag(&kept.tags.remove(tag).0).unwrap();
                }
            }
        }

        // After each step, the branches and tags are those of the model.
        for line in &lines {
            let branch = store.refs().branch_by_id(line.id).unwrap();
            let (head, fills) = line.versions.last().unwrap();
            assert_eq!(
                (branch.head, branch.commits),
                (*head, line.versions.len() as u64 - 1),
                "{}",
                line.name
            );
            assert_eq!(
                branch.pages,
                fills.keys().last().copied().unwrap_or(0),
                "{}",
                line.name
            );
        }
        let tags = store
            .refs()
            .tags()
            .unwrap()
            .into_iter()
            .map(|tag| (tag.name, tag.branch, tag.version));
        assert_eq!(
            tags.collect::<BTreeSet<_>>(),
            kept.tags.iter().cloned().collect()
        );
    }

    let check = |store: &Arc<Store>| {
        for line in &lines {
            assert_shows(store, line, &kept);
        }
        assert_merges(store, &lines);
        assert_eq!(store.fsck().check().unwrap(), []);
    };
    check(&store);

    // Another opener sees the same.
    drop(store);
    check(&small(path));
}

/// The branch is dropped, and then a checkpoint prunes the version that it was forked from.
#[test]
fn the_fork_point_of_a_dropped_branch_may_be_pruned() {
    for later in 0..12 {
        let dir = tempfile::tempdir().unwrap();
        let commit = || Step::Commit {
            branch: 0,
            pages: vec![(3, 1), (1, 1)],
        };
        let mut steps = vec![
            commit(),
            Step::Checkpoint,
            Step::Branch { from: 0, back: 1 },
        ];
        steps.extend([
            Step::Retain { versions: 10 },
            Step::Checkpoint,
            commit(),
            commit(),
            Step::Drop { branch: 3 },
        ]);
        steps.extend((0..later).map(|_| commit()));
        steps.push(Step::Checkpoint);
        println!("{later} transactions later");
        run(&dir.path().join("s.maniac"), steps);
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 64, ..ProptestConfig::default() })]

    #[test]
    fn every_version_stays(steps in steps()) {
        let dir = tempfile::tempdir().unwrap();
        run(&dir.path().join("s.maniac"), steps);
    }
}

#[test]
fn an_opener_reads_what_follows_the_checkpoint() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(&dir);
    for n in 0..200 {
        commit(&store, BranchId::MAIN, &[(1 + n % 7, n as u8)]).unwrap();
    }
    let before = store.status().unwrap();

    let checkpoint = store.checkpointer().run().unwrap().unwrap();
    assert_eq!(checkpoint.version, Version(200));
    let head = at(&store, BranchId::MAIN, 200);
    let path = store.path().to_owned();
    drop(store);
    let store = open_at(&path).unwrap();

    let after = store.status().unwrap();
    assert!(
        after.index_bytes < before.index_bytes / 10,
        "{} and then {}",
        before.index_bytes,
        after.index_bytes
    );
    assert_eq!(after.page_images, 0);
    assert_eq!(at(&store, BranchId::MAIN, 200), head);
    assert_eq!(at(&store, BranchId::MAIN, 1), [0]);
}

#[test]
fn snapshots_outlive_a_checkpoint() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(&dir);
    commit(&store, BranchId::MAIN, &[(1, 1), (2, 1)]).unwrap();
    let old = store.snapshot(BranchId::MAIN, Version(1)).unwrap();

    store.checkpointer().run().unwrap().unwrap();
    commit(&store, BranchId::MAIN, &[(2, 2)]).unwrap();
    store.checkpointer().run().unwrap().unwrap();

    assert_eq!(fills(&old).unwrap(), [1, 1]);
    let new = store.snapshot(BranchId::MAIN, Version(2)).unwrap();
    assert_eq!(fills(&new).unwrap(), [1, 2]);
    assert_eq!(old.differing_pages(&new).unwrap(), [PageNo(2)]);
}

#[test]
fn version_refs_resolve_alike_with_and_without_a_checkpoint() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(&dir);
    let mut version_refs = vec![0, 1_000_000_000_000];
    for n in 1..=6u8 {
        commit(&store, BranchId::MAIN, &[(1, n)]).unwrap();
        std::thread::sleep(std::time::Duration::from_millis(3));
        version_refs.extend(
            store
                .entries(BranchId::MAIN, Version(0))
                .unwrap()
                .map(|entry| entry.unwrap().time_ms),
        );
    }

    let resolve = |store: &Arc<Store>| {
        let at = |version_ref| {
            store
                .refs()
                .resolve(BranchId::MAIN, version_ref)
                .map_err(|error| error.to_string())
        };
        let times = version_refs
            .iter()
            .flat_map(|ms| [ms - 1, *ms])
            .map(VersionRef::Time)
            .map(at)
            .collect::<Vec<_>>();
        let versions = (0..8)
            .map(Version)
            .map(VersionRef::Version)
            .map(at)
            .collect::<Vec<_>>();
        (times, versions)
    };
    let before = resolve(&store);
    assert!(
        before.0[0]
            .as_ref()
            .unwrap_err()
            .contains("its history starts at"),
        "{:?}",
        before.0[0]
    );

    store.checkpointer().run().unwrap().unwrap();
    assert_eq!(resolve(&store), before);
    let path = store.path().to_owned();
    drop(store);
    assert_eq!(resolve(&open_at(&path).unwrap()), before);
}

/// While the log is complete, a checkpoint is only an optimization.
#[test]
fn a_corrupt_manifest_is_skipped() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(&dir);
    commit(&store, BranchId::MAIN, &[(1, 1)]).unwrap();
    store.checkpointer().run().unwrap().unwrap();
    commit(&store, BranchId::MAIN, &[(1, 2)]).unwrap();
    store.checkpointer().run().unwrap().unwrap();
    let path = store.path().to_owned();
    drop(store);

    for file in std::fs::read_dir(path.join("catalog")).unwrap() {
        let file = file.unwrap().path();
        let mut bytes = std::fs::read(&file).unwrap();
        bytes[30] ^= 1;
        std::fs::write(&file, bytes).unwrap();
        let store = open_at(&path).unwrap();
        assert_eq!(at(&store, BranchId::MAIN, 1), [1]);
        assert_eq!(at(&store, BranchId::MAIN, 2), [2]);
    }
}

fn names(path: &Path) -> Vec<String> {
    let files = std::fs::read_dir(path)
        .unwrap()
        .map(|file| file.unwrap().file_name().into_string().unwrap());
    let mut names: Vec<String> = files.collect();
    names.sort();
    names
}

/// Bytes of all files.
fn size(path: &Path) -> u64 {
    let files = ["log", "catalog", "chunks"]
        .iter()
        .flat_map(|dir| std::fs::read_dir(path.join(dir)).unwrap());
    files
        .map(|file| file.unwrap().metadata().unwrap().len())
        .sum()
}

#[test]
fn unreferenced_history_is_pruned() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("s.maniac");
    let store = small(&path);
    for n in 1..=9u8 {
        commit(&store, BranchId::MAIN, &[(u32::from(n), n), (1, n)]).unwrap();
        if n == 4 {
            store
                .refs()
                .create_tag("four", BranchId::MAIN, None)
                .unwrap();
        }
        store.checkpointer().run().unwrap().unwrap();
    }
    assert_eq!(at(&store, BranchId::MAIN, 1), [1]);
    assert_eq!(at(&store, BranchId::MAIN, 4), [4, 2, 3, 4]);

    // An open snapshot stays readable, and a long-idle reader catches up.
    let reader = store.snapshot(BranchId::MAIN, Version(2)).unwrap();
    let other =
        Store::open_on(Arc::new(maniac_disk::os::Os), &path, OpenOptions::default()).unwrap();
    store
        .settings()
        .set_retention(Retention::Versions(0))
        .unwrap();
    store.checkpointer().run().unwrap().unwrap();
    commit(&store, BranchId::MAIN, &[(1, 10)]).unwrap();
    store.checkpointer().run().unwrap().unwrap();
    assert_eq!(names(&path.join("log")).len(), 1);
    assert_eq!(names(&path.join("catalog")).len(), 1);
    assert_eq!(fills(&reader).unwrap(), [2, 2]);
    let heads = |store: &Arc<Store>| at(store, BranchId::MAIN, store.head().0);
    assert_eq!(heads(&other), [10, 2, 3, 4, 5, 6, 7, 8, 9]);
    commit(&other, BranchId::MAIN, &[(9, 11)]).unwrap();
    assert_eq!(heads(&store), [10, 2, 3, 4, 5, 6, 7, 8, 11]);

    // For every opener, an untagged version is gone and the tagged one stays.
    for store in [store, other, small(&path)] {
        let error = store
            .snapshot(BranchId::MAIN, Version(3))
            .map(|_| ())
            .unwrap_err()
            .to_string();
        assert!(error.contains("version 3 of"), "{error}");
        assert!(
            error.contains("the oldest retained version is 12"),
            "{error}"
        );
        let error = store
            .entries(BranchId::MAIN, Version(3))
            .unwrap()
            .next()
            .unwrap()
            .unwrap_err();
        assert!(matches!(error, StoreError::HistoryPruned { .. }), "{error}");
        let tagged = store
            .refs()
            .resolve(BranchId::MAIN, VersionRef::parse("four").unwrap())
            .unwrap();
        assert_eq!(tagged, Version(4));
        assert_eq!(at(&store, BranchId::MAIN, tagged.0), [4, 2, 3, 4]);
    }

    // Without its tag, that version goes too.
    let store = small(&path);
    store.refs().drop_tag("four").unwrap();
    store.checkpointer().run().unwrap().unwrap();
    let error = store
        .snapshot(BranchId::MAIN, Version(4))
        .map(|_| ())
        .unwrap_err()
        .to_string();
    assert!(error.contains("version 4 of"), "{error}");
}

/// A store that changes the same pages again and again stays as large as it is.
#[test]
fn overwritten_pages_take_no_space() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("s.maniac");
    let store = small(&path);
    store
        .settings()
        .set_retention(Retention::Versions(0))
        .unwrap();

    let pages: Vec<u32> = (1..=4000).collect();
    let fill = |n: u32, fill: u32| (n, (fill % 251 + 1) as u8);
    commit(
        &store,
        BranchId::MAIN,
        &pages.iter().map(|n| fill(*n, *n)).collect::<Vec<_>>(),
    )
    .unwrap();

    for round in 0..60 {
        let changed: Vec<(u32, u8)> = (0..100)
            .map(|n| fill(1 + (round * 700 + n * 39) % 4000, round + n))
            .collect();
        commit(&store, BranchId::MAIN, &changed).unwrap();
        store.checkpointer().run().unwrap().unwrap();
    }

    let plain = 4000 * 512;
    assert!(
        size(&path) < plain * 13 / 10 + (300 << 10),
        "{} for {plain}",
        size(&path)
    );
}

/// The writer and the checkpoints run in one process.
#[test]
fn checkpoints_during_writes_are_consistent() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("s.maniac");
    let store = small(&path);
    store
        .settings()
        .set_retention(Retention::Versions(5))
        .unwrap();
    let commits = 3_000u32;
    let checkpoints = AtomicU32::new(0);
    let write = || {
        let dev = store.refs().create_branch("dev", "main", None).unwrap().id;
        for n in 1..=commits {
            let base = store.appender().snapshot_to_write(BranchId::MAIN).unwrap();
            commit_on(base, &[(1 + n % 40, (n % 251) as u8)], Durability::Normal).unwrap();
            if n % 100 == 0 {
                commit(&store, dev, &[(7, (n / 100) as u8)]).unwrap();
            }
            eventually("a checkpoint for each 500 commits", || {
                checkpoints.load(SeqCst) >= n / 500
            });
        }
    };

    std::thread::scope(|scope| {
        let writer = scope.spawn(write);
        while !writer.is_finished() {
            checkpoints.fetch_add(store.checkpointer().run().unwrap().is_some().into(), SeqCst);
        }
    });

    let check = |store: &Arc<Store>| {
        let main = store.refs().branch("main").unwrap();
        let dev = store.refs().branch("dev").unwrap();
        assert_eq!(
            (main.commits, dev.commits),
            (commits.into(), u64::from(commits / 100))
        );
        let fills = at(store, BranchId::MAIN, main.head.0);
        for n in commits - 39..=commits {
            assert_eq!(
                fills[(n % 40) as usize],
                (n % 251) as u8,
                "the page of commit {n}"
            );
        }
    };
    check(&store);
    drop(store);
    check(&small(&path));
}

/// Pages beyond the branch's current end must come from history.
#[test]
fn a_database_that_shrinks_keeps_its_past() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(&dir);
    let pages: Vec<(u32, u8)> = (1..=200).map(|no| (no, no as u8)).collect();
    let full = commit(&store, BranchId::MAIN, &pages).unwrap();
    let before = at(&store, BranchId::MAIN, full.0);
    store.checkpointer().run().unwrap().unwrap();

    shrink(&store, BranchId::MAIN, 10);
    store
        .refs()
        .create_tag("full", BranchId::MAIN, Some(VersionRef::Version(full)))
        .unwrap();
    let branch = store
        .refs()
        .create_branch("dev", "main", Some(VersionRef::Version(full)))
        .unwrap();
    commit(&store, branch.id, &[(1, 9)]).unwrap();
    store
        .settings()
        .set_retention(Retention::Versions(0))
        .unwrap();
    store.garbage_collector().collect().unwrap();

    assert_eq!(store.fsck().check().unwrap(), []);
    assert_eq!(at(&store, BranchId::MAIN, full.0), before);
    assert_eq!(at(&store, branch.id, store.head().0)[1..], before[1..]);
}

/// A branch's head as of the oldest retained version is kept, however old it is.
#[test]
fn an_idle_branch_opens_at_its_own_version() {
    let dir = tempfile::tempdir().unwrap();
    let store = small(&dir.path().join("s.maniac"));
    commit(&store, BranchId::MAIN, &[(1, 0)]).unwrap();
    let branch = store.refs().create_branch("dev", "main", None).unwrap().id;
    let idle = commit(&store, branch, &[(1, 1)]).unwrap();
    for fill in 0..9 {
        commit(&store, BranchId::MAIN, &[(2, fill)]).unwrap();
    }
    let kept = store.head();

    store
        .settings()
        .set_retention(Retention::Versions(0))
        .unwrap();
    store.checkpointer().run().unwrap().unwrap();
    store
        .settings()
        .set_retention(Retention::Versions(100))
        .unwrap();
    let newer = commit(&store, branch, &[(1, 2)]).unwrap();
    store.checkpointer().run().unwrap().unwrap();

    assert!(matches!(
        store
            .snapshot(BranchId::MAIN, Version(kept.0 - 1))
            .map(drop),
        Err(StoreError::HistoryPruned { .. })
    ));
    assert_eq!(at(&store, branch, idle.0), [1]);
    let after: Vec<Version> = store
        .entries(branch, idle)
        .unwrap()
        .map(|entry| entry.unwrap().version)
        .collect();
    assert_eq!(after, [newer]);

    // It can still be tagged, and then outlasts the retention.
    store
        .refs()
        .create_tag("rested", branch, Some(VersionRef::Version(idle)))
        .unwrap();
    store
        .settings()
        .set_retention(Retention::Versions(0))
        .unwrap();
    store.garbage_collector().collect().unwrap();
    assert_eq!(at(&store, branch, idle.0), [1]);
}

#[test]
fn a_store_that_retains_nothing_is_closed_without_its_log() {
    for (retention, is_left) in [
        (Retention::Versions(0), false),
        (Retention::Versions(9), true),
    ] {
        let dir = tempfile::tempdir().unwrap();
        let store = small(&dir.path().join("s.maniac"));
        store.settings().set_retention(retention).unwrap();
        for fill in 1..20 {
            commit(&store, BranchId::MAIN, &[(fill, fill as u8)]).unwrap();
        }

        store.checkpointer().run_before_close();

        assert_eq!(
            store.status().unwrap().log_bytes > 1000,
            is_left,
            "{retention}"
        );
        assert_eq!(
            at(&store, BranchId::MAIN, store.head().0),
            (1..20).collect::<Vec<u8>>()
        );
    }
}

/// A checkpoint during writes ends inside a segment, which the next checkpoint must remove.
#[test]
fn the_log_before_the_last_checkpoint_is_pruned_too() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("s.maniac");
    let limits = Limits {
        segment_bytes: 200_000,
        ..Limits::default()
    };
    let store = Store::open(
        &path,
        OpenOptions {
            create: true,
            limits,
            ..OpenOptions::default()
        },
    )
    .unwrap();
    store
        .settings()
        .set_retention(Retention::Versions(0))
        .unwrap();
    for fill in 1..=250_u8 {
        commit(&store, BranchId::MAIN, &[(fill.into(), fill)]).unwrap();
    }
    store.checkpointer().run().unwrap().unwrap();
    for fill in 1..=100_u8 {
        commit(&store, BranchId::MAIN, &[(fill.into(), fill + 1)]).unwrap();
    }

    assert!(store.status().unwrap().log_bytes > 200_000);
    store.checkpointer().run_before_close();
    assert!(store.status().unwrap().log_bytes < 100_000);
}

#[test]
fn pages_that_a_growing_database_leaves_out_are_zeroes() {
    for has_checkpoint in [false, true] {
        let dir = tempfile::tempdir().unwrap();
        let store = open(&dir);
        commit(&store, BranchId::MAIN, &[(1, 7), (2, 7), (3, 7)]).unwrap();
        shrink(&store, BranchId::MAIN, 1);
        if has_checkpoint {
            store.checkpointer().run().unwrap().unwrap();
        }

        commit(&store, BranchId::MAIN, &[(3, 8)]).unwrap();
        assert_eq!(
            at(&store, BranchId::MAIN, 3),
            [7, 0, 8],
            "with a checkpoint: {has_checkpoint}"
        );
    }
}

#[test]
fn pages_differ_from_those_at_the_same_addresses_in_another_nodes_packs() {
    let dir = tempfile::tempdir().unwrap();
    let node = open(&dir);
    commit(&node, BranchId::MAIN, &[(1, 1), (2, 1)]).unwrap();
    let other = open_at(&copy(node.path(), &dir.path().join("other"), false)).unwrap();
    commit(&other, BranchId::MAIN, &[(2, 2)]).unwrap();
    for store in [&node, &other] {
        assert!(store.checkpointer().run().unwrap().is_some());
    }

    let old = node.snapshot(BranchId::MAIN, Version(1)).unwrap();
    node.log()
        .replica()
        .save_state(&Default::default())
        .unwrap();
    node.replication_target()
        .install(
            &other
                .replication_source()
                .checkpoint_image()
                .unwrap()
                .unwrap(),
        )
        .unwrap();

    let new = node.snapshot(BranchId::MAIN, Version(2)).unwrap();
    assert_eq!(fills(&old).unwrap(), [1, 1]);
    assert_eq!(fills(&new).unwrap(), [1, 2]);
    assert!(old.differing_pages(&new).unwrap().contains(&PageNo(2)));
}

/// A crash of the machine can bring back a segment that an installation has removed.
#[test]
fn the_past_counts_as_pruned_beside_a_segment_from_before_an_installed_checkpoint() {
    let dir = tempfile::tempdir().unwrap();
    let node = open(&dir);
    commit(&node, BranchId::MAIN, &[(1, 1)]).unwrap();
    let leader = open_at(&copy(node.path(), &dir.path().join("leader"), false)).unwrap();
    for fill in 2..=4 {
        commit(&leader, BranchId::MAIN, &[(1, fill)]).unwrap();
    }
    leader.checkpointer().run().unwrap().unwrap();
    let image = leader.replication_source().checkpoint_image().unwrap();
    let old_segment = last_segment(node.path());
    let saved_segment = dir.path().join("segment");
    std::fs::hard_link(&old_segment, &saved_segment).unwrap();

    let replica = node.log().replica();
    replica.save_state(&Default::default()).unwrap();
    node.replication_target().install(&image.unwrap()).unwrap();
    std::fs::rename(&saved_segment, &old_segment).unwrap();

    let error = node.snapshot(BranchId::MAIN, Version(2)).err().unwrap();
    assert!(matches!(error, StoreError::HistoryPruned { .. }), "{error}");
}

#[test]
fn what_a_transaction_changes_does_not_depend_on_later_commits() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(&dir);
    commit(&store, BranchId::MAIN, &[(1, 1)]).unwrap();
    let mut transaction =
        maniac_store::Transaction::new(store.snapshot(BranchId::MAIN, Version(1)).unwrap());

    commit(&store, BranchId::MAIN, &[(1, 2)]).unwrap();
    let newest = store.snapshot(BranchId::MAIN, Version(2)).unwrap();
    transaction
        .write(PageNo(1), &newest.page(PageNo(1)).unwrap())
        .unwrap();

    assert_eq!(transaction.changed().unwrap(), [PageNo(1)]);
}
