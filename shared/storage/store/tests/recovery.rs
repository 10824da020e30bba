//! Recovery truncates only a torn tail. A flipped byte is reported, and never returned as data.

#![allow(
    clippy::disallowed_methods,
    reason = "tests access the real file system and clock"
)]

use crate::common::{at, commit, commit_on, copy, fills, last_segment, open, open_at, strided};
use maniac_base::{BranchId, PageNo, Version};
use maniac_store::{Commit, Durability, Payload, StoreError, Transaction};

/// Three versions; gives the path of the closed store and the length of its log at each version.
fn three_versions(dir: &tempfile::TempDir) -> (std::path::PathBuf, [u64; 4]) {
    let path = dir.path().join("s.maniac");
    let store = open(dir);
    let mut ends = [64, 0, 0, 0];
    for n in 1..=3_u8 {
        commit(&store, BranchId::MAIN, &[(1, n), (n.into(), n)]).unwrap();
        let entries: u64 = store
            .entries(BranchId::MAIN, Version(0))
            .unwrap()
            .map(|entry| entry.unwrap().bytes)
            .sum();
        ends[n as usize] = 64 + entries;
    }
    (path, ends)
}

#[test]
fn a_tail_torn_at_any_byte_is_cut_off() {
    let dir = tempfile::tempdir().unwrap();
    let (path, ends) = three_versions(&dir);

    for cut in strided(ends[2]..ends[3] - 1).chain([ends[3] - 1]) {
        for zeroes in [false, true] {
            let path = copy(&path, &dir.path().join(format!("cut{cut}{zeroes}")), false);
            let segment = std::fs::File::options()
                .write(true)
                .open(last_segment(&path))
                .unwrap();
            segment.set_len(cut).unwrap();
            if zeroes {
                segment.set_len(ends[3] + 4096).unwrap();
            }

            let store = open_at(&path).unwrap();
            assert_eq!(store.head(), Version(2), "cut at {cut}");

            let version = commit(&store, BranchId::MAIN, &[(1, 9)]).unwrap();
            assert_eq!(version, Version(3));
            drop(store);
            std::fs::remove_file(path.join("HEAD")).unwrap();
            assert_eq!(at(&open_at(&path).unwrap(), BranchId::MAIN, 3), [9, 2]);
        }
    }
}

/// With `with_head`, `HEAD` covers the last entry, so a flipped byte there is corruption too.
fn flip_every_byte(
    with_head: bool,
    from: impl Fn(&[u64; 4]) -> u64,
    to: impl Fn(&[u64; 4]) -> u64,
) {
    let dir = tempfile::tempdir().unwrap();
    let (path, ends) = three_versions(&dir);
    let good = std::fs::read(last_segment(&path)).unwrap();
    let read = |path: &std::path::Path| -> Result<Vec<Vec<u8>>, String> {
        let store = open_at(path).map_err(|error| error.to_string())?;
        let entries = store
            .entries(BranchId::MAIN, Version(0))
            .map_err(|error| error.to_string())?;
        let entries: Vec<_> = entries
            .collect::<Result<_, StoreError>>()
            .map_err(|error| error.to_string())?;
        assert!(
            entries
                .iter()
                .all(|entry| entry.changeset == b"rows" && entry.schema == b"schema")
        );
        (1..=3)
            .map(|n| {
                fills(
                    &store
                        .snapshot(BranchId::MAIN, Version(n))
                        .map_err(|error| error.to_string())?,
                )
            })
            .collect()
    };

    for byte in strided(from(&ends)..to(&ends)) {
        let path = copy(&path, &dir.path().join(format!("flip{byte}")), with_head);
        let mut bytes = good.clone();
        bytes[byte as usize] ^= 1 << (byte % 8);
        std::fs::write(last_segment(&path), &bytes).unwrap();
        let error = read(&path).expect_err(&format!("byte {byte} was flipped"));
        assert!(
            error.contains(".wals")
                || error.contains("not a Maniac store")
                || error.contains("format"),
            "{error}"
        );
    }
}

