//! Unsupported formats, entries without effect, and logs whose start is missing.

#![allow(
    clippy::disallowed_methods,
    reason = "tests access the real file system and clock"
)]

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use crate::common::{at, commit, copy, last_segment, open_at};
use maniac_base::{BranchId, Kind, PageNo, PageSource, Version, checksum};
use maniac_store::{KeyChoice, OpenOptions, Store, fsck};

/// Offsets in an entry of one page.
const KIND: usize = 4;
const FLAGS: usize = 5;
const BASE: usize = 32;
const CHANGESET_FORM: usize = 89;
const FRAME_FORM: usize = 96 + 7;
const HEAD_END: usize = 96 + 8;

/// A closed store of three versions, and where the third starts in its only segment.
fn store(dir: &Path) -> (PathBuf, usize) {
    let path = dir.join("s.maniac");
    let store = open_at(&path).unwrap();
    commit(&store, BranchId::MAIN, &[(1, 1)]).unwrap();
    commit(&store, BranchId::MAIN, &[(2, 2)]).unwrap();
    let start = end_of_log(&path);
    commit(&store, BranchId::MAIN, &[(2, 3)]).unwrap();
    (path, start)
}

/// Returns the offset at which the log ends, according to `HEAD`.
fn end_of_log(store: &Path) -> usize {
    let head = std::fs::read(store.join("HEAD")).unwrap();
    u64::from_le_bytes(head[80..88].try_into().unwrap()) as usize
}

/// A copy of the store with another byte in the third entry, whose checksum is right.
fn changed(from: &Path, start: usize, byte: usize, value: u8, with_head: bool) -> PathBuf {
    let name = format!("{byte}-{value}-{with_head}.maniac");
    let path = copy(from, &from.with_file_name(name), with_head);
    let mut bytes = std::fs::read(last_segment(&path)).unwrap();
    bytes[start + byte] = value;
    let sum = checksum(&bytes[start..start + HEAD_END]);
    bytes[start + HEAD_END..][..8].copy_from_slice(&sum.to_le_bytes());
    std::fs::write(last_segment(&path), bytes).unwrap();
    path
}

/// All files of a store, with their bytes.
fn files(dir: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let read = |path: PathBuf| {
        if path.is_dir() {
            files(&path)
        } else {
            BTreeMap::from([(path.clone(), std::fs::read(path).unwrap())])
        }
    };
    std::fs::read_dir(dir)
        .unwrap()
        .flat_map(|entry| read(entry.unwrap().path()))
        .collect()
}

/// Asserts that the store does not open, for this reason, and that no file was changed.
fn refused(path: &Path, reason: &str) {
    let before = files(path);
    let error = open_at(path)
        .err()
        .unwrap_or_else(|| panic!("{} opens", path.display()))
        .to_string();
    assert!(error.contains("needs a newer Maniac"), "{error}");
    assert!(error.contains(reason), "{error}");
    assert!(files(path) == before, "{} was touched", path.display());
}

#[test]
fn entries_of_an_unknown_kind_are_skipped_or_refused() {
    let dir = tempfile::tempdir().unwrap();
    let (path, start) = store(dir.path());

    for with_head in [false, true] {
        // An entry of an unknown kind below 128 takes its version and is skipped.
        for kind in [0, 100, 127] {
            let path = changed(&path, start, KIND, kind, with_head);
            let store = open_at(&path).unwrap();
            assert_eq!(
                (store.head(), store.refs().branch("main").unwrap().head),
                (Version(3), Version(2)),
                "kind {kind}"
            );
            assert_eq!(at(&store, BranchId::MAIN, 3), [1, 2]);
            let versions = store
                .entries(BranchId::MAIN, Version(0))
                .unwrap()
                .map(|entry| entry.unwrap().version.0);
            assert_eq!(versions.collect::<Vec<_>>(), [1, 2]);

            let version = commit(&store, BranchId::MAIN, &[(2, 9)]).unwrap();
            assert_eq!(version, Version(4));
            assert_eq!(
                store.checkpointer().run().unwrap(),
                None,
                "a checkpoint would lose what the entry says"
            );
            drop(store);
            std::fs::remove_file(path.join("HEAD")).unwrap();
            assert_eq!(at(&open_at(&path).unwrap(), BranchId::MAIN, 4), [1, 9]);
        }

        // Higher kinds, and unknown flags and forms, are refused.
        for kind in [130, 200, 255] {
            refused(
                &changed(&path, start, KIND, kind, with_head),
                &format!("an entry of kind {kind}"),
            );
        }
        refused(
            &changed(&path, start, FLAGS, 4 | 64, with_head),
            "an entry with flags 64",
        );
        refused(
            &changed(&path, start, FRAME_FORM, 7, with_head),
            "a page of form 7",
        );
        refused(
            &changed(&path, start, CHANGESET_FORM, 2, with_head),
            "a part of an entry of form 2",
        );
    }
}

