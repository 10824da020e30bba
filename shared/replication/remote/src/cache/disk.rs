//! A `Disk` that wraps the local one, and makes partly downloaded packs appear complete.
//!
//! The missing blocks of a [`PartialPack`](crate::cache::PartialPack) are fetched from the bucket
//! when they are read.

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32};
use std::time::Duration;

use maniac_disk::{Access, Disk, File, Locks, Open, Stat};
use maniac_log::LogError;
use maniac_store::{OpenOptions, StoreError};

use super::evict::cache_limit_bytes;
use super::origin::{self, OriginFile, Purpose};
use super::pack::{data_path, is_pack, table_path};
use super::reader::{Backing, IS_INTERRUPTED, PartialFile, Reader};
use crate::client::bucket::Bucket;
use crate::error::RemoteError;
use crate::files::{host_disk, ignore_missing};

/// Returns default options with which a partly downloaded store can be opened. Its missing pages
/// are fetched from its bucket when they are read.
pub fn open_options() -> OpenOptions {
    OpenOptions {
        partial_disk: Some(|store| disk_of(host_disk(), store)),
        ..OpenOptions::default()
    }
}

/// Registers a function that returns true if the calling thread's query was cancelled, which ends
/// its wait for a missing page. Later calls are ignored.
pub fn set_interrupt_check(is_interrupted: fn() -> bool) {
    IS_INTERRUPTED.get_or_init(|| is_interrupted);
}

/// Returns the disk through which a store that was restored from `bucket` is read.
pub(crate) fn restored_disk(bucket: Arc<Bucket>, purpose: Purpose) -> Arc<dyn Disk> {
    let is_replica = purpose == Purpose::Replica;
    Arc::new(PartialDisk {
        backing: Backing::new(bucket, is_replica.then(cache_limit_bytes)),
        writable: !is_replica,
    })
}

/// Returns the disk for opening `store`, from the bucket that its file `ORIGIN` names.
fn disk_of(disk: Arc<dyn Disk>, store: &Path) -> Result<Arc<dyn Disk>, StoreError> {
    match origin::read(&disk, store) {
        Ok(Some(OriginFile { bucket, purpose })) => Ok(restored_disk(bucket, purpose)),
        // The download has completed in the meantime.
        Ok(None) => Ok(disk),
        Err(RemoteError::Store(error)) => Err(error),
        Err(error) => {
            Err(LogError::io(store, "find the rest of the store")(io::Error::other(error)).into())
        }
    }
}

/// Returns the writable disk for the thread that updates a read replica.
pub(crate) fn disk_to_follow(bucket: &Arc<Bucket>) -> Arc<dyn Disk> {
    Arc::new(PartialDisk {
        backing: Backing::new(bucket.clone(), Some(cache_limit_bytes())),
        writable: true,
    })
}

/// Returns the disk for a rebase. It never evicts blocks, and cancels downloads once `stopped` is
/// set.
pub(crate) fn disk_to_rebase(bucket: &Arc<Bucket>, stopped: &Arc<AtomicBool>) -> Arc<dyn Disk> {
    let backing = Backing {
        bucket: bucket.clone(),
        max_bytes: None,
        stopped: stopped.clone(),
    };
    Arc::new(PartialDisk {
        backing,
        writable: true,
    })
}

struct PartialDisk {
    backing: Backing,
    /// If false, the store opens read-only.
    writable: bool,
}

/// Retries an operation on a pack's sparse file if the complete pack was not found.
fn or_part<T>(
    path: &Path,
    outcome: io::Result<T>,
    with_part: impl Fn(&Path) -> io::Result<T>,
) -> io::Result<T> {
    match outcome {
        Err(error) if error.kind() == io::ErrorKind::NotFound && is_pack(path) => {
            with_part(&data_path(path))
        }
        outcome => outcome,
    }
}

/// Removes the sparse file and the block table of a partial pack.
fn remove_part(disk: &dyn Disk, pack: &Path) -> io::Result<()> {
    let removed = disk.remove(&data_path(pack));
    ignore_missing(disk.remove(&table_path(pack))).and(removed)
}

impl PartialDisk {
    fn local(&self) -> &dyn Disk {
        self.backing.bucket.disk()
    }
}

