//! Opening a store, and making one.

use std::collections::HashMap;
use std::num::NonZeroUsize;
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::{Arc, LazyLock, OnceLock, Weak};

use lru::LruCache;
use maniac_base::{Kind, StoreId, Version};
use maniac_chunk::Compression;
use maniac_disk::Disk;
use maniac_disk::os::Os;
use maniac_log::{Log, LogError, open_key_file};
use maniac_seal::{GivenKey, KeyChoice};
use parking_lot::{Mutex, RwLock};
use rustc_hash::FxBuildHasher;

use crate::copies::elsewhere::disk_at;
use crate::copies::install::{finish_left_over, show_checkpoint};
use crate::epoch::Epoch;
use crate::error::StoreError;
use crate::store::{Limits, Store, Tending};

/// The length of a plain SQLite file is a multiple of this.
const LEAST_PAGE: u64 = 512;

#[derive(Clone, Copy, Debug, Default)]
pub struct OpenOptions {
    /// Make the store if there is nothing at the path.
    pub create: bool,
    /// How the pages of a store are compressed that is made so. One that has a version already keeps to what it has.
    pub compression: Option<Compression>,
    pub limits: Limits,
}

/// Earlier epochs that stay in memory.
const PAST: NonZeroUsize = NonZeroUsize::new(8).expect("not zero");

/// The open stores of this process by directory (device and inode), so that connections share one index.
type OpenStores = HashMap<(u64, u64), Weak<Store>>;
static OPEN: LazyLock<Mutex<OpenStores>> = LazyLock::new(Mutex::default);

impl Store {
    /// Opens the store at `path`, with the key of the process or the environment if there is one. An error leaves nothing
    /// behind.
    pub fn open(path: &Path, options: OpenOptions) -> Result<Arc<Store>, StoreError> {
        Store::open_with(path, options, &KeyChoice::Ambient)
    }

    /// Opens the store at `path`, or makes it, with a key or without one. Where the process has the store open, no key is
    /// needed, but a wrong one is refused.
    pub fn open_with(path: &Path, options: OpenOptions, key: &KeyChoice) -> Result<Arc<Store>, StoreError> {
        let bad_key = |reason| StoreError::BadKey { path: path.to_owned(), reason };
        let key = key.find().map_err(bad_key)?;
        let mut open = OPEN.lock();
        let identity = Store::directory(&(Arc::new(Os) as _), path, options)?;
        open.retain(|_, store| store.strong_count() > 0);
        let usable = |store: &Arc<Store>| store.check_process().is_ok() && store.is_in_place();
        if let Some(store) = open.get(&identity).and_then(Weak::upgrade).filter(usable) {
            store.log.check_key(key.as_ref())?;
            return Ok(store);
        }
        let store = Store::open_on_with(disk_at(path)?, path, options, key.as_ref())?;
        open.insert(identity, Arc::downgrade(&store));
        Ok(store)
    }

    /// Opens the copy of another store, or makes an empty one. `key_file` is that store's `KEY`; without one, `key` is ignored.
    pub fn open_copy(
        path: &Path,
        id: StoreId,
        key_file: Option<&[u8]>,
        key: &KeyChoice,
    ) -> Result<Arc<Store>, StoreError> {
        let key = if key_file.is_some() { key } else { &KeyChoice::None };
        if !Store::is_at(path) {
            let given = key.find().map_err(|reason| StoreError::BadKey { path: path.to_owned(), reason })?;
            let keys = key_file.map(|file| open_key_file(path, file, given.as_ref()).map(|keys| (file, keys)));
            let (keys, disk): (_, Arc<dyn Disk>) = (keys.transpose()?, Arc::new(Os));
            match disk.create_directory(path) {
                Err(error) if error.kind() != std::io::ErrorKind::AlreadyExists => {
                    return Err(StoreError::io(path, "create the directory")(error));
                }
                _ => Log::create_copy(&disk, path, id, keys)?,
            }
        }
        Store::open_with(path, OpenOptions::default(), key)
    }

    /// Opens the store at `path` on a disk, without a key, whether or not it is open already.
    pub fn open_on(disk: Arc<dyn Disk>, path: &Path, options: OpenOptions) -> Result<Arc<Store>, StoreError> {
        Store::open_on_with(disk, path, options, None)
    }

