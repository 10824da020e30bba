//! Truncates a file between the polls of a comparison, before the kernel reports that.

use std::fs;
use std::sync::Arc;

use maniac_base::{PageNo, PageSource};
use maniac_disk::Open;
use maniac_store::KeyChoice;

use super::{PAGE, WAL, frame};
use crate::files::app_file::{FileRole, u32_at};
use crate::files::database::DatabaseFile;
use crate::files::events::FileEvents;
use crate::open_store;
use crate::poll::{CHUNK_BYTES, Poll};
use crate::recorder::Recorder;
use crate::resume::baseline::{Baseline, CommonPages, FileStamp};
use crate::session::Session;
use crate::status_file::StatusFile;
use crate::wal::log_file::checksum;

/// A comparison reads this many pages in two polls.
const PAGES: u32 = (CHUNK_BYTES / PAGE) as u32 + 8;

#[derive(Clone, Copy, PartialEq)]
enum Scenario {
    Rollback,
    WithoutWal,
    /// The WAL has one commit, with this number of pages.
    Wal(u32),
    Resumed,
}

/// Returns the two pages of the fixture, followed by unused pages that consist of `filler`.
fn database(scenario: Scenario, filler: u8) -> Vec<u8> {
    let mut bytes = [1, 2].map(|no| &WAL[frame(no) + 24..][..PAGE]).concat();
    bytes[18..20].fill(if scenario == Scenario::Rollback { 1 } else { 2 });
    bytes[28..32].copy_from_slice(&PAGES.to_be_bytes());
    bytes.resize(PAGES as usize * PAGE, filler);
    bytes
}

/// Returns a WAL that commits page 2.
fn wal(page_count: u32) -> Vec<u8> {
    let mut commit = WAL[frame(2)..frame(3)].to_vec();
    commit[4..8].copy_from_slice(&page_count.to_be_bytes());
    let sum = checksum(
        [24, 28].map(|at| u32_at(WAL, at)),
        &[&commit[..8], &commit[24..]].concat(),
        u32::from_le_bytes,
    );
    commit[16..24].copy_from_slice(sum.map(u32::to_be_bytes).as_flattened());
    [&WAL[..frame(1)], &commit].concat()
}

/// Records a file with the filler 1, and then compares one with the filler 2, which is truncated to
/// `pages` after `polls`. Returns the size of the branch, and the fillers that it has.
fn compare(scenario: Scenario, polls: usize, pages: u32) -> (u32, Vec<u8>) {
    let directory = tempfile::tempdir().unwrap();
    let [path, link, store] = ["app.db", "link", "store"].map(|name| directory.path().join(name));
    fs::write(&path, database(scenario, 1)).unwrap();
    // A change through another name raises no event for the database.
    fs::hard_link(&path, &link).unwrap();
    let store = open_store(&path, &store, &KeyChoice::default()).unwrap();
    let status = Arc::new(StatusFile::open(&store, Open::Create).unwrap());
    let mut events = FileEvents::new(&path, &status.path, Arc::new(|_| ()));
    let mut recorder = Recorder::new(&store, status).unwrap();
    let mut session = Session::open(&store, &mut events, None, None).unwrap();
    while matches!(session.poll(&mut events, &mut recorder), Ok(Poll::Deferred)) {}

    // Replace the file, and compare it with the branch in a new session.
    fs::write(&path, database(scenario, 2)).unwrap();
    if let Scenario::Wal(page_count) = scenario {
        fs::write(FileRole::Wal.path(&path), wal(page_count)).unwrap();
    }
    let baseline = (scenario == Scenario::Resumed).then(|| Baseline {
        stamp: FileStamp::read(&DatabaseFile::open(&path).unwrap())
            .unwrap()
            .0,
        pages: CommonPages {
            last: PAGES,
            except: (3..=PAGES).collect(),
            backfilled: 0,
        },
    });
    session = Session::open(&store, &mut events, None, baseline).unwrap();
    for poll in 0.. {
        if poll == polls && pages < PAGES {
            fs::File::options()
                .write(true)
                .open(&link)
                .unwrap()
                .set_len(u64::from(pages) * PAGE as u64)
                .unwrap();
        }
        if !matches!(session.poll(&mut events, &mut recorder), Ok(Poll::Deferred)) {
            break;
        }
    }

    let head = recorder.head();
    let mut fillers: Vec<u8> = (3..=head.page_count())
        .map(|no| head.page(PageNo(no)).unwrap()[0])
        .collect();
    fillers.dedup();
    (head.page_count(), fillers)
}

fn assert_truncation_is_no_version(scenario: Scenario) {
    assert_eq!(compare(scenario, 0, PAGES), (PAGES, vec![2]));
    for (polls, pages) in [(0, 0), (1, 0), (1, PAGES - 4)] {
        assert_eq!(
            compare(scenario, polls, pages),
            (PAGES, vec![1]),
            "{pages} pages after {polls} polls"
        );
    }
}

#[test]
fn is_no_version_with_a_rollback_journal() {
    assert_truncation_is_no_version(Scenario::Rollback);
}

#[test]
fn is_no_version_without_a_wal() {
    assert_truncation_is_no_version(Scenario::WithoutWal);
}

#[test]
fn is_no_version_beside_a_wal() {
    assert_truncation_is_no_version(Scenario::Wal(PAGES));
}

#[test]
fn is_no_version_after_a_restart() {
    assert_truncation_is_no_version(Scenario::Resumed);
}

#[test]
fn a_commit_explains_a_short_file() {
    assert_eq!(
        compare(Scenario::Wal(PAGES - 4), 1, PAGES - 4),
        (PAGES - 4, vec![2])
    );
    assert_eq!(
        compare(Scenario::Wal(PAGES + 1), 0, PAGES),
        (PAGES + 1, vec![2, 0])
    );
}
