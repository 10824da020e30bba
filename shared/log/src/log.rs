//! An open log.

use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock, Weak};

use maniac_base::{StoreId, Version};
use maniac_disk::{Disk, File};
use maniac_seal::DataKeys;
use parking_lot::{Condvar, Mutex};

use crate::append_lock::AppendLock;
use crate::claims::Claims;
use crate::error::LogError;
use crate::head::{Head, Losses};
use crate::key::{self, Keys};
use crate::lock::LockFile;
use crate::segment::{self, Segment};

pub struct Log {
    pub(crate) disk: Arc<dyn Disk>,
    /// The store's directory.
    pub(crate) path: PathBuf,
    pub(crate) id: StoreId,
    /// If the store is encrypted.
    pub(crate) keys: Option<Arc<Keys>>,
    /// Whether this process may write to the directory at all.
    pub(crate) writable: bool,
    /// Tells the process that opened the log from its children: locks and threads do not survive a fork.
    pub(crate) forks: u64,
    /// When it began, or what was left of it when it was opened; milliseconds since 1970-01-01 UTC.
    pub(crate) created_ms: i64,
    /// The directory of its segments. Another one in its place has another identity as long as this one is open.
    pub(crate) directory: Box<dyn File>,
    /// The segments that somebody in this process has open.
    pub(crate) open: Mutex<Vec<Weak<Segment>>>,
    pub(crate) head: Head,
    pub(crate) claims: Claims,
    /// What is taken to append; nothing where the log cannot be written.
    pub(crate) appender: Mutex<Option<AppendLock>>,
    pub(crate) syncer: Arc<Syncer>,
}

/// What the threads of a process tell each other about fsyncs; see `sync`.
#[derive(Default)]
pub(crate) struct Syncer {
    /// What processes take before an fsync; opened when it is first needed.
    pub lock: OnceLock<LockFile>,
    pub state: Mutex<SyncState>,
    pub done: Condvar,
    /// As it was when so much had been lost: after that, there may be another file under its name.
    pub active: Mutex<Option<(Losses, Arc<Segment>)>>,
}

#[derive(Default)]
pub(crate) struct SyncState {
    /// Somebody is in fsync for everybody.
    pub running: bool,
    pub flusher: bool,
}

impl Log {
    /// The data keys of an encrypted store.
    pub fn data_keys(&self) -> Option<&dyn DataKeys> {
        self.keys.as_deref().map(|keys| keys as &dyn DataKeys)
    }

    /// The same, for who outlives the log.
    pub fn shared_keys(&self) -> Option<Arc<dyn DataKeys>> {
        self.keys.clone().map(|keys| keys as Arc<dyn DataKeys>)
    }

    /// The bytes of an encrypted store's `KEY`.
    pub fn key_file(&self) -> Result<Option<Vec<u8>>, LogError> {
        key::read(&*self.disk, &self.path)
    }

    /// The data keys of an encrypted store.
    pub fn keys(&self) -> Option<&Arc<Keys>> {
        self.keys.as_ref()
    }

    pub fn disk(&self) -> &Arc<dyn Disk> {
        &self.disk
    }

    /// The store's directory.
    pub fn path(&self) -> &Path {
        &self.path
    }

    pub fn id(&self) -> StoreId {
        self.id
    }

    pub fn is_writable(&self) -> bool {
        self.writable
    }

    pub fn head(&self) -> &Head {
        &self.head
    }

    pub fn losses(&self) -> Losses {
        self.head.losses()
    }

    /// The newest version that readers may see, in any process. One atomic load.
    pub fn visible(&self) -> Version {
        if !self.writable {
            // A head that can't be read now can be read the next time, and until then there is the one from the log.
            let _ = self.head.look_for_writer(&self.path, self.id, &self.claims);
        }
        self.head.visible()
    }

    /// The version behind which the log begins: 0, unless its beginning is gone.
    pub fn start(&self) -> Result<Version, LogError> {
        let first = self.list()?.first().copied();
        let none = || LogError::NotAStore { path: self.path.clone(), reason: "its log is empty".into() };
        Ok(Version(first.ok_or_else(none)?.0 - 1))
    }

    /// When the log, or what was left of it when it was opened, began; milliseconds since 1970-01-01 UTC.
    pub fn created_ms(&self) -> i64 {
        self.created_ms
    }

    /// The first versions of the segments that there are, in order.
    pub fn list(&self) -> Result<Vec<Version>, LogError> {
        segment::list(&*self.disk, &self.path)
    }

    /// How many segments there are, and the bytes of their files.
    pub fn size(&self) -> Result<(usize, u64), LogError> {
        let segments = self.list()?;
        let length = |first: &Version| match self.disk.stat(&segment::segment_path(&self.path, *first)) {
            Ok(stat) => Ok(stat.length),
            // Somebody has removed it meanwhile.
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(0),
            Err(error) => Err(LogError::io(&self.path, "look at a segment of")(error)),
        };
        let bytes = segments.iter().map(length).sum::<Result<u64, _>>()?;
        Ok((segments.len(), bytes))
    }

    /// Whether the log that is open is still the one at its path: it may have been deleted, moved or replaced, and then its
    /// files live on for those who have them open, and nobody else.
    pub fn is_in_place(&self) -> bool {
        let (open, there) = (self.directory.stat(), self.disk.stat(&segment::log_dir(&self.path)));
        there.is_ok_and(|there| open.is_ok_and(|open| open.identity == there.identity))
    }

    /// Refuses to go on in a child of the process that opened the log.
    pub fn check_process(&self) -> Result<(), LogError> {
        if self.disk.forks() == self.forks { Ok(()) } else { Err(LogError::Forked { path: self.path.clone() }) }
    }
}

impl Drop for Log {
    fn drop(&mut self) {
        if self.writable && self.check_process().is_ok() {
            // NORMAL commits are allowed to be lost with the machine; nobody is left who could be told.
            let _ = self.durable_to(self.head.written(), self.head.losses());
        }
    }
}
