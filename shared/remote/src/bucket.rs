//! The objects of one store: read, written once, and one of them exchanged under the condition that nobody else has.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use bytes::Bytes;
use futures_util::{StreamExt, TryStreamExt, stream};
use maniac_base::Kind;
use object_store::path::Path;
use object_store::{
    Error, GetOptions, ObjectStore, ObjectStoreExt, PutMode, PutOptions, PutPayload, UpdateVersion, WriteMultipart,
};
use tokio::runtime::Handle;

use crate::error::{RemoteError, reason};
use crate::place::{self, Place, WhenToFetch};
use crate::runtime::sync_await;
use crate::transport::CONCURRENT_PARTS;

/// From so many bytes on it is worth a request to ask whether an object is there already.
const WORTH_A_LOOK: u64 = 1 << 20;
/// An object that is larger is sent in parts of at least so many bytes.
const PART: u64 = 8 << 20;
/// S3 takes as many parts of an object.
const MOST_PARTS: u64 = 9_000;

pub struct Bucket {
    url: String,
    place: Place,
    requests: AtomicU64,
    sent: AtomicU64,
}

/// Reads bytes of a file from an offset on.
pub type ReadAt<'a> = &'a dyn Fn(u64, &mut [u8]) -> Result<(), RemoteError>;

/// Asked again and again whether to go on waiting.
pub type GoOn<'a> = &'a dyn Fn() -> bool;

/// An object, as a list has it.
pub struct Listed {
    /// Behind the prefix.
    pub name: String,
    pub bytes: u64,
    /// Milliseconds since 1970-01-01 UTC.
    pub written_ms: i64,
}

/// Which root somebody has seen.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Seen(Option<UpdateVersion>);

impl Bucket {
    pub fn open(url: &str, options: &str) -> Result<Bucket, RemoteError> {
        let url = url.trim_end_matches('/').to_owned();
        let place = place::parse(&url, options)?;
        Ok(Bucket { place, url, requests: AtomicU64::new(0), sent: AtomicU64::new(0) })
    }

    pub fn url(&self) -> &str {
        &self.url
    }

    /// Tells it from a bucket of the same name on another server.
    pub fn address(&self) -> String {
        format!("{}{}", self.place.server, self.url)
    }

    pub fn interval(&self) -> Duration {
        self.place.interval
    }

    pub fn when_to_fetch(&self) -> WhenToFetch {
        self.place.when_to_fetch
    }

    /// The options without secrets.
    pub fn shown_options(&self) -> &str {
        &self.place.shown_options
    }

    /// Requests, and bytes that were sent, since it was opened.
    pub fn totals(&self) -> (u64, u64) {
        (self.requests.load(Relaxed), self.sent.load(Relaxed))
    }

    pub fn path(&self, name: &str) -> Path {
        self.place.prefix.parts().chain(Path::from(name).parts()).collect()
    }

    pub fn storage(&self) -> Arc<dyn ObjectStore> {
        self.place.storage.clone()
    }

    fn failed(&self, action: &str, name: &str, error: &Error) -> RemoteError {
        let kind = match error {
            Error::NotFound { .. } | Error::PermissionDenied { .. } | Error::Unauthenticated { .. } => Kind::NotFound,
            _ => Kind::Unavailable,
        };
        let action = format!("{action} {name}").trim_end().to_owned();
        RemoteError::Storage { url: self.url.clone(), action, reason: reason(error), kind }
    }

