//! Reads and writes `ORIGIN`, the text file that names the bucket of a partial store, and
//! `RESTORED`, which has the same form and names the bucket of any restored store.
//!
//! Both have only the bucket's public options, which are those without secrets.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::sync::Arc;

use maniac_disk::Disk;
use maniac_disk::os::{ProcessLocal, ProcessSetting};
use maniac_store::ORIGIN;
use parking_lot::Mutex;

use crate::client::bucket::Bucket;
use crate::error::{RemoteError, io as io_error};
use crate::files;

const RESTORED: &str = "RESTORED";

type Buckets = BTreeMap<(String, String), Arc<Bucket>>;

/// The open buckets, by URL and public options. This lets a restored store keep using the
/// credentials that were passed to the restore, which `ORIGIN` does not store.
static BUCKETS: ProcessLocal<Mutex<Buckets>> = ProcessLocal::new(Mutex::default);
/// The options of restores, with which a forked child opens connections of its own.
static GIVEN_OPTIONS: ProcessSetting<BTreeMap<(String, String), String>> = ProcessSetting::unset();

fn key(bucket: &Bucket) -> (String, String) {
    (bucket.url().to_owned(), bucket.public_options().to_owned())
}

/// Lets the stores of this process that come from `bucket` use its connection and credentials.
pub(crate) fn remember(bucket: &Arc<Bucket>) {
    BUCKETS.lock().insert(key(bucket), bucket.clone());
    GIVEN_OPTIONS.update(|options| {
        options.insert(key(bucket), bucket.given_options().to_owned());
    });
}

/// What a store is restored for.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Purpose {
    /// A store of its own, which can be written. Its downloaded blocks are never evicted.
    Store,
    /// A read replica, which follows the bucket. Only its `ReplicaUpdater` may modify it, and its
    /// cached blocks may be evicted.
    Replica,
}

/// The contents of `ORIGIN`.
pub(crate) struct OriginFile {
    pub bucket: Arc<Bucket>,
    pub purpose: Purpose,
}

/// Writes and syncs a store's `ORIGIN`.
pub(crate) fn write(store: &Path, bucket: &Bucket, purpose: Purpose) -> Result<(), RemoteError> {
    write_file(&store.join(ORIGIN), bucket, purpose)
}

/// Records the bucket from which a store is restored.
pub(crate) fn write_source(store: &Path, bucket: &Bucket) -> Result<(), RemoteError> {
    write_file(&store.join(RESTORED), bucket, Purpose::Store)
}

fn write_file(path: &Path, bucket: &Bucket, purpose: Purpose) -> Result<(), RemoteError> {
    let follows = purpose == Purpose::Replica;
    let text = format!(
        "url {}\noptions {}\nfollows {follows}\n",
        bucket.url(),
        bucket.public_options()
    );
    files::write_synced(bucket.disk(), path, text.as_bytes())
}

/// Reads a store's `ORIGIN`. Returns `None` if the store is fully downloaded.
pub(crate) fn read(disk: &Arc<dyn Disk>, store: &Path) -> Result<Option<OriginFile>, RemoteError> {
    read_file(disk, &store.join(ORIGIN))
}

/// Opens the bucket from which a store was restored, if it was.
pub(crate) fn source(store: &Path) -> Result<Option<Arc<Bucket>>, RemoteError> {
    Ok(read_file(&files::host_disk(), &store.join(RESTORED))?.map(|origin| origin.bucket))
}

/// Returns the URL from which a store was restored, if that is known.
pub fn restored_from(store: &Path) -> Option<String> {
    let text = files::read_text(&*files::host_disk(), &store.join(RESTORED)).ok()?;
    Some(text.lines().next()?.strip_prefix("url ")?.to_owned())
}

/// Parses such a file, and opens its bucket. Returns `None` if the file does not exist.
fn read_file(disk: &Arc<dyn Disk>, path: &Path) -> Result<Option<OriginFile>, RemoteError> {
    let text = match files::read_text(&**disk, path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        text => text.map_err(io_error(path, "read"))?,
    };
    let line = |name: &str| {
        text.lines()
            .find_map(|line| line.strip_prefix(name)?.strip_prefix(' '))
            .unwrap_or("")
    };
    let bucket_key = (line("url").to_owned(), line("options").to_owned());
    let cached = BUCKETS.lock().get(&bucket_key).cloned();
    let bucket = match cached {
        Some(cached) => cached,
        None => {
            // Prefer the options of the restore, which include its credentials.
            let given_options = GIVEN_OPTIONS.get().remove(&bucket_key);
            let (_, public_options) = bucket_key;
            let options = given_options.unwrap_or(public_options);
            let bucket = Arc::new(Bucket::open_on(disk.clone(), line("url"), &options)?);
            // If another thread has opened the bucket meanwhile, use that connection.
            BUCKETS.lock().entry(key(&bucket)).or_insert(bucket).clone()
        }
    };
    let purpose = if line("follows") == "true" {
        Purpose::Replica
    } else {
        Purpose::Store
    };
    Ok(Some(OriginFile { bucket, purpose }))
}
