//! Opens and creates stores, and connects their parts.
//!
//! A store that was closed recently is taken from the [idle stores](crate::idle), if it is still
//! [in place](Store::is_in_place).

use std::collections::HashMap;
use std::path::Path;
use std::sync::{Arc, Weak};

use maniac_base::{Kind, StoreId, Version};
use maniac_chunk::Compression;
use maniac_crypto::{GivenKey, KeyChoice};
use maniac_disk::Disk;
use maniac_disk::os::{Os, ProcessLocal, process_access};
use maniac_log::{Log, LogError, open_key_file};
use parking_lot::Mutex;

use crate::checkpoint::checkpointer::Checkpointer;
use crate::copied_store;
use crate::error::StoreError;
use crate::idle;
use crate::key_rotation::{KeyRotation, WhenBusy};
use crate::limits::Limits;
use crate::open_state::OpenState;
use crate::outdated_files;
use crate::recoveries::SegmentChange;
use crate::replication::install::{finish_interrupted_install, publish_checkpoint};
use crate::replication::partial::{ORIGIN, PartialDiskOpener, disk_at};
use crate::scheduler::ReencryptionScheduler;
use crate::settings::Settings;
use crate::store::Store;

/// The length of a plain SQLite file is a multiple of this.
const MIN_PAGE_SIZE: u64 = 512;

/// Options for opening a store. If the process has the store open already, they are ignored.
#[derive(Clone, Copy, Debug, Default)]
pub struct OpenOptions {
    /// Create the store if it does not exist.
    pub create: bool,
    /// A store that is created waits for its cluster, and accepts no commit before it has joined.
    pub is_joining: bool,
    /// The compression of a new store. It is ignored if the store has any entry.
    pub compression: Option<Compression>,
    /// The thresholds for automatic checkpoints.
    pub limits: Limits,
    /// Supplies the disk if the store is only partly downloaded. Without it, opening such a store
    /// fails with `PartlyDownloaded`.
    pub partial_disk: Option<PartialDiskOpener>,
    /// Keep the store's files and indexes for two seconds after it is dropped, so that opening it
    /// again is cheap, unless it is read-only, partly downloaded or clustered. While it is open but
    /// unused, close the files that other processes delete.
    pub stays_idle: bool,
}

/// The open stores of this process by directory (device and inode), so that connections share one
/// index.
type OpenStores = HashMap<idle::DirectoryId, Weak<Store>>;
static OPEN: ProcessLocal<Mutex<OpenStores>> = ProcessLocal::new(Mutex::default);

impl Store {
    /// Opens the store at `path`, with the key of the process or the environment if there is one.
    ///
    /// # Errors
    /// As for [`Store::open_with`].
    pub fn open(path: &Path, options: OpenOptions) -> Result<Arc<Store>, StoreError> {
        // `Ambient` looks for a key that is set for the process or in the environment.
        Store::open_with(path, options, &KeyChoice::Ambient)
    }

    /// Opens the store at `path`. If this process has it open, returns the same instance: no key is
    /// needed then, but a wrong one is refused.
    ///
    /// # Errors
    /// `NotFound` or `PlainFile` if there is no store, `BadKey` if the key cannot be loaded, and
    /// `Log` for a wrong key, an unsupported format, corruption or an I/O error.
    pub fn open_with(
        path: &Path,
        options: OpenOptions,
        key: &KeyChoice,
    ) -> Result<Arc<Store>, StoreError> {
        let bad_key = |reason| StoreError::BadKey {
            path: path.to_owned(),
            reason,
        };
        let key = key.find().map_err(bad_key)?;
        let mut open = OPEN.lock();
        let identity = open_directory(&(Arc::new(Os) as _), path, options)?;
        open.retain(|_, store| store.strong_count() > 0);
        if let Some(store) = open.get(&identity).and_then(Weak::upgrade)
            && store.is_in_place()
        {
            store.log().check_key(key.as_ref())?;
            return Ok(store);
        }

        let store = match idle::take(identity, key.as_ref()) {
            Some(state) => Store::from_state(state, options)?,
            // `disk_at` returns the real disk, or one that fetches the missing parts from a bucket.
            None => Store::open_on_with(
                disk_at(path, options.partial_disk)?,
                path,
                options,
                key.as_ref(),
            )?,
        };
        // A partly downloaded store has the file `ORIGIN`, and does not stay idle.
        if options.stays_idle && store.is_writable() && Os.stat(&path.join(ORIGIN)).is_err() {
            store.stay_idle_in(identity);
        }
        if options.stays_idle {
            // A thread closes the files that other processes delete while this one does not read.
            outdated_files::watch(&store);
        }
        open.insert(identity, Arc::downgrade(&store));
        Ok(store)
    }