    /// Waits for a request, which is counted.
    pub fn wait<T: Send + 'static>(
        &self,
        what: &'static str,
        future: impl Future<Output = T> + Send + 'static,
        go_on: GoOn<'_>,
    ) -> Result<T, RemoteError> {
        self.requests.fetch_add(1, Relaxed);
        let _operation = self.place.activity.start_operation();
        let io = |error: std::io::Error| RemoteError::Storage {
            url: self.url.clone(),
            action: what.to_owned(),
            reason: error.to_string(),
            kind: Kind::Unavailable,
        };
        sync_await(future, go_on).map_err(io)?.ok_or(RemoteError::Interrupted { what })
    }

    /// An object, and which one it is; nothing if it isn't there.
    pub fn get(&self, name: &str, go_on: GoOn<'_>) -> Result<Option<(Bytes, Seen)>, RemoteError> {
        self.get_other(name, &Seen::NOTHING, go_on)
    }

    /// The same; nothing also if it still is the one that was `seen`.
    pub fn get_other(&self, name: &str, seen: &Seen, go_on: GoOn<'_>) -> Result<Option<(Bytes, Seen)>, RemoteError> {
        let (storage, path) = (self.storage(), self.path(name));
        let e_tag = seen.0.as_ref().and_then(|version| version.e_tag.clone());
        let read = async move {
            let found = storage.get_opts(&path, GetOptions::new().with_if_none_match(e_tag)).await?;
            let version = UpdateVersion { e_tag: found.meta.e_tag.clone(), version: found.meta.version.clone() };
            Ok((found.bytes().await?, Seen(Some(version))))
        };
        match self.wait("reading from object storage", read, go_on)? {
            Ok(found) => Ok(Some(found)),
            Err(Error::NotFound { .. } | Error::NotModified { .. }) => Ok(None),
            Err(error) => Err(self.failed("reading", name, &error)),
        }
    }

    /// Reads a range of an object, which must exist.
    pub fn get_range(&self, name: &str, range: Range<u64>, go_on: GoOn<'_>) -> Result<Bytes, RemoteError> {
        let (storage, path) = (self.storage(), self.path(name));
        let read =
            self.wait("reading from object storage", async move { storage.get_range(&path, range).await }, go_on)?;
        read.map_err(|error| self.failed("reading a range of", name, &error))
    }

    /// Returns true if a request is in flight, and none has made progress for `timeout`.
    pub fn is_silent_for(&self, timeout: Duration) -> bool {
        self.place.activity.is_silent_for(timeout)
    }

    /// Returns true if bytes of a successful response have arrived in the last `period`.
    pub fn has_received_within(&self, period: Duration) -> bool {
        self.place.activity.has_received_within(period)
    }

    /// Several objects, fetched side by side.
    pub fn get_all(&self, names: Vec<String>, go_on: GoOn<'_>) -> Result<Vec<Option<Bytes>>, RemoteError> {
        let Some(more) = names.len().checked_sub(1) else { return Ok(Vec::new()) };
        self.requests.fetch_add(more as u64, Relaxed);
        let objects: Vec<_> = names.into_iter().map(|name| (self.storage(), self.path(&name), name)).collect();
        let one = |(storage, path, name): (Arc<dyn ObjectStore>, Path, String)| async move {
            match async { storage.get(&path).await?.bytes().await }.await {
                Err(Error::NotFound { .. }) => Ok(None),
                found => found.map(Some).map_err(|error| (name, error)),
            }
        };
        let requests: Vec<_> = objects.into_iter().map(one).collect();
        let all = stream::iter(requests).buffered(2 * CONCURRENT_PARTS).try_collect();
        self.wait("reading from object storage", all, go_on)?
            .map_err(|(name, error)| self.failed("reading", &name, &error))
    }

    /// Writes an object whose name says what is in it. It may be there already.
    pub fn put(&self, name: &str, bytes: Vec<u8>, go_on: GoOn<'_>) -> Result<(), RemoteError> {
        let (storage, path) = (self.storage(), self.path(name));
        self.sent.fetch_add(bytes.len() as u64, Relaxed);
        let write = async move { storage.put(&path, PutPayload::from(bytes)).await };
        let written = self.wait("writing to object storage", write, go_on)?;
        written.map(drop).map_err(|error| self.failed("writing", name, &error))
    }

    /// Writes an object of so many bytes, which `read` gives by their offset, unless it exists.
    pub fn put_file(&self, name: &str, length: u64, read: ReadAt<'_>, go_on: GoOn<'_>) -> Result<(), RemoteError> {
        // An upload that was cut short may have come so far, or another node's.
        let (storage, path) = (self.storage(), self.path(name));
        let exists = async move { storage.head(&path).await.is_ok_and(|there| there.size == length) };
        if length >= WORTH_A_LOOK && self.wait("writing to object storage", exists, go_on)? {
            return Ok(());
        }
        self.overwrite_file(name, length, read, go_on)
    }

    /// Like `put_file`, but replaces an existing object.
    pub fn overwrite_file(
        &self,
        name: &str,
        length: u64,
        read: ReadAt<'_>,
        go_on: GoOn<'_>,
    ) -> Result<(), RemoteError> {
        let part = PART.max(length.div_ceil(MOST_PARTS));
        let piece = |at: u64| {
            let mut bytes = vec![0; (length - at).min(part) as usize];
            read(at, &mut bytes).map(|()| bytes)
        };
        let what = "writing to object storage";
        let failed = |error: Error| self.failed("writing", name, &error);
        if length <= part {
            return self.put(name, piece(0)?, go_on);
        }
        let (storage, path) = (self.storage(), self.path(name));
        let begin = async move {
            let parts = WriteMultipart::new_with_chunk_size(storage.put_multipart(&path).await?, part as usize);
            Ok(Unfinished { parts: Some(parts), runtime: Handle::current() })
        };
        let mut upload = self.wait(what, begin, go_on)?.map_err(failed)?;
        for at in (0..length).step_by(part as usize) {
            let bytes = piece(at)?;
            self.sent.fetch_add(bytes.len() as u64, Relaxed);
            let send = async move {
                upload.parts().wait_for_capacity(CONCURRENT_PARTS).await?;
                upload.parts().put(Bytes::from(bytes));
                Ok(upload)
            };
            upload = self.wait(what, send, go_on)?.map_err(failed)?;
        }
        let finish = async move {
            upload.parts().wait_for_capacity(0).await?;
            upload.parts.take().expect("it is unfinished").finish().await
        };
        self.wait(what, finish, go_on)?.map(drop).map_err(failed)
    }

    /// Where it is, if that is on this machine.
    pub fn folder(&self) -> Option<&std::path::Path> {
        self.place.folder.as_deref()
    }

    /// Exchanges an object, if it still is the one that was `seen`. Gives nothing if it isn't.
    pub fn swap(&self, name: &str, seen: &Seen, bytes: Vec<u8>, go_on: GoOn<'_>) -> Result<Option<Seen>, RemoteError> {
        let (storage, path) = (self.storage(), self.path(name));
        self.sent.fetch_add(bytes.len() as u64, Relaxed);
        let mode = match &seen.0 {
            Some(version) => PutMode::Update(version.clone()),
            None => PutMode::Create,
        };
        let payload = PutPayload::from(bytes);
        let folder = self.place.folder.clone();
        let write = async move {
            match folder {
                Some(folder) => swap_file(&*storage, &folder, &path, mode, payload).await,
                None => storage.put_opts(&path, payload, PutOptions::from(mode)).await,
            }
        };
        match self.wait("writing to object storage", write, go_on)? {
            Ok(put) => Ok(Some(Seen(Some(put.into())))),
            Err(Error::Precondition { .. } | Error::AlreadyExists { .. }) => Ok(None),
            Err(error) => Err(self.failed("writing", name, &error)),
        }
    }

    /// All objects below the prefix.
    pub fn list(&self, go_on: GoOn<'_>) -> Result<Vec<Listed>, RemoteError> {
        let (storage, prefix) = (self.storage(), self.place.prefix.clone());
        let list = async move { storage.list(Some(&prefix)).try_collect::<Vec<_>>().await };
        let listed = self.wait("listing object storage", list, go_on)?;
        let listed = listed.map_err(|error| self.failed("listing", "", &error))?;
        let named = listed.into_iter().filter_map(|object| {
            let name: Path = object.location.prefix_match(&self.place.prefix)?.collect();
            let written_ms = object.last_modified.timestamp_millis();
            Some(Listed { name: name.into(), bytes: object.size, written_ms })
        });
        Ok(named.collect())
    }

    /// Removes an object, which may be gone already.
    pub fn delete(&self, name: &str, go_on: GoOn<'_>) -> Result<(), RemoteError> {
        let (storage, path) = (self.storage(), self.path(name));
        match self.wait("removing from object storage", async move { storage.delete(&path).await }, go_on)? {
            Ok(()) | Err(Error::NotFound { .. }) => Ok(()),
            Err(error) => Err(self.failed("removing", name, &error)),
        }
    }
}

