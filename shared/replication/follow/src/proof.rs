//! Proves that the store of a followed file has every commit of that file
//! (docs/design/jobs.md#current-stores).
//!
//! ```text
//!   the store follows no file ──────────────────> it is current by definition
//!   a capture runs ── the caller may write ─────> ask it to catch up
//!                  └─ the caller may only read ─> wait for its next periodic check
//!   no capture runs ────────────────────────────> compare the file's pages with the store's
//! ```

use std::collections::{BTreeMap, HashMap};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use maniac_base::{BranchId, PageNo, PageSource, StoreId, Version};
use maniac_connection::ConnectionError;
use maniac_disk::Open;
use maniac_disk::os::ProcessLocal;
use maniac_store::{Snapshot, Store};
use parking_lot::Mutex;

use crate::audit::{free_pages, is_being_written};
use crate::capture::{default_store, is_plain_file, wait};
use crate::error::{FollowError, Result};
use crate::files::app_file::{AppFile, FileRole};
use crate::files::database::{DatabaseFile, DatabaseHeader};
use crate::fingerprint::FileFingerprint;
use crate::status_file::{StatusFile, is_running};
use crate::wal::log_file::{End, WalFile};

const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// An idle capture checks its file only every two seconds, so a reader waits at least this long.
const MIN_CHECK_TIMEOUT: Duration = Duration::from_secs(5);

/// The last successful comparison of each store, by its directory. It spares the next one until the
/// file or the store changes.
static COMPARED: ProcessLocal<Mutex<HashMap<PathBuf, Compared>>> =
    ProcessLocal::new(Mutex::default);

struct Compared {
    store_id: StoreId,
    head: Version,
    file: FileFingerprint,
}

/// Returns once the store's main branch has every transaction that was committed to its followed
/// file before the call. It returns at once if the store follows no file, or no longer does.
///
/// It needs no write access, and never starts a capture. `timeout` limits the time for which a
/// running capture may make no progress.
///
/// # Errors
/// `NotProvable` if no capture runs, and the file differs from the store or cannot be read.
/// Otherwise as for [`FileCapture::catch_up`](crate::FileCapture::catch_up).
pub fn prove_current(store: &Arc<Store>, timeout: Duration) -> Result<()> {
    let Some(recorded) = store.followed_file().path()? else {
        return Ok(());
    };
    if is_running(store)? {
        let has_answered = if StatusFile::is_read_only(store) {
            await_check(store, timeout.max(MIN_CHECK_TIMEOUT))?
        } else {
            wait(store, timeout, &mut |_, _| true, &|| is_running(store))?
        };
        if has_answered {
            return Ok(());
        }
    }

    let file = file_beside(store).unwrap_or(recorded);
    let reason = match is_equal(store, &file) {
        Ok(true) => return Ok(()),
        Ok(false) => "has changed since it was last recorded".to_owned(),
        Err(_) if !is_plain_file(&file) => "is missing or out of this user's reach".to_owned(),
        Err(error) => format!("cannot be compared with it ({error})"),
    };
    Err(FollowError::NotProvable {
        store: store.path().to_owned(),
        file,
        reason,
    })
}

/// Returns the file whose default store this is. If their directory has been moved, copied or
/// mounted elsewhere, a capture would follow that file too, and not the recorded path.
fn file_beside(store: &Store) -> Option<PathBuf> {
    let file = store.path().with_extension("");
    (is_plain_file(&file) && default_store(&file) == store.path()).then_some(file)
}

/// Waits until the capture has finished a check that it has begun after this call. Returns false if
/// it ends before that.
fn await_check(store: &Store, timeout: Duration) -> Result<bool> {
    let file = StatusFile::open(store, Open::Read)?;
    let first = file.read()?;
    let mut earlier = file.read()?;
    let mut progressed_at = Instant::now();
    while is_running(store)? {
        let status = file.read()?;
        if let Some(error) = status.error {
            return Err(error);
        }
        // The first condition rejects a value from before the machine's restart.
        if status.current_as_of_ns != first.current_as_of_ns
            && status.current_as_of_ns > first.heartbeat_ns
        {
            return Ok(true);
        }

        if status.has_advanced_since(&earlier) {
            earlier = status;
            progressed_at = Instant::now();
        } else if progressed_at.elapsed() >= timeout {
            return Err(FollowError::Timeout {
                store: store.path().to_owned(),
            });
        }
        store.disk().sleep(POLL_INTERVAL);
    }
    Ok(false)
}