/// A machine that stops may have written a later entry to disk and not an earlier one, as long as
/// neither was synced.
#[test]
fn unsynced_data_may_have_holes() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(&dir);
    commit(&store, BranchId::MAIN, &[(1, 1)]).unwrap();
    let end = |store: &std::sync::Arc<maniac_store::Store>| -> u64 {
        64 + store
            .entries(BranchId::MAIN, Version(0))
            .unwrap()
            .map(|entry| entry.unwrap().bytes)
            .sum::<u64>()
    };
    let synced = end(&store);
    for n in 2..=4 {
        let base = store.snapshot(BranchId::MAIN, Version(n - 1)).unwrap();
        commit_on(base, &[(1, n as u8), (2, n as u8)], Durability::Off).unwrap();
    }
    drop(store);

    let path = copy(
        &dir.path().join("s.maniac"),
        &dir.path().join("holes"),
        false,
    );
    let segment = std::fs::File::options()
        .write(true)
        .open(last_segment(&path))
        .unwrap();
    std::os::unix::fs::FileExt::write_all_at(&segment, &[0; 300], synced).unwrap();

    let store = open_at(&path).unwrap();
    assert_eq!(store.head(), Version(1));
    let version = commit(&store, BranchId::MAIN, &[(1, 9)]).unwrap();
    assert_eq!(version, Version(2));
    assert_eq!(at(&store, BranchId::MAIN, 2), [9]);
}

/// `cp -r`, `tar` and `rsync` read one file after the other, while others write.
#[test]
fn a_copy_whose_head_is_newer_than_its_log_opens_where_the_log_ends() {
    let dir = tempfile::tempdir().unwrap();
    let (path, ends) = three_versions(&dir);

    for cut in (ends[2]..=ends[3]).step_by(8) {
        for zeroes in [false, true] {
            let path = copy(&path, &dir.path().join(format!("cut{cut}{zeroes}")), true);
            let segment = std::fs::File::options()
                .write(true)
                .open(last_segment(&path))
                .unwrap();
            segment.set_len(cut).unwrap();
            if zeroes {
                segment.set_len(ends[3] + 4096).unwrap();
            }

            // Files are copied page by page, so a copy never ends inside a header.
            let inside_header = cut > ends[2] && cut < ends[2] + 96;
            let store = match open_at(&path) {
                Err(error) if inside_header => {
                    assert!(
                        error.to_string().contains("but version 3 was durable"),
                        "cut at {cut}: {error}"
                    );
                    continue;
                }
                opened => {
                    opened.unwrap_or_else(|error| panic!("cut at {cut}, zeroes {zeroes}: {error}"))
                }
            };
            let expected = if cut == ends[3] { 3 } else { 2 };
            assert_eq!(store.head(), Version(expected), "cut at {cut}");
            let version = commit(&store, BranchId::MAIN, &[(1, 9)]).unwrap();
            assert_eq!(version, Version(expected + 1));
        }
    }
}

/// `tar` reads a file in multiples of 512 bytes, so the part that it read too early may end in the
/// middle of a page, and of a frame. A disk that has lost a sector leaves the same bytes.
#[test]
fn a_copy_with_a_hole_before_its_last_entry_is_refused_until_it_is_cut() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("s.maniac");
    let store = open(&dir);
    let mut lock = store.write_lock(BranchId::MAIN).unwrap();
    lock.acquire().unwrap();
    for version in 1..=3_u8 {
        let base = store.appender().snapshot_to_write(BranchId::MAIN).unwrap();
        let mut transaction = Transaction::new(base);
        let noise = |length: u32| -> Vec<u8> {
            let byte = |n: u32| (n * n % 251) as u8 ^ (n / 251) as u8 ^ version;
            (0..length).map(byte).collect()
        };
        transaction.write(PageNo(1), &noise(4096)).unwrap();
        let payload = Payload {
            changeset: noise(3000),
            ..Payload::default()
        };
        let commit = Commit {
            transaction: &transaction,
            lock: &lock,
            changed: &[PageNo(1)],
            payload: &payload,
        };
        store
            .commit(&[commit], Durability::Full, &mut |_, _| ())
            .unwrap();
    }
    let entries = store.entries(BranchId::MAIN, Version(0)).unwrap();
    let lengths: Vec<u64> = entries.map(|entry| entry.unwrap().bytes).collect();
    let start = 64 + lengths[0];
    let end = start + lengths[1];
    drop(lock);
    drop(store);

    for sector in start / 512..end / 512 {
        let from = start.max(sector * 512);
        let path = copy(&path, &dir.path().join(format!("hole{from}")), true);
        let segment = std::fs::File::options()
            .write(true)
            .open(last_segment(&path))
            .unwrap();
        let zeroes = vec![0; ((sector + 1) * 512 - from) as usize];
        std::os::unix::fs::FileExt::write_all_at(&segment, &zeroes, from).unwrap();

        let damaged = std::fs::read(last_segment(&path)).unwrap();
        let error = open_at(&path).err().unwrap().to_string();
        assert!(
            error.contains(&format!("cut this file to {start} bytes")),
            "{error}"
        );
        assert!(std::fs::read(last_segment(&path)).unwrap() == damaged);

        segment.set_len(start).unwrap();
        let store = open_at(&path).unwrap_or_else(|error| panic!("hole at {from}: {error}"));
        assert_eq!(store.head(), Version(1), "hole at {from}");
    }
}