impl Disk for PartialDisk {
    fn open(&self, path: &Path, how: Open) -> io::Result<Box<dyn File>> {
        let open_partial = |_: &Path| match Reader::open(path, self.backing.clone()) {
            // The download has completed in the meantime.
            Err(error) if error.kind() == io::ErrorKind::NotFound => self.local().open(path, how),
            reader => Ok(Box::new(PartialFile(Arc::new(reader?))) as _),
        };
        or_part(path, self.local().open(path, how), open_partial)
    }

    fn stat(&self, path: &Path) -> io::Result<Stat> {
        or_part(path, self.local().stat(path), |part| {
            // The download may have completed between the two calls, so try the pack again.
            self.local().stat(part).or_else(|_| self.local().stat(path))
        })
    }

    fn space(&self, path: &Path) -> io::Result<maniac_disk::Space> {
        self.local().space(path)
    }

    fn list(&self, directory: &Path) -> io::Result<Vec<OsString>> {
        // List a partial pack under the name of the complete one, and hide its block table.
        let visible_name = |name: OsString| match Path::new(&name).extension() {
            Some(extension) if extension == "blocks" => None,
            Some(extension) if extension == "part" => {
                Path::new(&name).file_stem().map(OsString::from)
            }
            _ => Some(name),
        };
        let names: BTreeSet<OsString> = self
            .local()
            .list(directory)?
            .into_iter()
            .filter_map(visible_name)
            .collect();
        Ok(names.into_iter().collect())
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.local().rename(from, to)?;
        // The renamed file supersedes a partial pack of the same name.
        if is_pack(to)
            && let Err(error) = ignore_missing(remove_part(self.local(), to))
        {
            tracing::warn!(path = %to.display(), %error, "cannot remove a replaced partial pack");
        }
        Ok(())
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        or_part(path, self.local().remove(path), |_| {
            remove_part(self.local(), path)
        })
    }

    fn create_temporary(
        &self,
        directory: &Path,
        prefix: &str,
        suffix: &str,
    ) -> io::Result<(PathBuf, Box<dyn File>)> {
        self.local().create_temporary(directory, prefix, suffix)
    }

    fn create_unnamed(&self, directory: &Path) -> io::Result<Box<dyn File>> {
        self.local().create_unnamed(directory)
    }

    fn resolve(&self, path: &Path) -> io::Result<PathBuf> {
        self.local().resolve(path)
    }

    fn create_directory(&self, path: &Path) -> io::Result<()> {
        self.local().create_directory(path)
    }

    fn create_directory_for(&self, path: &Path, source: Access) -> io::Result<()> {
        self.local().create_directory_for(path, source)
    }

    fn remove_directory(&self, path: &Path) -> io::Result<()> {
        self.local().remove_directory(path)
    }

    fn sync_directory(&self, path: &Path) -> io::Result<()> {
        self.local().sync_directory(path)
    }

    fn locks(&self, path: &Path) -> io::Result<Box<dyn Locks>> {
        // A store that cannot open its lock file falls back to read-only mode, so refusing the
        // locks makes it read-only.
        if self.writable {
            self.local().locks(path)
        } else {
            Err(io::ErrorKind::PermissionDenied.into())
        }
    }

    fn shared_locks(&self, path: &Path) -> io::Result<Box<dyn Locks>> {
        self.local().shared_locks(path)
    }

    fn check_file_system(&self, scratch: &Path) -> io::Result<()> {
        self.local().check_file_system(scratch)
    }

    fn now_ms(&self) -> i64 {
        self.local().now_ms()
    }

    fn monotonic_ns(&self) -> u64 {
        self.local().monotonic_ns()
    }

    fn sleep(&self, duration: Duration) {
        self.local().sleep(duration);
    }

    fn wait(&self, word: &AtomicU32, value: u32, timeout: Duration) {
        self.local().wait(word, value, timeout);
    }

    fn wake(&self, word: &AtomicU32, count: u32) -> bool {
        self.local().wake(word, count)
    }

    fn random(&self) -> io::Result<u128> {
        self.local().random()
    }

    fn boot(&self) -> [u64; 2] {
        self.local().boot()
    }

    fn forks(&self) -> u64 {
        self.local().forks()
    }

    fn spawn(&self, name: &str, run: Box<dyn FnOnce() + Send>) -> io::Result<()> {
        self.local().spawn(name, run)
    }
}
