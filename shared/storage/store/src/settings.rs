//! Store-wide settings. Each change is one log entry, and applies from the next checkpoint.
//!
//! A setting is stored in the note of its entry, which is recorded on the branch `main`.

use std::sync::Arc;

use maniac_base::{BranchId, Version};
use maniac_chunk::Compression;
use maniac_log::{EntryKind, Log};

use crate::commit::appender::Appender;
use crate::commit::request::control_entry;
use crate::epoch_set::EpochSet;
use crate::error::StoreError;
use crate::followed_file::effective_compression;
use crate::index::Index;
use crate::retention::Retention;
use crate::size_limits::SizeLimits;
use crate::store::Store;

/// Changes the settings that are stored in the log: retention, size limits and compression.
pub struct Settings<'a> {
    store: &'a Arc<Store>,
    log: &'a Arc<Log>,
    epochs: &'a EpochSet,
}

impl<'a> Settings<'a> {
    pub(crate) fn new(store: &'a Arc<Store>) -> Self {
        Settings {
            store,
            log: store.log(),
            epochs: store.epochs(),
        }
    }

    /// Sets the retention. The next checkpoint prunes accordingly.
    ///
    /// # Errors
    /// Fails if the entry cannot be committed, as for [`Store::commit`].
    pub fn set_retention(&self, retention: Retention) -> Result<(), StoreError> {
        self.append(EntryKind::Retention, |_| retention.encode().to_vec())
    }

    /// Returns the limits on the size of the history.
    ///
    /// # Errors
    /// `Log` if a file cannot be read.
    pub fn size_limits(&self) -> Result<SizeLimits, StoreError> {
        self.epochs.refresh()?;
        Ok(self.epochs.current().index.read().size_limits())
    }

    /// Sets the limits on the size of the history. The next checkpoint prunes accordingly.
    ///
    /// # Errors
    /// Fails if the entry cannot be committed, as for [`Store::commit`].
    pub fn set_size_limits(&self, limits: SizeLimits) -> Result<(), StoreError> {
        self.append(EntryKind::SizeLimits, |_| limits.encode())
    }

    /// Returns the compression of checkpointed pages.
    ///
    /// # Errors
    /// `Log` if a file cannot be read.
    pub fn compression(&self) -> Result<Compression, StoreError> {
        self.epochs.refresh()?;
        Ok(effective_compression(
            self.log,
            &self.epochs.current().index.read(),
        ))
    }

    /// Sets the compression. The next checkpoint rewrites the packs that use another method.
    ///
    /// # Errors
    /// Fails if the entry cannot be committed, as for [`Store::commit`].
    pub fn set_compression(&self, compression: Compression) -> Result<(), StoreError> {
        if self.compression()? == compression {
            return Ok(());
        }
        self.append(EntryKind::Compression, |_| compression.encode().to_vec())
    }

    /// Appends an entry that changes nothing, by repeating the current retention. In a cluster that
    /// could undo another node's change, so a blank entry is used there.
    pub(crate) fn append_noop(&self) -> Result<(), StoreError> {
        if !self.log.is_replica() {
            return self.append(EntryKind::Retention, |index| {
                index.retention().encode().to_vec()
            });
        }
        Appender::new(self.store).append_control(BranchId::MAIN, |_, _| {
            Ok(control_entry(
                EntryKind::Blank,
                BranchId::MAIN,
                Version(0),
                Vec::new(),
            ))
        })?;
        Ok(())
    }

    /// Appends an entry that describes the whole store. `note` gets the latest index.
    fn append(&self, kind: EntryKind, note: impl Fn(&Index) -> Vec<u8>) -> Result<(), StoreError> {
        Appender::new(self.store).append_control(BranchId::MAIN, |index, _| {
            let head = self.epochs.known_branch(index, BranchId::MAIN)?.head();
            Ok(control_entry(kind, BranchId::MAIN, head, note(index)))
        })?;
        Ok(())
    }
}
