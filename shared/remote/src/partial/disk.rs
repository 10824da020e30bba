//! The disk of a store that is partly here: this machine's, on which packs look whole.

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32};
use std::time::Duration;

use maniac_disk::os::Os;
use maniac_disk::{Disk, File, Locks, Open, Stat};
use maniac_log::LogError;
use maniac_store::{StoreError, bring_with};

use super::evict::most_bytes;
use super::origin::{self, Origin};
use super::pack::{data_path, is_pack, table_path};
use super::reader::{IS_INTERRUPTED, PartialFile, Reader};
use crate::bucket::Bucket;
use crate::error::RemoteError;

/// Has stores that are partly in a bucket opened in this process. `is_interrupted` says whether whoever reads on this thread
/// has been asked to stop.
pub fn bring_here(is_interrupted: fn() -> bool) {
    IS_INTERRUPTED.get_or_init(|| is_interrupted);
    bring_with(disk_of);
}

fn disk_of(store: &Path) -> Result<Arc<dyn Disk>, StoreError> {
    match origin::of(store) {
        Ok(Some(Origin { bucket, follows })) => Ok(Arc::new(PartialDisk {
            bucket,
            writable: !follows,
            most: follows.then(most_bytes),
            stopped: Arc::default(),
        })),
        // The last of it has come meanwhile.
        Ok(None) => Ok(Arc::new(Os)),
        Err(RemoteError::Store(error)) => Err(error),
        Err(error) => Err(LogError::io(store, "find the rest of the store")(io::Error::other(error)).into()),
    }
}

/// The disk for whoever changes a store that follows a bucket.
pub fn disk_to_follow(bucket: &Arc<Bucket>) -> Arc<dyn Disk> {
    Arc::new(PartialDisk { bucket: bucket.clone(), writable: true, most: Some(most_bytes()), stopped: Arc::default() })
}

/// The disk for whoever makes a checkpoint of packs in a bucket. What was read stays, and nothing comes once it is `stopped`.
pub fn disk_to_rebase(bucket: &Arc<Bucket>, stopped: &Arc<AtomicBool>) -> Arc<dyn Disk> {
    Arc::new(PartialDisk { bucket: bucket.clone(), writable: true, most: None, stopped: stopped.clone() })
}

struct PartialDisk {
    bucket: Arc<Bucket>,
    /// Who reads from the disk may write to the store.
    writable: bool,
    /// Bytes that packs may take, if what was read may go again.
    most: Option<u64>,
    stopped: Arc<AtomicBool>,
}

/// Does something with the file that stands for a pack which isn't there as a whole.
fn or_part<T>(path: &Path, done: io::Result<T>, with_part: impl Fn(&Path) -> io::Result<T>) -> io::Result<T> {
    match done {
        Err(error) if error.kind() == io::ErrorKind::NotFound && is_pack(path) => with_part(&data_path(path)),
        done => done,
    }
}

fn remove_part(pack: &Path) -> io::Result<()> {
    let removed = Os.remove(&data_path(pack));
    match Os.remove(&table_path(pack)) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => removed,
    }
}

impl Disk for PartialDisk {
    fn open(&self, path: &Path, how: Open) -> io::Result<Box<dyn File>> {
        let partly = |_: &Path| match Reader::open(path, self.bucket.clone(), self.most, self.stopped.clone()) {
            // The last of it has come meanwhile.
            Err(error) if error.kind() == io::ErrorKind::NotFound => Os.open(path, how),
            reader => Ok(Box::new(PartialFile(Arc::new(reader?))) as _),
        };
        or_part(path, Os.open(path, how), partly)
    }

    fn stat(&self, path: &Path) -> io::Result<Stat> {
        or_part(path, Os.stat(path), |part| Os.stat(part).or_else(|_| Os.stat(path)))
    }

    fn list(&self, directory: &Path) -> io::Result<Vec<OsString>> {
        let whole = |name: OsString| match Path::new(&name).extension() {
            Some(extension) if extension == "blocks" => None,
            Some(extension) if extension == "part" => Path::new(&name).file_stem().map(OsString::from),
            _ => Some(name),
        };
        let names: BTreeSet<OsString> = Os.list(directory)?.into_iter().filter_map(whole).collect();
        Ok(names.into_iter().collect())
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        Os.rename(from, to)?;
        // What was partly here has another in its place.
        let _ = if is_pack(to) { remove_part(to) } else { Ok(()) };
        Ok(())
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        or_part(path, Os.remove(path), |_| remove_part(path))
    }

    fn create_temporary(&self, directory: &Path, prefix: &str, suffix: &str) -> io::Result<(PathBuf, Box<dyn File>)> {
        Os.create_temporary(directory, prefix, suffix)
    }

    fn create_unnamed(&self, directory: &Path) -> io::Result<Box<dyn File>> {
        Os.create_unnamed(directory)
    }

    fn resolve(&self, path: &Path) -> io::Result<PathBuf> {
        Os.resolve(path)
    }

    fn create_directory(&self, path: &Path) -> io::Result<()> {
        Os.create_directory(path)
    }

    fn remove_directory(&self, path: &Path) -> io::Result<()> {
        Os.remove_directory(path)
    }

    fn sync_directory(&self, path: &Path) -> io::Result<()> {
        Os.sync_directory(path)
    }

    fn locks(&self, path: &Path) -> io::Result<Box<dyn Locks>> {
        // A store without locks is one that is only read.
        if self.writable { Os.locks(path) } else { Err(io::ErrorKind::PermissionDenied.into()) }
    }

    fn directory_locks(&self, path: &Path) -> io::Result<Box<dyn Locks>> {
        Os.directory_locks(path)
    }

    fn now_ms(&self) -> i64 {
        Os.now_ms()
    }

    fn monotonic_ns(&self) -> u64 {
        Os.monotonic_ns()
    }

    fn sleep(&self, duration: Duration) {
        Os.sleep(duration);
    }

    fn wait(&self, word: &AtomicU32, value: u32, timeout: Duration) {
        Os.wait(word, value, timeout);
    }

    fn wake(&self, word: &AtomicU32, count: u32) {
        Os.wake(word, count);
    }

    fn random(&self) -> io::Result<u128> {
        Os.random()
    }

    fn boot(&self) -> [u64; 2] {
        Os.boot()
    }

    fn forks(&self) -> u64 {
        Os.forks()
    }

    fn spawn(&self, name: &str, run: Box<dyn FnOnce() + Send>) -> io::Result<()> {
        Os.spawn(name, run)
    }
}
