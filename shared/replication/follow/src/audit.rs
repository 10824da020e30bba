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

use crate::capture::FileCapture;
use crate::error::{FollowError, Result};
use crate::files::app_file::{AppFile, Role};
use crate::files::database::{DatabaseFile, DatabaseHeader};
use crate::rollback::freelist::parse_trunk;
use crate::rollback::journal_file::MAGIC;
use crate::wal::log_file::WalFile;

const CONFIRMATIONS: u32 = 5;
const PAUSE: Duration = Duration::from_millis(20);
const TIMEOUT: Duration = Duration::from_secs(60);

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
    let capture = FileCapture::start(store, file, false)?;
    // The checksums in the file and in the store of each page that has differed in every round.
    let mut suspects: Option<BTreeMap<u32, [u64; 2]>> = None;
    let mut confirmations = 0;
    let mut deadline = None;
    while confirmations < CONFIRMATIONS && !suspects.as_ref().is_some_and(BTreeMap::is_empty) {
        capture.catch_up(TIMEOUT, &mut |_, _| progress(0, 0))?;
        let database = DatabaseFile::open(file)?;
        let (_, head) = store.newest_snapshot(BranchId::MAIN)?;
        let Some(format) = database.header()? else {
            return Ok(None);
        };
        let skipped = skipped_pages(file, &head)?;
        let was_written = is_being_written(&database, &format)?;
        let mut page = vec![0; format.page_size];
        let mut differing = BTreeMap::new();
        let is_open = |no: &u32| {
            suspects.as_ref().is_none_or(|pages| pages.contains_key(no)) && !skipped.contains(no)
        };
        for no in (2..=head.page_count()).filter(is_open) {
            if no % 256 == 0 && !progress(format.offset(no), format.offset(head.page_count())) {
                return Err(FollowError::Interrupted);
            }
            let length = database.file.read(&mut page, format.offset(no))?;
            page[length..].fill(0);
            let stored = head.page(PageNo(no)).map_err(ConnectionError::from)?;
            if !stored.starts_with(&page[..format.usable_size]) {
                differing.insert(no, [checksum(&page), checksum(&stored)]);
            }
        }
        differing.retain(|no, sums| suspects.as_ref().is_none_or(|pages| pages[no] == *sums));
        suspects = Some(differing);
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
fn is_being_written(database: &DatabaseFile, format: &DatabaseHeader) -> Result<bool> {
    let journal = AppFile::open(&database.file.path, Role::Journal)?
        .map(|journal| journal.read_array(0))
        .transpose()?;
    Ok(journal.flatten() == Some(MAGIC)
        || (!format.is_wal && database.lock()? == Some(LockMode::Exclusive)))
}

/// Returns the pages of the WAL, and the free pages, which a rollback does not restore.
fn skipped_pages(file: &Path, head: &Snapshot) -> Result<BTreeSet<u32>> {
    let wal = AppFile::open(file, Role::Wal)?.map(|file| {
        WalFile {
            file,
            page_size: head.page_size(),
        }
        .page_numbers()
    });
    let mut pages = wal.transpose()?.unwrap_or_default();
    let mut trunks = BTreeSet::new();
    let read = |no| head.page(PageNo(no)).map_err(ConnectionError::from);
    let header = (head.page_count() > 0).then(|| read(1)).transpose()?;
    let mut trunk = header
        .and_then(|page| DatabaseHeader::parse(&page).ok())
        .map_or(0, |header| header.first_trunk);
    while trunk != 0 && trunks.insert(trunk) {
        let page = read(trunk)?;
        let Some((next, leaves)) = parse_trunk(&page, head.page_count()) else {
            break;
        };
        pages.extend(leaves);
        trunk = next;
    }
    Ok(pages)
}
