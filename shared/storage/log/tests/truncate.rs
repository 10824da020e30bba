//! Truncates and purges a log.

#![allow(
    clippy::disallowed_methods,
    reason = "tests access the real file system and clock"
)]

use std::borrow::Cow;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use maniac_base::{BranchId, PageNo, Term, Version};
use maniac_disk::Disk;
use maniac_disk::os::Os;
use maniac_log::{
    AppendedRange, Durability, EntryKind, Form, Log, LogError, NewEntry, Proposal, Stored,
};

/// Creates a store's directory with an empty log, and returns its path.
fn create(dir: &Path) -> PathBuf {
    let path = dir.join("s.maniac");
    let disk: Arc<dyn Disk> = Arc::new(Os);
    disk.create_directory(&path).unwrap();
    maniac_log::create_log(&disk, &path, None).unwrap();
    path
}

fn open(path: &Path) -> Arc<Log> {
    Arc::new(Log::open(Arc::new(Os), path.to_owned(), None).unwrap())
}

/// Appends an entry of so many pages of 64 KiB, all of one byte. It is on disk when it is
/// published.
fn append(log: &Arc<Log>, term: u64, pages: u32, fill: u8) -> AppendedRange {
    let image = vec![fill; 65536];
    let frames: Vec<_> = (1..=pages)
        .map(|no| (PageNo(no), Stored::new(Form::Image, 65536)))
        .collect();
    log.append::<LogError>(Durability::Full, || {
        let new_entry = NewEntry {
            kind: EntryKind::Transaction,
            term: Term(term),
            branch: BranchId::MAIN,
            base: Version(0),
            page_size: 65536,
            page_count: pages,
            pages: &frames,
            stored: Box::new(|_| Ok(Cow::Borrowed(&image))),
            schema: &[],
            changeset: &[],
            derived: false,
            fast_forward: false,
            note: Cow::Borrowed(&[]),
        };
        Ok(Proposal {
            entries: vec![(new_entry, None)],
            time_ms: 0,
        })
    })
    .unwrap()
}

/// Returns the version, the term and the first page's fill of each entry.
fn entries(log: &Arc<Log>) -> Vec<(u64, u64, u8)> {
    let (log_reader, mut cursor) = log.reader().unwrap();
    let mut last = log.start().unwrap();
    let mut entries = Vec::new();
    while last < log.head().written() {
        let entry = log_reader.read(last, &mut cursor).unwrap();
        entry.check_all().unwrap();
        let header = entry.header;
        entries.push((
            header.version.0,
            header.term.0,
            entry.bytes().unwrap()[header.frames_start() as usize],
        ));
        cursor.offset += header.length;
        last = header.version;
    }
    entries
}

/// Removes `HEAD` and opens the log, which must then be recovered from its segments.
fn without_head(path: &Path) -> Arc<Log> {
    std::fs::remove_file(path.join("HEAD")).unwrap();
    open(path)
}

#[test]
fn truncation_is_not_reported_as_corruption() {
    for cut in 1..=5 {
        // With pages of 64 KiB, 600 of them and 500 don't fit into one segment.
        for (pages, with_head) in [
            ([1; 6], true),
            ([1; 6], false),
            ([600, 1, 500, 1, 600, 1], false),
        ] {
            let dir = tempfile::tempdir().unwrap();
            let path = create(dir.path());
            let log = open(&path);
            let written: Vec<AppendedRange> =
                (0..6).map(|n| append(&log, 1, pages[n], n as u8)).collect();
            log.publish(Durability::Full, &written[0]).unwrap();
            // All entries become durable, but not visible.
            log.durable_to(Version(6), log.truncations()).unwrap();
            let truncations = log.truncations();

            log.replica().truncate_after(Version(cut)).unwrap();

            assert!(log.head().is_lost(Version(cut + 1), truncations));
            assert!(!log.head().is_lost(Version(cut), truncations));
            assert_eq!(log.head().durable(), Version(cut));
            let kept: Vec<_> = (1..=cut).map(|n| (n, 1, n as u8 - 1)).collect();
            assert_eq!(entries(&log), kept);

            // The log opens again with the same entries, and takes one of a later term.
            drop(log);
            let log = if with_head {
                open(&path)
            } else {
                without_head(&path)
            };
            assert_eq!(entries(&log), kept, "cut behind {cut}");
            let last = append(&log, 2, 3, 9);
            log.publish(Durability::Full, &last).unwrap();
            drop(log);
            let all: Vec<_> = kept.into_iter().chain([(cut + 1, 2, 9)]).collect();
            assert_eq!(entries(&without_head(&path)), all);
        }
    }
}

#[test]
fn visible_entries_cannot_be_truncated() {
    let dir = tempfile::tempdir().unwrap();
    let path = create(dir.path());
    let log = open(&path);
    for fill in 1..=3 {
        let written = append(&log, 0, 1, fill);
        log.publish(Durability::Full, &written).unwrap();
    }

    let error = log
        .replica()
        .truncate_after(Version(2))
        .unwrap_err()
        .to_string();

    assert!(
        error.contains("version 3 is already visible to readers"),
        "{error}"
    );

    log.replica().truncate_after(Version(3)).unwrap();
    assert_eq!(entries(&log).len(), 3);
}

#[test]
fn purge_removes_whole_segments() {
    let dir = tempfile::tempdir().unwrap();
    let path = create(dir.path());
    let log = open(&path);
    for fill in 1..=6 {
        let written = append(&log, 0, 600, fill);
        log.publish(Durability::Full, &written).unwrap();
    }

    // Each has a segment to itself.
    let (log_reader, cursor) = log.reader().unwrap();
    let purged = log.purge(Version(1)).unwrap();
    assert_eq!(purged, 0);
    let purged = log.purge(Version(4)).unwrap();
    assert_eq!(purged, 3);

    // An open reader can still read purged segments.
    assert_eq!(
        log_reader
            .segment(0)
            .entry(cursor.offset)
            .unwrap()
            .header
            .version,
        Version(1)
    );
    assert_eq!(entries(&open(&path)), [(4, 0, 4), (5, 0, 5), (6, 0, 6)]);

    // The last segment always stays, and the log continues after it.
    let purged = log.purge(Version(100)).unwrap();
    assert_eq!(purged, 2);
    drop((log_reader, log));
    let log = without_head(&path);
    assert_eq!(log.start().unwrap(), Version(5));
    assert_eq!(entries(&log), [(6, 0, 6)]);
    let written = append(&log, 0, 1, 7);
    log.publish(Durability::Full, &written).unwrap();
    drop(log);
    assert_eq!(entries(&without_head(&path)), [(6, 0, 6), (7, 0, 7)]);
}

#[test]
fn a_reader_detects_a_reset() {
    let dir = tempfile::tempdir().unwrap();
    let path = create(dir.path());
    let log = open(&path);
    let (log_reader, mut cursor) = log.reader().unwrap();
    let first = path.join("log/0000000000000001.wals");
    let empty = std::fs::read(&first).unwrap()[..64].to_vec();

    log.replica().reset_after(Version(5)).unwrap();

    for is_left in [false, true] {
        if is_left {
            // This state exists briefly during a reset, and remains if the process is killed.
            std::fs::write(&first, &empty).unwrap();
        }
        let read = log_reader
            .read(Version(0), &mut cursor)
            .map(|entry| entry.header);
        assert!(matches!(read, Err(LogError::Purged { .. })), "{read:?}");
    }
}