    /// Opens a replica of the store `id`, and creates an empty one if needed. `key_file` is the
    /// content of that store's `KEY` file; without it, `key` is ignored.
    ///
    /// # Errors
    /// As for [`Store::open_with`].
    pub fn open_copy(
        path: &Path,
        id: StoreId,
        key_file: Option<&[u8]>,
        key: &KeyChoice,
    ) -> Result<Arc<Store>, StoreError> {
        let key = if key_file.is_some() {
            key
        } else {
            &KeyChoice::None
        };
        if !Store::is_at(path) {
            let given = key.find().map_err(|reason| StoreError::BadKey {
                path: path.to_owned(),
                reason,
            })?;
            let keys = match key_file {
                Some(file) => Some((file, open_key_file(path, file, given.as_ref())?)),
                None => None,
            };
            let disk: Arc<dyn Disk> = Arc::new(Os);
            disk.create_directory_for(path, process_access().private())
                .map_err(StoreError::io(path, "create the directory"))?;
            maniac_log::create_log_copy(&disk, path, id, keys)?;
        }
        Store::open_with(path, OpenOptions::default(), key)
    }

    /// Opens a separate instance of an unencrypted store on `disk`, as another process would.
    ///
    /// # Errors
    /// As for [`Store::open_with`].
    pub fn open_on(
        disk: Arc<dyn Disk>,
        path: &Path,
        options: OpenOptions,
    ) -> Result<Arc<Store>, StoreError> {
        Store::open_on_with(disk, path, options, None)
    }

    /// Like [`Store::open_on`], with an optional key.
    ///
    /// # Errors
    /// As for [`Store::open_with`].
    pub fn open_on_with(
        disk: Arc<dyn Disk>,
        path: &Path,
        options: OpenOptions,
        key: Option<&GivenKey>,
    ) -> Result<Arc<Store>, StoreError> {
        open_directory(&disk, path, options)?;
        let path = disk
            .resolve(path)
            .map_err(StoreError::io(path, "resolve"))?;
        let mut warning = None;
        if !maniac_log::log_exists(&*disk, &path) {
            create_log(&disk, &path, options, key)?;
        } else if maniac_log::needs_recovery(&*disk, &path) {
            // The shared file `HEAD` is missing or from another boot, so opening may truncate the
            // log.
            if let Some(unrecovered) = open_unrecovered(&disk, &path, key)? {
                warning = copied_store::prepare(unrecovered.log())?;
            }
        }
        let store = Store::from_log(Arc::new(Log::open(disk, path, key)?), options)?;
        if let Some(warning) = warning {
            tracing::warn!("{warning}");
            store.set_opening_warning(warning);
        }
        Ok(store)
    }

    /// Opens the store that is now at this store's path, with the same key.
    ///
    /// # Errors
    /// As for [`Store::open_with`].
    pub fn reopen(&self) -> Result<Arc<Store>, StoreError> {
        let options = OpenOptions {
            partial_disk: self.partial_disk(),
            ..OpenOptions::default()
        };
        Store::open_with(self.path(), options, &key_choice(self.log()))
    }

    /// If this was an empty store that has joined a cluster since, opens the store that replaced
    /// it.
    ///
    /// # Errors
    /// As for [`Store::open_with`].
    pub fn replacement(&self) -> Result<Option<Arc<Store>>, StoreError> {
        if !self.is_empty_and_replaced() {
            return Ok(None);
        }
        Ok(Some(self.reopen()?))
    }

    /// Returns true if this was an empty store that has joined a cluster since.
    pub fn is_empty_and_replaced(&self) -> bool {
        // Joining removes the empty log, marks the old handle as a replica, and creates a new log.
        self.last_written() == Version(0) && self.is_replica() && !self.is_in_place()
    }

    /// Builds a store on an open log, and indexes its entries.
    pub(crate) fn from_log(log: Arc<Log>, options: OpenOptions) -> Result<Arc<Store>, StoreError> {
        // These two concern only a cluster's node, which may have been killed while it installed a
        // checkpoint from another node, or before `HEAD` recorded its newest checkpoint as visible.
        finish_interrupted_install(&log)?;
        publish_checkpoint(&log)?;
        let segment_change = SegmentChange::read(&log);
        let store = Store::from_state(OpenState::new(log, options.limits)?, options)?;
        segment_change.detect_restore(store.log(), store.last_time_ms());
        // If that took long, a checkpoint is written when the store is closed.
        Checkpointer::new(&store).record_opening();
        Ok(store)
    }

    /// Builds a store from new or resumed files and indexes, and applies the options of a new
    /// store.
    fn from_state(state: OpenState, options: OpenOptions) -> Result<Arc<Store>, StoreError> {
        let reencryption = ReencryptionScheduler::new(|store| {
            KeyRotation::new(store).reencrypt_next(WhenBusy::Skip)
        });
        let store = Arc::new(Store::new(
            state,
            options.limits,
            options.partial_disk,
            reencryption,
        ));
        let head = store.refresh()?;
        if let Some(compression) = options.compression
            && head == Version(0)
            && store.is_writable()
        {
            Settings::new(&store).set_compression(compression)?;
        }
        Ok(store)
    }

    /// Returns true if a store exists at `path`.
    pub fn is_at(path: &Path) -> bool {
        maniac_log::log_exists(&Os, path)
    }