/// Recovery reads the last segment alone.
#[test]
fn a_torn_tail_is_kept_after_a_segment_with_an_unknown_entry() {
    let dir = tempfile::tempdir().unwrap();
    let (path, start) = store(dir.path());
    let newer = [false, true].map(|with_head| changed(&path, start, KIND, 200, with_head));
    let store = open_at(&path).unwrap();
    store.log().end_segment(0).unwrap();
    let last = last_segment(&path);
    let torn = [std::fs::read(&last).unwrap(), vec![7; 50]].concat();

    for path in newer {
        let first = std::fs::File::options()
            .write(true)
            .open(last_segment(&path))
            .unwrap();
        first
            .set_len(
                std::fs::metadata(last.with_file_name(last_segment(&path).file_name().unwrap()))
                    .unwrap()
                    .len(),
            )
            .unwrap();
        std::fs::write(path.join("log").join(last.file_name().unwrap()), &torn).unwrap();
        refused(&path, "an entry of kind 200");
    }
}

/// An incomplete entry is truncated regardless of its kind.
#[test]
fn a_torn_entry_of_an_unknown_kind_is_cut_off() {
    let dir = tempfile::tempdir().unwrap();
    let (path, start) = store(dir.path());
    let path = changed(&path, start, KIND, 200, false);
    let segment = std::fs::File::options()
        .write(true)
        .open(last_segment(&path))
        .unwrap();
    segment.set_len(start as u64 + 200).unwrap();

    assert_eq!(at(&open_at(&path).unwrap(), BranchId::MAIN, 2), [1, 2]);
}

#[test]
fn a_newer_format_or_feature_is_refused_by_name() {
    let dir = tempfile::tempdir().unwrap();
    let (path, _) = store(dir.path());
    let segment = last_segment(&path);
    let bytes = std::fs::read(&segment).unwrap();
    let write = |at: usize, value: u8| {
        let mut bytes = bytes.clone();
        bytes[at] = value;
        let sum = checksum(&bytes[..56]);
        bytes[56..64].copy_from_slice(&sum.to_le_bytes());
        std::fs::write(&segment, bytes).unwrap();
    };

    write(4, 7);
    refused(
        &path,
        "written in format 7, and this one reads up to format 2",
    );

    write(41, 1);
    refused(&path, "features 0x100 of the format");

    write(4, 2);
    open_at(&path).unwrap();
}

/// A file of an older or a newer format is refused. That holds for a checkpoint even if the log is
/// complete, because the other build would miss writes that ignored it.
#[test]
fn each_file_of_another_format_is_refused_by_name() {
    let dir = tempfile::tempdir().unwrap();
    let key = KeyChoice::File(dir.path().join("key"));
    std::fs::write(dir.path().join("key"), [7; 32]).unwrap();
    for (name, key) in [("plain", KeyChoice::None), ("sealed", key)] {
        let options = || OpenOptions {
            create: true,
            ..OpenOptions::default()
        };
        let open = |path: &Path| Store::open_with(path, options(), &key);
        let path = dir.path().join(name).with_extension("maniac");
        let store = open(&path).unwrap();
        commit(&store, BranchId::MAIN, &[(1, 1)]).unwrap();
        store.checkpointer().run().unwrap().unwrap();
        drop(store);

        let directories = [
            path.clone(),
            path.join("log"),
            path.join("catalog"),
            path.join("chunks"),
        ];
        let files = directories
            .iter()
            .flat_map(|dir| std::fs::read_dir(dir).unwrap())
            .map(|entry| entry.unwrap().path());
        let has_format = |file: &PathBuf| {
            let name = file.file_name().unwrap().to_str().unwrap();
            // The copy of a manifest is read only where that is lost.
            name == "KEY"
                || (file.starts_with(path.join("catalog")) && name.ends_with(".manifest"))
                || name.ends_with(".pack")
                || name == "0000000000000001.wals"
        };
        let files: Vec<PathBuf> = files.filter(has_format).collect();
        assert_eq!(files.len(), if name == "plain" { 3 } else { 4 });

        let formats = [
            (1_u32, "has format 1, which precedes Maniac 0.1.0: export"),
            (99, "written in format 99"),
        ];
        for (file, (format, reason)) in files
            .iter()
            .flat_map(|file| formats.map(|format| (file, format)))
        {
            let whole = std::fs::read(file).unwrap();
            let mut other = whole.clone();
            other[4..8].copy_from_slice(&format.to_le_bytes());
            // The header of a pack or a segment ends with a checksum of its own.
            let has_header = file
                .extension()
                .is_some_and(|extension| extension == "pack" || extension == "wals");
            let end = if has_header { 64 } else { other.len() };
            let sum = checksum(&other[..end - 8]);
            other[end - 8..end].copy_from_slice(&sum.to_le_bytes());
            std::fs::write(file, &other).unwrap();

            let error = open(&path)
                .err()
                .unwrap_or_else(|| panic!("{} is passed over", file.display()));
            assert_eq!(error.kind(), Kind::NewerFormat, "{error}");
            let error = error.to_string();
            let name = file.strip_prefix(&path).unwrap();
            assert!(error.contains(name.to_str().unwrap()), "{error}");
            assert!(error.contains(reason), "{error}");
            assert!(
                std::fs::read(file).unwrap() == other,
                "{} was touched",
                file.display()
            );
            if !file.ends_with("KEY") {
                let issues = fsck(&path, OpenOptions::default(), &key).unwrap();
                assert!(
                    issues
                        .iter()
                        .any(|issue| issue.file == name && issue.reason.contains(reason)),
                    "{issues:?}"
                );
            }
            std::fs::write(file, &whole).unwrap();
        }

        open(&path).unwrap();
    }
}

