//! Commits a followed file's pages, within the free space and with a check of their structure.
//! See docs/design/capture.md#free-space-and-corruption.
//!
//! `min_free` is the disk space that the store must leave free. A large transaction keeps its pages
//! in a spill file. The [`CorruptionMonitor`] checks each version.

use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use maniac_base::{PageNo, PageSource};
use maniac_connection::{PageWriter, VersionKind};
use maniac_disk::Access;
use maniac_disk::os::release_free_memory;
use maniac_store::{Snapshot, Store};

use crate::corruption::CorruptionMonitor;
use crate::error::Result;
use crate::status_file::StatusFile;
use crate::structure::Structure;

/// A spill file grows by this much between two checks of the free space.
const SPILL_STEP_BYTES: u64 = 1 << 20;
const MAINTENANCE_INTERVAL: Duration = Duration::from_secs(5);

/// The capture's only way to write to its store.
///
/// Its methods fail as those of [`PageWriter`] do, and with the kind `Full` before a write would
/// leave less than `min_free`. After an error, the recorder must be dropped. Corruption in the file
/// is no error: the version is recorded, and `maniac_capture` reports it.
pub(crate) struct Recorder {
    store: Arc<Store>,
    writer: PageWriter,
    monitor: CorruptionMonitor,
    /// The size up to which the pending transaction's spill file has been admitted.
    admitted_spill_bytes: u64,
    last_maintenance: Instant,
}

impl Recorder {
    /// Takes the write lock of the main branch.
    pub(crate) fn new(store: &Arc<Store>, status: Arc<StatusFile>) -> Result<Recorder> {
        // An attempt may fail before it writes anything, and must still give space back.
        restore_min_free(store);
        let writer = PageWriter::new(store)?;
        let monitor = CorruptionMonitor::new(store, status)?;
        Ok(Recorder {
            store: store.clone(),
            writer,
            monitor,
            admitted_spill_bytes: 0,
            last_maintenance: Instant::now(),
        })
    }

    /// Returns the newest version of the branch.
    pub(crate) fn head(&self) -> &Snapshot {
        self.writer.pending().base()
    }

    /// Returns the structure of the head, if that is sound.
    pub(crate) fn structure(&self) -> Option<&Structure> {
        self.monitor.structure()
    }

    /// Accepts an earlier capture's check of the head.
    pub(crate) fn adopt(&mut self, structure: Structure) {
        self.monitor.adopt(structure);
    }

    /// Checks, before a comparison reads a file of `file_bytes`, that the part by which it exceeds
    /// the branch fits on the disk.
    pub(crate) fn begin_comparison(&mut self, file_bytes: u64) -> Result<()> {
        // An interrupted first copy keeps its pages, so that the next attempt is shorter.
        if self.writer.pending().base().page_count() == 0 && !self.writer.pending().is_empty() {
            return Ok(());
        }
        self.rollback()?;
        let base = self.writer.pending().base();
        let branch_bytes = u64::from(base.page_count()) * base.page_size() as u64;
        let growth = file_bytes.saturating_sub(branch_bytes);
        if growth > 0 {
            self.store.space_guard().check_copy(growth)?;
        }
        Ok(())
    }

    /// Records the owner and the mode of the file.
    pub(crate) fn set_access(&mut self, file: &Path, access: Access) -> Result<()> {
        Ok(self.writer.set_access(file, access)?)
    }

    /// Replaces a page in the pending transaction.
    pub(crate) fn write(&mut self, no: PageNo, page: &[u8]) -> Result<()> {
        self.writer.write(no, page)?;
        self.admit_spill()
    }

    /// Like [`Recorder::write`], but uses no memory for a page that is unchanged.
    pub(crate) fn write_if_changed(&mut self, no: PageNo, page: &[u8]) -> Result<()> {
        self.writer.write_if_changed(no, page)?;
        self.admit_spill()
    }

    /// Commits one transaction of the file, after which it has `page_count` pages.
    pub(crate) fn commit(&mut self, page_count: u32) -> Result<()> {
        self.prepare_commit(page_count)?;
        Ok(self.writer.commit(page_count)?)
    }

    /// Commits a comparison of all pages. A recorder must begin with one.
    pub(crate) fn commit_comparison(&mut self, page_count: u32, kind: VersionKind) -> Result<()> {
        self.prepare_commit(page_count)?;
        let is_first_copy = self.head().page_count() == 0;
        self.writer.commit_comparison(page_count, kind)?;
        if is_first_copy {
            // The copy has buffered megabytes of pages, which no ordinary commit will need again.
            release_free_memory();
        }
        self.monitor.look_for_repair(self.writer.pending().base())
    }

    /// Discards the pending pages.
    fn rollback(&mut self) -> Result<()> {
        self.admitted_spill_bytes = 0;
        Ok(self.writer.rollback()?)
    }

    /// Returns true if [`Recorder::maintain`] has work, which may take long.
    pub(crate) fn is_maintenance_due(&self) -> bool {
        self.last_maintenance.elapsed() >= MAINTENANCE_INTERVAL
            && (self.monitor.is_corrupt()
                || !self.writer.pending().base().is_in_current_epoch()
                || self.store.space_guard().is_short().unwrap_or(true))
    }

    /// Prunes history if other programs have used up the disk, and notices a repair of the file.
    pub(crate) fn maintain(&mut self) -> Result<()> {
        if self.last_maintenance.elapsed() < MAINTENANCE_INTERVAL {
            return Ok(());
        }
        self.last_maintenance = Instant::now();
        restore_min_free(&self.store);
        // A snapshot from before a checkpoint keeps pruned files allocated. A rollback replaces it.
        if self.writer.pending().is_empty() && !self.writer.pending().base().is_in_current_epoch() {
            self.rollback()?;
        }
        self.monitor.look_for_repair(self.writer.pending().base())
    }

    fn prepare_commit(&mut self, page_count: u32) -> Result<()> {
        self.admitted_spill_bytes = 0;
        self.monitor.check(self.writer.pending(), page_count)
    }

    /// Checks the free space each time the spill file outgrows what has been admitted.
    fn admit_spill(&mut self) -> Result<()> {
        if self.writer.pending().spilled_bytes() > self.admitted_spill_bytes {
            self.store.space_guard().admit(SPILL_STEP_BYTES)?;
            self.admitted_spill_bytes += SPILL_STEP_BYTES;
        }
        Ok(())
    }
}

/// Prunes history to regain `min_free`. A failure is only logged, because the next write reports
/// its cause.
fn restore_min_free(store: &Arc<Store>) {
    if let Err(error) = store.space_guard().restore_min_free() {
        tracing::warn!(%error, "cannot prune the history");
    }
}