    pub fn open_on_with(
        disk: Arc<dyn Disk>,
        path: &Path,
        options: OpenOptions,
        key: Option<&GivenKey>,
    ) -> Result<Arc<Store>, StoreError> {
        Store::directory(&disk, path, options)?;
        let path = disk.resolve(path).map_err(StoreError::io(path, "resolve"))?;
        if !Log::is_at(&*disk, &path) {
            Store::create(&disk, &path, options, key)?;
        } else if Log::needs_recovery(&*disk, &path) {
            Store::refuse_newer(&disk, &path, key)?;
        }
        Store::of_log(Arc::new(Log::open(disk, path, key)?), options)
    }

    /// Reads a store without touching it: what a newer build has written is not this one's to recover. Any other failure is
    /// for recovery to mend or to tell.
    fn refuse_newer(disk: &Arc<dyn Disk>, path: &Path, key: Option<&GivenKey>) -> Result<(), StoreError> {
        let log = Log::open_to_read(disk.clone(), path.to_owned(), key).map_err(StoreError::from);
        match log.and_then(|log| Store::of_log(Arc::new(log), OpenOptions::default())) {
            Err(error) if error.kind() == Kind::NewerFormat => Err(error),
            _ => Ok(()),
        }
    }

    pub(crate) fn of_log(log: Arc<Log>, options: OpenOptions) -> Result<Arc<Store>, StoreError> {
        finish_left_over(&log)?;
        show_checkpoint(&log)?;
        let store = Arc::new(Store {
            now: RwLock::new(Arc::new(Epoch::newest(&log)?)),
            past: Mutex::new(LruCache::with_hasher(PAST, FxBuildHasher)),
            log,
            looked: AtomicU64::new(0),
            slow_clock_ms: Default::default(),
            limits: options.limits,
            tending: Tending::default(),
            resealing: AtomicBool::default(),
            cluster: OnceLock::new(),
            overdue: Mutex::default(),
        });
        let head = store.refresh()?;
        if let Some(compression) = options.compression.filter(|_| head == Version(0) && store.is_writable()) {
            store.compress(compression)?;
        }
        Ok(store)
    }

    /// Which directory lies at `path`, which is made if there is nothing.
    fn directory(disk: &Arc<dyn Disk>, path: &Path, options: OpenOptions) -> Result<(u64, u64), StoreError> {
        let stat = match disk.stat(path) {
            Err(error) if error.kind() == std::io::ErrorKind::NotFound && options.create => {
                disk.create_directory(path).map_err(StoreError::io(path, "create the directory"))?;
                disk.stat(path)
            }
            stat => stat,
        };
        match stat {
            Ok(stat) if stat.is_directory => Ok(stat.identity),
            // It is not read: to close a file ends the locks that SQLite has on it in this process.
            Ok(stat) if stat.length > 0 && stat.length.is_multiple_of(LEAST_PAGE) => {
                Err(StoreError::PlainFile { path: path.to_owned() })
            }
            Ok(_) => Err(not_a_store(path, "it is a file, and a store is a directory")),
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => {
                Err(StoreError::NotFound { path: path.to_owned() })
            }
            Err(error) => Err(StoreError::io(path, "look at")(error)),
        }
    }

    /// Whether a store lies at `path`.
    pub fn is_at(path: &Path) -> bool {
        Log::is_at(&Os, path)
    }

    /// Puts an empty log into an empty directory. Of several processes that try, one does.
    fn create(
        disk: &Arc<dyn Disk>,
        path: &Path,
        options: OpenOptions,
        key: Option<&GivenKey>,
    ) -> Result<(), StoreError> {
        let known = ["LOCK", "HEAD", "HEAD.new", "log", "KEY"];
        for name in disk.list(path).map_err(StoreError::io(path, "list"))? {
            let is_key = name.to_str().is_some_and(|name| name.starts_with("KEY-") && name.ends_with(".new"));
            if !is_key && !known.iter().any(|known| name == *known) {
                return Err(not_a_store(path, format!("it has no log, but holds {}", name.to_string_lossy())));
            }
        }
        if !options.create {
            return Err(not_a_store(path, "the directory is empty"));
        }
        Ok(Log::create(disk, path, key)?)
    }
}

fn not_a_store(path: &Path, reason: impl Into<String>) -> StoreError {
    LogError::NotAStore { path: path.to_owned(), reason: reason.into() }.into()
}