/// An object that is sent in parts. If that is given up, the storage is told, which would keep them and charge for them.
struct Unfinished {
    parts: Option<WriteMultipart>,
    runtime: Handle,
}

impl Unfinished {
    fn parts(&mut self) -> &mut WriteMultipart {
        self.parts.as_mut().expect("it is unfinished")
    }
}

impl Drop for Unfinished {
    fn drop(&mut self) {
        drop(self.parts.take().map(|parts| self.runtime.spawn(parts.abort())));
    }
}

impl Seen {
    /// There is none.
    pub const NOTHING: Seen = Seen(None);
}

/// A folder compares and exchanges nothing by itself: those who do it there exclude each other with a lock.
async fn swap_file(
    storage: &dyn ObjectStore,
    folder: &std::path::Path,
    path: &Path,
    mode: PutMode,
    payload: PutPayload,
) -> object_store::Result<object_store::PutResult> {
    let io = |source: std::io::Error| Error::Generic { store: "folder", source: source.into() };
    std::fs::create_dir_all(folder).map_err(io)?;
    let lock = std::fs::File::options().create(true).truncate(false).write(true).open(folder.join("lock"));
    let lock = lock.map_err(io)?;
    // Nobody holds it for longer than a write takes.
    lock.lock().map_err(io)?;
    if let PutMode::Update(expected) = &mode {
        let found = storage.head(path).await?;
        if found.e_tag != expected.e_tag {
            let (path, source) = (path.to_string(), "somebody else has written it".into());
            return Err(Error::Precondition { path, source });
        }
        return storage.put(path, payload).await;
    }
    storage.put_opts(path, payload, PutOptions::from(mode)).await
}