/// A copy of a live store can miss one entry and have later ones. In the original, that is
/// corruption.
#[test]
fn a_copy_ends_where_an_entry_was_not_written_yet() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("s.maniac");
    let store = open(&dir);
    let mut ends = vec![64];
    for n in 1..=40_u8 {
        commit(&store, BranchId::MAIN, &[(1, n), (2, n)]).unwrap();
        ends.push(
            64 + store
                .entries(BranchId::MAIN, Version(0))
                .unwrap()
                .map(|entry| entry.unwrap().bytes)
                .sum::<u64>(),
        );
    }
    drop(store);

    for page in 1..ends[39] / 4096 - 1 {
        let hole = page * 4096;
        let last = ends.iter().rposition(|end| *end <= page * 4096).unwrap();
        for from in [ends[last], hole] {
            let path = copy(&path, &dir.path().join(format!("hole{from}")), true);
            let segment = std::fs::File::options()
                .write(true)
                .open(last_segment(&path))
                .unwrap();
            let zeroes = vec![0; (hole + 4096 - from) as usize];
            std::os::unix::fs::FileExt::write_all_at(&segment, &zeroes, from).unwrap();

            let in_place = copy(&path, &dir.path().join(format!("in place{from}")), false);
            let error = open_at(&in_place)
                .err()
                .expect("others came after it")
                .to_string();
            assert!(
                error.contains("the entry here is broken, but was durable"),
                "hole at {from}: {error}"
            );

            // Only a `HEAD` that is newer than the whole log shows that the store was in use.
            assert!(open_at(&path).is_err(), "hole at {from}");
            segment.set_len(ends[39]).unwrap();
            let store = open_at(&path).unwrap_or_else(|error| panic!("hole at {from}: {error}"));
            assert_eq!(store.head(), Version(last as u64), "hole at {from}");
            let version = commit(&store, BranchId::MAIN, &[(1, 99)]).unwrap();
            assert_eq!(version, Version(last as u64 + 1));
            assert_eq!(
                at(&store, BranchId::MAIN, last as u64 + 1),
                [99, last as u8]
            );
        }
    }
}

#[test]
fn a_byte_flipped_before_the_last_entry_is_reported() {
    flip_every_byte(false, |_| 0, |ends| ends[2]);
}

#[test]
fn a_byte_flipped_anywhere_is_named_while_the_head_knows_better() {
    flip_every_byte(true, |_| 0, |ends| ends[3]);
}

#[test]
fn a_partial_append_is_overwritten() {
    let dir = tempfile::tempdir().unwrap();
    let (path, ends) = three_versions(&dir);

    // Simulate a crash during an append: the flag in `HEAD` is set, and bytes follow the log's end.
    let mut head = std::fs::read(path.join("HEAD")).unwrap();
    head[96..100].copy_from_slice(&1_u32.to_le_bytes());
    std::fs::File::options()
        .write(true)
        .open(path.join("HEAD"))
        .and_then(|file| std::os::unix::fs::FileExt::write_all_at(&file, &head, 0))
        .unwrap();
    let segment = std::fs::File::options()
        .write(true)
        .open(last_segment(&path))
        .unwrap();
    std::os::unix::fs::FileExt::write_all_at(&segment, &[0x4d; 700], ends[3]).unwrap();

    let store = open_at(&path).unwrap();
    let version = commit(&store, BranchId::MAIN, &[(2, 7)]).unwrap();
    assert_eq!(version, Version(4));

    drop(store);
    std::fs::remove_file(path.join("HEAD")).unwrap();
    assert_eq!(at(&open_at(&path).unwrap(), BranchId::MAIN, 4), [3, 7, 3]);
}

#[test]
fn paths_that_are_not_stores_are_not_modified() {
    let dir = tempfile::tempdir().unwrap();
    std::fs::write(dir.path().join("notes.txt"), "mine").unwrap();

    let error = open_at(dir.path()).err().unwrap().to_string();
    assert!(error.contains("holds notes.txt"), "{error}");

    let error = open_at(&dir.path().join("notes.txt"))
        .err()
        .unwrap()
        .to_string();
    assert!(
        error.contains("it is a file, and a store is a directory"),
        "{error}"
    );

    let names: Vec<_> = std::fs::read_dir(dir.path())
        .unwrap()
        .map(|file| file.unwrap().file_name())
        .collect();
    assert_eq!(names, ["notes.txt"]);
}