    /// Returns true if the store at `path` is set to follow a file, whether or not a capture runs.
    pub fn follows_file(path: &Path) -> bool {
        Os.stat(&path.join(crate::followed_file::NAME)).is_ok()
    }
}

fn not_a_store(path: &Path, reason: impl Into<String>) -> StoreError {
    LogError::NotAStore {
        path: path.to_owned(),
        reason: reason.into(),
    }
    .into()
}

/// Opens the store read-only to refuse an unsupported format before recovery modifies it. Other
/// errors give `None`, and are left for recovery to repair or report.
fn open_unrecovered(
    disk: &Arc<dyn Disk>,
    path: &Path,
    key: Option<&GivenKey>,
) -> Result<Option<Arc<Store>>, StoreError> {
    let open = || {
        let log = Log::open_to_read(disk.clone(), path.to_owned(), key)?;
        Store::from_log(Arc::new(log), OpenOptions::default())
    };
    match open() {
        Err(error) if error.kind() == Kind::NewerFormat => Err(error),
        opened => Ok(opened.ok()),
    }
}

/// Returns the device and inode of the directory, and creates it if the options ask for that.
fn open_directory(
    disk: &Arc<dyn Disk>,
    path: &Path,
    options: OpenOptions,
) -> Result<idle::DirectoryId, StoreError> {
    if options.create {
        // A framework may have created an empty file in the place of the new store.
        remove_placeholder(&**disk, path)?;
    }
    let stat = match disk.stat(path) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound && options.create => {
            disk.create_directory_for(path, process_access())
                .map_err(StoreError::io(path, "create the directory"))?;
            disk.stat(path)
        }
        stat => stat,
    };
    match stat {
        Ok(stat) if stat.is_directory => Ok(stat.identity),
        // Do not open the file: closing it would release this process's SQLite locks on it.
        Ok(stat) if stat.length > 0 && stat.length.is_multiple_of(MIN_PAGE_SIZE) => {
            Err(StoreError::PlainFile {
                path: path.to_owned(),
            })
        }
        Ok(stat) if stat.length == 0 => Err(not_a_store(
            path,
            "it is an empty file, and a store is a directory. Delete the file, and open the path with mode=rwc",
        )),
        Ok(_) => Err(not_a_store(
            path,
            "it is a file, and a store is a directory",
        )),
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Err(StoreError::NotFound {
            path: path.to_owned(),
        }),
        Err(error) => Err(StoreError::io(path, "look at")(error)),
    }
}

/// Removes an empty file that a framework has created in the place of a new store.
///
/// A plain SQLite connection that has the file open would lose its commits. So the name must be
/// that of a store, and no journal may show that such a connection is writing.
fn remove_placeholder(disk: &dyn Disk, path: &Path) -> Result<(), StoreError> {
    let is_empty_file = || {
        disk.stat(path)
            .is_ok_and(|stat| !stat.is_directory && stat.length == 0)
    };
    let is_placeholder = path
        .extension()
        .is_some_and(|extension| extension == "maniac")
        && is_empty_file()
        && disk.stat(&path.with_extension("maniac-journal")).is_err();
    if !is_placeholder {
        return Ok(());
    }
    match disk.remove(path) {
        Err(error) if is_empty_file() => Err(StoreError::io(path, "remove the empty file")(error)),
        // Another opener may have been first. Its directory cannot be removed by this call.
        _ => Ok(()),
    }
}

/// Creates an empty log in an empty directory. If several processes race, one creates it.
fn create_log(
    disk: &Arc<dyn Disk>,
    path: &Path,
    options: OpenOptions,
    key: Option<&GivenKey>,
) -> Result<(), StoreError> {
    // A joining store has no log while that is being replaced, or if the process was killed then.
    // Give it a new one without the checks below.
    if disk.stat(&path.join("JOINING")).is_ok() && disk.stat(&path.join("RAFT")).is_err() {
        return Ok(maniac_log::create_log(disk, path, key)?);
    }
    // Refuse a directory with files other than those of a store that is being created.
    let expected = ["LOCK", "HEAD", "HEAD.new", "log", "KEY"];
    for name in disk.list(path).map_err(StoreError::io(path, "list"))? {
        let is_temporary_key = name
            .to_str()
            .is_some_and(|name| name.starts_with("KEY-") && name.ends_with(".new"));
        if !is_temporary_key && !expected.iter().any(|expected| name == *expected) {
            return Err(not_a_store(
                path,
                format!("it has no log, but holds {}", name.to_string_lossy()),
            ));
        }
    }
    if !options.create {
        return Err(not_a_store(path, "the directory is empty"));
    }
    let create = if options.is_joining {
        maniac_log::create_joining_log
    } else {
        maniac_log::create_log
    };
    Ok(create(disk, path, key)?)
}

/// Returns where the log's key came from, so that the store can be opened again in the same way.
pub(crate) fn key_choice(log: &Log) -> KeyChoice {
    log.keys()
        .map_or(KeyChoice::None, |keys| keys.choice().clone())
}
