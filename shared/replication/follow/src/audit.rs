//! Compares a followed file with its store from any process, without a lock.
//!
//! A page may differ because it is being written. It counts only if it differs in the same way
//! after the capture has caught up several times.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use maniac_base::{BranchId, PageNo, PageSource, checksum};
use maniac_connection::ConnectionError;
use maniac_disk::os::LockMode;
use maniac_store::{Snapshot, Store};

use crate::capture::{FileCapture, OtherContent};
use crate::error::{FollowError, Result};
use crate::files::app_file::{AppFile, FileRole};
use crate::files::database::{DatabaseFile, DatabaseHeader};
use crate::rollback::freelist::parse_trunk;
use crate::rollback::journal_file::MAGIC;
use crate::wal::log_file::WalFile;

const CONFIRMATIONS: u32 = 5;
const PAUSE: Duration = Duration::from_millis(20);
const TIMEOUT: Duration = Duration::from_secs(60);
/// Progress is reported once for this many pages.
const PAGES_PER_REPORT: u32 = 256;

/// The checksums of a page that differs. If they change, the page is being written.
#[derive(PartialEq)]
struct Difference {
    in_file: u64,
    in_store: u64,
}

/// Returns the first page in which `file` differs from the store that follows it. The header's
/// page, free pages and pages that are in the WAL are not compared. `progress` receives the
/// compared and the total bytes.
///
/// # Errors
/// `Busy` if a transaction hides the file's content for a minute, `Interrupted` if `progress`
/// returns false, or an error of [`FileCapture::catch_up`].
pub fn first_difference(
    store: &Arc<Store>,
    file: &Path,
    progress: &dyn Fn(u64, u64) -> bool,
) -> Result<Option<PageNo>> {
    // `false` refuses a store that has other content, instead of replacing that.
    let capture = FileCapture::start(store, file, OtherContent::Refuse)?;
    // The pages that have differed in the same way in every round, or `None` before the first one.
    let mut suspects: Option<BTreeMap<u32, Difference>> = None;
    let mut confirmations = 0;
    let mut deadline = None;
    while confirmations < CONFIRMATIONS && !suspects.as_ref().is_some_and(BTreeMap::is_empty) {
        capture.catch_up(TIMEOUT, &mut |_, _| progress(0, 0))?;
        let database = DatabaseFile::open(file)?;
        let (_, head) = store.newest_snapshot(BranchId::MAIN)?;
        let Some(format) = database.header()? else {
            // An empty file has no page that could differ.
            return Ok(None);
        };
        let skipped = skipped_pages(file, &head)?;
        let was_written = is_being_written(&database, &format)?;

        // The first round compares all pages, and later rounds only the suspects.
        let mut page = vec![0; format.page_size];
        let mut differing = BTreeMap::new();
        let needs_comparison = |no: &u32| {
            suspects.as_ref().is_none_or(|pages| pages.contains_key(no)) && !skipped.contains(no)
        };
        // Page 1 has the header, and is left out.
        for no in (2..=head.page_count()).filter(needs_comparison) {
            if no % PAGES_PER_REPORT == 0
                && !progress(format.offset(no), format.offset(head.page_count()))
            {
                return Err(FollowError::Interrupted);
            }
            let length = database.file.read(&mut page, format.offset(no))?;
            // SQLite reads zeroes beyond the end of the file.
            page[length..].fill(0);
            let stored = head.page(PageNo(no)).map_err(ConnectionError::from)?;
            if !stored.starts_with(&page[..format.usable_size]) {
                differing.insert(
                    no,
                    Difference {
                        in_file: checksum(&page),
                        in_store: checksum(&stored),
                    },
                );
            }
        }
        differing.retain(|no, difference| {
            suspects
                .as_ref()
                .is_none_or(|pages| pages[no] == *difference)
        });
        suspects = Some(differing);

        // A round confirms the suspects only if no transaction was writing before or after it.
        if !was_written && !is_being_written(&database, &format)? {
            confirmations += 1;
        } else if Instant::now() > *deadline.get_or_insert_with(|| Instant::now() + TIMEOUT) {
            return Err(database.busy("a transaction has been writing to it for a minute"));
        }
        store.disk().sleep(PAUSE);
    }
    Ok(suspects.and_then(|pages| pages.into_keys().next().map(PageNo)))
}

/// Returns true if the file may hold pages that are not committed.
pub(crate) fn is_being_written(database: &DatabaseFile, format: &DatabaseHeader) -> Result<bool> {
    // A journal gets its magic when it is synced, just before the database is written.
    if let Some(journal) = AppFile::open(&database.file.path, FileRole::Journal)?
        && journal.read_array(0)? == Some(MAGIC)
    {
        return Ok(true);
    }
    Ok(!format.is_wal && database.lock()? == Some(LockMode::Exclusive))
}

/// Returns the pages of the WAL, and the free pages, which a rollback does not restore.
fn skipped_pages(file: &Path, head: &Snapshot) -> Result<BTreeSet<u32>> {
    let mut pages = match AppFile::open(file, FileRole::Wal)? {
        Some(file) => WalFile {
            file,
            page_size: head.page_size(),
        }
        .page_numbers()?,
        None => BTreeSet::new(),
    };
    pages.extend(free_pages(head)?);
    Ok(pages)
}

/// Returns the leaves of the freelist, whose content has no meaning.
pub(crate) fn free_pages(head: &Snapshot) -> Result<BTreeSet<u32>> {
    let mut pages = BTreeSet::new();
    if head.page_count() == 0 {
        return Ok(pages);
    }

    // Walk the freelist. A corrupt one may have a cycle, so visit each trunk page only once.
    let read = |no| head.page(PageNo(no)).map_err(ConnectionError::from);
    let mut trunk = DatabaseHeader::parse(&read(1)?).map_or(0, |header| header.first_trunk);
    let mut visited_trunks = BTreeSet::new();
    while trunk != 0 && visited_trunks.insert(trunk) {
        let page = read(trunk)?;
        let Some((next, leaves)) = parse_trunk(&page, head.page_count()) else {
            break;
        };
        pages.extend(leaves);
        trunk = next;
    }
    Ok(pages)
}