#[test]
fn a_transaction_on_a_stale_base_takes_its_version_and_does_nothing() {
    let dir = tempfile::tempdir().unwrap();
    let (path, start) = store(dir.path());

    for with_head in [false, true] {
        let path = changed(&path, start, BASE, 1, with_head);
        let store = open_at(&path).unwrap();
        assert_eq!(
            (store.head(), store.refs().branch("main").unwrap().head),
            (Version(3), Version(2))
        );
        assert_eq!(at(&store, BranchId::MAIN, 3), [1, 2]);
        assert_eq!(
            store.entries(BranchId::MAIN, Version(0)).unwrap().count(),
            2
        );

        let version = commit(&store, BranchId::MAIN, &[(2, 9)]).unwrap();
        assert_eq!(version, Version(4));
        assert_eq!(at(&store, BranchId::MAIN, 4), [1, 9]);
    }
}

/// Returns the first byte of a page of `main` at a version.
fn fill_at(store: &Arc<Store>, version: u64, no: u32) -> u8 {
    let snapshot = store.snapshot(BranchId::MAIN, Version(version)).unwrap();
    snapshot.page(PageNo(no)).unwrap()[0]
}

#[test]
fn a_log_whose_beginning_is_gone_opens() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("s.maniac");
    let store = open_at(&path).unwrap();
    commit(&store, BranchId::MAIN, &[(1, 1), (5000, 1)]).unwrap();
    store.refs().create_branch("dev", "main", None).unwrap();
    store.refs().create_branch("lost", "main", None).unwrap();
    commit(&store, BranchId(1), &[(1, 2)]).unwrap();
    // So many pages have a segment to themselves.
    let many: Vec<_> = (1..=4200).map(|no| (no, 3)).collect();
    commit(&store, BranchId::MAIN, &many).unwrap();
    commit(&store, BranchId(1), &[(2, 4)]).unwrap();
    commit(&store, BranchId::MAIN, &[(2, 5)]).unwrap();
    drop(store);
    std::fs::remove_file(path.join("log/0000000000000001.wals")).unwrap();

    for with_head in [true, false] {
        let path = copy(
            &path,
            &dir.path().join(format!("copy-{with_head}")),
            with_head,
        );
        let store = open_at(&path).unwrap();
        assert_eq!(store.head(), Version(7));

        // Pages that the remaining log holds can be read, and the others cannot.
        let main = store.snapshot(BranchId::MAIN, Version(7)).unwrap();
        let first = |no| {
            main.page(PageNo(no))
                .map(|page| page[0])
                .map_err(|error| error.to_string())
        };
        assert_eq!((first(1), first(2), first(4200)), (Ok(3), Ok(5), Ok(3)));
        let error = first(5000).unwrap_err();
        assert!(
            error.contains("it was written before version 5, where the log begins"),
            "{error}"
        );
        assert_eq!(fill_at(&store, 5, 2), 3);

        // Its number is all that is left of a branch, besides what was written since.
        assert_eq!(
            store
                .refs()
                .branches()
                .unwrap()
                .iter()
                .map(|branch| &*branch.name)
                .collect::<Vec<_>>(),
            ["main", "#1"]
        );
        let dev = store.snapshot(BranchId(1), Version(7)).unwrap();
        assert_eq!(dev.page(PageNo(2)).unwrap()[0], 4);
        assert!(dev.page(PageNo(1)).is_err());
        for too_early in [Version(4), Version(1)] {
            let error = store
                .snapshot(BranchId::MAIN, too_early)
                .err()
                .unwrap()
                .to_string();
            assert!(error.contains("its history starts at 5"), "{error}");
        }

        // The store takes commits, but cannot make a checkpoint.
        let version = commit(&store, BranchId::MAIN, &[(7, 6)]).unwrap();
        assert_eq!(version, Version(8));
        let error = store.checkpointer().run().unwrap_err().to_string();
        assert!(error.contains("where the log begins"));
        assert!(
            store
                .snapshot(BranchId::MAIN, Version(8))
                .unwrap()
                .page(PageNo(5000))
                .is_err()
        );

        // The new commit is there after a recovery, and in a backup.
        drop(store);
        std::fs::remove_file(path.join("HEAD")).unwrap();
        let store = open_at(&path).unwrap();
        assert_eq!(fill_at(&store, 8, 7), 6);
        let backup = path.with_extension("backup");
        store.backup().create(&backup, &mut |_, _| true).unwrap();
        let store = open_at(&backup).unwrap();
        assert_eq!(fill_at(&store, 8, 7), 6);
    }
}