/// Returns true if the committed content of `file` is that of the store's main branch.
fn is_equal(store: &Arc<Store>, file: &Path) -> Result<bool> {
    let head = store.branch_head(BranchId::MAIN)?;
    let is_known = COMPARED.lock().get(store.path()).is_some_and(|compared| {
        compared.store_id == store.id() && compared.head == head && compared.file.is_current()
    });
    if is_known {
        return Ok(true);
    }

    let fingerprint = FileFingerprint::take(file);
    let (_, snapshot) = store.newest_snapshot(BranchId::MAIN)?;
    let is_equal = has_same_pages(file, &snapshot)?;
    snapshot.release();
    if is_equal && let Some(file) = fingerprint {
        let compared = Compared {
            store_id: store.id(),
            head,
            file,
        };
        COMPARED.lock().insert(store.path().to_owned(), compared);
    }
    Ok(is_equal)
}

/// Compares all pages but the free ones, without a lock. The WAL is read first, so that a page
/// which a checkpoint moves meanwhile is seen in one of the two files.
fn has_same_pages(file: &Path, head: &Snapshot) -> Result<bool> {
    let database = DatabaseFile::open(file)?;
    let Some(header) = database.header()? else {
        return Ok(head.page_count() == 0);
    };
    if header.page_size != head.page_size() || is_being_written(&database, &header)? {
        return Ok(false);
    }
    let Some(wal) = compare_wal(file, &header, head)? else {
        return Ok(false);
    };
    let page_count = match wal.page_count.or(header.page_count) {
        Some(count) => count,
        None => database.stored_pages(header.page_size)?,
    };
    if page_count != head.page_count() {
        return Ok(false);
    }

    let free = free_pages(head)?;
    let mut page = vec![0; header.page_size];
    for no in (1..=page_count).filter(|no| !free.contains(no)) {
        let is_same = match wal.is_same.get(&no) {
            Some(is_same) => *is_same,
            None => {
                let length = database.file.read(&mut page, header.offset(no))?;
                // SQLite reads zeroes beyond the end of the file.
                page[length..].fill(0);
                is_same_page(&header, PageNo(no), &page, head)?
            }
        };
        if !is_same {
            return Ok(false);
        }
    }
    Ok(true)
}

/// How the committed frames of a WAL compare with a store.
#[derive(Default)]
struct WalComparison {
    /// For each page, whether its newest frame equals the stored page.
    is_same: BTreeMap<u32, bool>,
    /// The size of the database after the last commit, if there is one.
    page_count: Option<u32>,
}

/// Returns `None` if the WAL is being written, so that its commits are unknown.
fn compare_wal(
    database: &Path,
    header: &DatabaseHeader,
    head: &Snapshot,
) -> Result<Option<WalComparison>> {
    let mut comparison = WalComparison::default();
    let Some(file) = AppFile::open(database, FileRole::Wal)? else {
        return Ok(Some(comparison));
    };
    let wal = WalFile {
        file,
        page_size: header.page_size,
    };
    let recovery = wal.recover(End::default())?;
    if recovery.has_invalid_commit {
        return Ok(None);
    }

    let mut next = 0;
    while next < recovery.end.frames {
        let Some(frames) = wal.read(next, recovery.end)? else {
            return Ok(None);
        };
        for frame in frames.iter() {
            let no = frame.page_no();
            let is_same =
                no.0 <= head.page_count() && is_same_page(header, no, frame.page(), head)?;
            comparison.is_same.insert(no.0, is_same);
            comparison.page_count = frame.commit_size().or(comparison.page_count);
        }
        next += frames.len();
    }
    Ok(Some(comparison))
}

fn is_same_page(header: &DatabaseHeader, no: PageNo, page: &[u8], head: &Snapshot) -> Result<bool> {
    let stored = head.page(no).map_err(ConnectionError::from)?;
    let end = header.usable_size;
    if no != PageNo(1) {
        return Ok(stored[..end] == page[..end]);
    }
    // A store has its own values for the journal mode, the counters, the schema cookie and the
    // bytes from 72 on (https://sqlite.org/fileformat.html#the_database_header).
    let shared_fields = [0..18, 20..24, 32..40, 44..72, 100..end];
    Ok(shared_fields
        .into_iter()
        .all(|field| stored[field.clone()] == page[field]))
}
