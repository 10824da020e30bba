//! Tables of inputs for the readers of SQLite's files. `sql-tests/tests/follow/followed_logs.py`
//! compares them with SQLite on random inputs.

mod truncation_tests;

use crate::files::app_file::{AppFile, FileRole};
use crate::files::database::DatabaseHeader;
use crate::rollback::journal_file::JournalFile;
use crate::wal::log_file::{End, WalFile};

/// SQLite 3.40 wrote these with pages of 512 bytes. The WAL has commits in its frames 2, 3 and 4,
/// and the journal has a record of page 2.
const WAL: &[u8] = include_bytes!("../fixtures/app.db-wal");
const JOURNAL: &[u8] = include_bytes!("../fixtures/app.db-journal");
const PAGE: usize = 512;

type Edit = fn(&mut Vec<u8>);

fn edited(bytes: &[u8], edit: Edit) -> Vec<u8> {
    let mut bytes = bytes.to_vec();
    edit(&mut bytes);
    bytes
}

fn open(role: FileRole, bytes: Vec<u8>) -> AppFile {
    let directory = tempfile::tempdir().unwrap();
    let database = directory.path().join("app.db");
    std::fs::write(role.path(&database), bytes).unwrap();
    AppFile::open(&database, role).unwrap().unwrap()
}

/// Returns the offset of a frame in the WAL. Frames are numbered from 1.
fn frame(number: usize) -> usize {
    32 + (number - 1) * (24 + PAGE)
}

#[test]
fn a_wal_ends_at_its_last_valid_commit() {
    let cases: [(&str, Edit, u32, bool); 8] = [
        ("intact", |_| (), 4, false),
        ("empty", Vec::clear, 0, false),
        (
            "a wrong checksum of the header",
            |wal| wal[24] ^= 1,
            0,
            false,
        ),
        (
            "an open transaction",
            |wal| wal.truncate(frame(2)),
            0,
            false,
        ),
        (
            "a frame of an earlier generation",
            |wal| wal[frame(3) + 8] ^= 1,
            2,
            false,
        ),
        (
            "a frame without a salt",
            |wal| wal[frame(3) + 8..][..8].fill(0),
            2,
            true,
        ),
        ("a changed page", |wal| wal[frame(4) + 100] ^= 1, 3, true),
        ("a torn frame", |wal| wal.truncate(frame(4) + 100), 3, true),
    ];
    for (name, edit, frames, has_invalid_commit) in cases {
        let wal = WalFile {
            file: open(FileRole::Wal, edited(WAL, edit)),
            page_size: PAGE,
        };

        let recovered = wal.recover(End::default()).unwrap();

        assert_eq!(
            (recovered.end.frames, recovered.has_invalid_commit),
            (frames, has_invalid_commit),
            "{name}"
        );
        assert_eq!(
            wal.count_commits(recovered.end).unwrap(),
            Some(frames.saturating_sub(1)),
            "{name}"
        );
    }
}

#[test]
fn a_journal_has_the_pages_of_its_valid_records() {
    let cases: [(&str, Edit, Option<&[u32]>); 6] = [
        ("intact", |_| (), Some(&[2])),
        ("truncated by a commit", Vec::clear, Some(&[])),
        ("not synced", |journal| journal[..12].fill(0), Some(&[])),
        (
            "a wrong checksum",
            |journal| *journal.last_mut().unwrap() ^= 1,
            Some(&[]),
        ),
        (
            "fewer records than its count",
            |journal| journal[8..12].copy_from_slice(&[0, 0, 0, 2]),
            None,
        ),
        ("another page size", |journal| journal[26] = 4, None),
    ];
    for (name, edit, pages) in cases {
        let mut journal = JournalFile::new(open(FileRole::Journal, edited(JOURNAL, edit)), PAGE);
        let is_valid = journal.refresh().unwrap();
        assert_eq!(
            is_valid.then(|| Vec::from_iter(journal.pages())).as_deref(),
            pages,
            "{name}"
        );
    }
}

#[test]
fn a_header_is_read_or_refused_with_a_reason() {
    let cases: [(Edit, &str); 6] = [
        (|_| (), "512 Some(2)"),
        (
            |page| page[16..18].copy_from_slice(&[0, 1]),
            "65536 Some(2)",
        ),
        (|page| page[95] ^= 1, "512 None"),
        (|page| page[0] = 0, "not an SQLite database"),
        (|page| page[19] = 3, "wal2"),
        (|page| page[100] = 77, "plaintext header"),
    ];
    for (edit, expected) in cases {
        let outcome = match DatabaseHeader::parse(&edited(&WAL[frame(1) + 24..], edit)) {
            Ok(header) => format!("{} {:?}", header.page_size, header.page_count),
            Err(reason) => reason.to_owned(),
        };

        assert!(outcome.contains(expected), "{outcome}");
    }
}
