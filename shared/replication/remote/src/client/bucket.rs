//! Blocking, cancellable operations on the objects under one prefix.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use bytes::Bytes;
use futures_util::{StreamExt, TryStreamExt, stream};
use maniac_base::Kind;
use maniac_disk::os::{access_for_copy, lock_whole_file, process_access};
use maniac_disk::{Access, Disk};
use object_store::path::Path;
use object_store::{
    Error, GetOptions, ObjectStore, ObjectStoreExt, PutMode, PutOptions, PutPayload, UpdateVersion,
    WriteMultipart,
};
use parking_lot::Mutex;
use tokio::runtime::Handle;

use crate::client::content::Content;
use crate::client::folder::Folder;
use crate::client::location::{self, FetchMode, RemoteLocation};
use crate::client::runtime::sync_await;
use crate::client::seek_table::SeekTable;
use crate::client::transport::CONCURRENT_PARTS;
use crate::error::{RemoteError, is_unsupported, lacks_bucket, reason};
use crate::files::host_disk;
use crate::format::{DecodeError, Encoding};

/// Before an object of this size is uploaded, a HEAD request checks whether it exists.
const MIN_BYTES_FOR_HEAD: u64 = 1 << 20;
/// Larger objects use a multipart upload, with parts of at least this many bytes. It is the
/// smallest size that S3 accepts, because several parts are in memory at once.
const PART: u64 = 5 << 20;
/// Stays below S3's limit of 10,000 parts per object.
const MAX_PARTS: u64 = 9_000;
const CONCURRENT_COPIES: usize = 32;
const READING: &str = "reading from object storage";
const WRITING: &str = "writing to object storage";

/// A connection between the local machine and one store's prefix in object storage. Object names
/// are relative to the prefix. A cancelled or failed write may still take effect.
///
/// Methods fail with `Storage` if a request fails, and with `Interrupted` if it is cancelled.
pub struct Bucket {
    url: String,
    location: RemoteLocation,
    /// The prefix from which `below` has derived this one.
    parent: Option<Path>,
    disk: Arc<dyn Disk>,
    requests: AtomicU64,
    sent: AtomicU64,
    transfer: Mutex<Transfer>,
}

/// The progress of the current upload or verification, in bytes of content.
#[derive(Clone, Copy, Default)]
struct Transfer {
    done: u64,
    total: u64,
}

/// Polled during a wait. Returning false cancels the operation.
pub type ShouldContinue<'a> = &'a dyn Fn() -> bool;

/// An entry of a bucket listing.
pub struct ListedObject {
    /// The name, relative to the prefix.
    pub name: String,
    /// The size.
    pub bytes: u64,
    /// Milliseconds since 1970-01-01 UTC.
    pub written_ms: i64,
}

/// The ETag or version of an object, for conditional requests.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ObjectVersion(Option<UpdateVersion>);

impl Bucket {
    /// Prepares a connection, without a request. `options` is a JSON object, or empty.
    ///
    /// # Errors
    /// `BadUrl` or `BadOptions` if an argument is invalid.
    pub fn open(url: &str, options: &str) -> Result<Bucket, RemoteError> {
        Bucket::open_on(host_disk(), url, options)
    }

    /// Like `open`, with another local disk and clock.
    pub(crate) fn open_on(
        disk: Arc<dyn Disk>,
        url: &str,
        options: &str,
    ) -> Result<Bucket, RemoteError> {
        let url = url.trim_end_matches('/').to_owned();
        let location = location::parse(&url, options)?;
        Ok(Bucket::new(disk, url, location))
    }

    fn new(disk: Arc<dyn Disk>, url: String, location: RemoteLocation) -> Bucket {
        Bucket {
            location,
            parent: None,
            disk,
            url,
            requests: AtomicU64::default(),
            sent: AtomicU64::default(),
            transfer: Mutex::default(),
        }
    }

    /// Returns the prefix of a folder in this one, on the same connection.
    pub(crate) fn below(&self, name: &str) -> Bucket {
        let folder = self
            .location
            .folder
            .as_ref()
            .map(|folder| folder.join(name));
        let location = RemoteLocation {
            prefix: self.path(name),
            folder,
            ..self.location.clone()
        };
        let below = Bucket::new(self.disk.clone(), format!("{}/{name}", self.url), location);
        Bucket {
            parent: Some(self.location.prefix.clone()),
            ..below
        }
    }

    /// Returns the local disk that downloads are written to, which also supplies the clock.
    pub fn disk(&self) -> &dyn Disk {
        &*self.disk
    }

    /// Returns the same disk as `disk`, for a caller that keeps it.
    pub(crate) fn shared_disk(&self) -> &Arc<dyn Disk> {
        &self.disk
    }

    /// Returns the URL, without a trailing slash.
    pub fn url(&self) -> &str {
        &self.url
    }

    /// Returns a string that also distinguishes buckets of the same name on different servers.
    pub(crate) fn address(&self) -> String {
        format!("{}{}", self.location.server, self.url)
    }

    pub(crate) fn interval(&self) -> Duration {
        self.location.interval
    }

    pub(crate) fn lease_timeout(&self) -> Duration {
        self.location.lease_timeout
    }

    pub(crate) fn fetch_mode(&self) -> FetchMode {
        self.location.fetch_mode
    }

    /// Returns the option `single_writer`.
    pub fn has_single_writer(&self) -> bool {
        self.location.has_single_writer
    }

    /// Checks that the bucket can be used for a `feature` with several writers.
    ///
    /// # Errors
    /// `BadOptions` if the option `single_writer` has turned conditional writes off.
    pub fn require_conditions(&self, feature: &str) -> Result<(), RemoteError> {
        if !self.has_single_writer() {
            return Ok(());
        }
        let reason = format!("{feature} needs conditional writes, which single_writer turns off");
        Err(RemoteError::BadOptions {
            url: self.url.clone(),
            reason,
        })
    }

    /// Returns the options as they were given, with their secrets.
    pub(crate) fn given_options(&self) -> &str {
        &self.location.client.options
    }

    /// Returns the options as JSON, without secrets.
    pub fn public_options(&self) -> &str {
        &self.location.public_options
    }

    /// Returns the number of requests and of uploaded bytes since the bucket was opened.
    pub(crate) fn totals(&self) -> (u64, u64) {
        (self.requests.load(Relaxed), self.sent.load(Relaxed))
    }

    pub(crate) fn begin_transfer(&self, total_bytes: u64) {
        *self.transfer.lock() = Transfer {
            done: 0,
            total: total_bytes,
        };
    }

    pub(crate) fn advance_transfer(&self, bytes: u64) {
        self.transfer.lock().done += bytes;
    }

    /// Returns the completed and the total bytes of a transfer that is unfinished.
    pub(crate) fn transfer(&self) -> Option<(u64, u64)> {
        let Transfer { done, total } = *self.transfer.lock();
        (done < total).then_some((done, total))
    }

    pub(crate) fn path(&self, name: &str) -> Path {
        self.location
            .prefix
            .parts()
            .chain(Path::from(name).parts())
            .collect()
    }

    pub(crate) fn storage(&self) -> Arc<dyn ObjectStore> {
        self.location.storage()
    }

    /// Returns the error for an object that cannot be decoded.
    pub fn unreadable(&self, object: &str, why: DecodeError) -> RemoteError {
        match why {
            DecodeError::OtherFormat(found, supported) => RemoteError::OtherFormat {
                url: self.url.clone(),
                found,
                supported,
            },
            DecodeError::Corrupt(reason) => self.corrupt(object, reason),
        }
    }

    /// Returns the error for an object that is missing or corrupt.
    pub fn corrupt(&self, object: &str, reason: &str) -> RemoteError {
        RemoteError::Corrupt {
            url: self.url.clone(),
            object: object.to_owned(),
            reason: reason.to_owned(),
        }
    }

    fn request_error(&self, action: &str, name: &str, error: &Error) -> RemoteError {
        // A missing bucket must not pass for a missing object. `Input` says that no retry can help.
        let kind = match error {
            Error::NotFound { .. } if !lacks_bucket(error) => Kind::NotFound,
            _ if is_unsupported(error) => Kind::Input,
            _ => Kind::Unavailable,
        };
        RemoteError::storage(
            &self.url,
            format!("{action} {name}").trim_end(),
            kind,
            reason(error),
        )
    }

    /// Counts a request, and blocks until it completes or is cancelled.
    pub(crate) fn wait<T: Send + 'static>(
        &self,
        what: &'static str,
        future: impl Future<Output = T> + Send + 'static,
        should_continue: ShouldContinue<'_>,
    ) -> Result<T, RemoteError> {
        self.requests.fetch_add(1, Relaxed);
        let _operation = self.location.activity.start_operation();
        let io = |error| RemoteError::storage(&self.url, what, Kind::Unavailable, error);
        sync_await(future, should_continue)
            .map_err(io)?
            .ok_or(RemoteError::Interrupted { what })
    }

    /// Like `wait`, for a request that creates the object `name`.
    fn write<T: Send + 'static>(
        &self,
        name: &str,
        future: impl Future<Output = T> + Send + 'static,
        should_continue: ShouldContinue<'_>,
    ) -> Result<T, RemoteError> {
        let write = || self.wait(WRITING, future, should_continue);
        // In a folder, the object's directories and owner need extra steps.
        match self.folder() {
            Some(folder) => folder.write(name, write),
            None => write(),
        }
    }

    /// Returns an object and its version, or `None` if it does not exist.
    ///
    /// # Errors
    /// `Storage` if the request fails or the bucket does not exist. `Interrupted` if cancelled.
    pub fn get(
        &self,
        name: &str,
        should_continue: ShouldContinue<'_>,
    ) -> Result<Option<(Bytes, ObjectVersion)>, RemoteError> {
        self.get_if_changed(name, &ObjectVersion::ABSENT, should_continue)
    }

    /// Like `get`, but also returns `None` if the object still has the version `seen`. Fails with
    /// `Empty` if the object had that version and is gone.
    pub(crate) fn get_if_changed(
        &self,
        name: &str,
        seen: &ObjectVersion,
        should_continue: ShouldContinue<'_>,
    ) -> Result<Option<(Bytes, ObjectVersion)>, RemoteError> {
        let storage = self.storage();
        let path = self.path(name);
        let e_tag = seen.0.as_ref().and_then(|version| version.e_tag.clone());
        let read = async move {
            let response = storage
                .get_opts(&path, GetOptions::new().with_if_none_match(e_tag))
                .await?;
            let version = UpdateVersion {
                e_tag: response.meta.e_tag.clone(),
                version: response.meta.version.clone(),
            };
            Ok((response.bytes().await?, ObjectVersion(Some(version))))
        };
        match self.wait(READING, read, should_continue)? {
            Ok(object) => Ok(Some(object)),
            // Servers report a missing bucket like a missing object, so tell the two apart first.
            Err(error) if lacks_bucket(&error) => Err(self.request_error("reading", name, &error)),
            Err(Error::NotFound { .. }) if seen.0.is_some() => Err(RemoteError::Empty {
                url: self.url().to_owned(),
            }),
            Err(Error::NotFound { .. } | Error::NotModified { .. }) => Ok(None),
            Err(error) => Err(self.request_error("reading", name, &error)),
        }
    }

    /// Reads a range of an object.
    ///
    /// # Errors
    /// `Storage` if the request fails, with the kind `NotFound` if the object does not exist.
    /// `Interrupted` if cancelled.
    pub fn get_range(
        &self,
        name: &str,
        range: Range<u64>,
        should_continue: ShouldContinue<'_>,
    ) -> Result<Bytes, RemoteError> {
        let storage = self.storage();
        let path = self.path(name);
        let read = self.wait(
            READING,
            async move { storage.get_range(&path, range).await },
            should_continue,
        )?;
        read.map_err(|error| self.request_error("reading a range of", name, &error))
    }

    /// Returns true if a request is in flight, and none has made progress for `timeout`.
    pub(crate) fn is_silent_for(&self, timeout: Duration) -> bool {
        self.location.activity.is_silent_for(timeout)
    }

    /// Returns true if bytes of a successful response have arrived in the last `period`.
    pub(crate) fn has_received_within(&self, period: Duration) -> bool {
        self.location.activity.has_received_within(period)
    }

    /// Fetches objects concurrently, and returns them in order. A missing object is `None`.
    ///
    /// # Errors
    /// `Storage` if any request fails. `Interrupted` if cancelled.
    pub fn get_all(
        &self,
        names: Vec<String>,
        should_continue: ShouldContinue<'_>,
    ) -> Result<Vec<Option<Bytes>>, RemoteError> {
        if names.is_empty() {
            return Ok(Vec::new());
        }
        // `wait` counts one of the requests.
        self.requests.fetch_add(names.len() as u64 - 1, Relaxed);
        let objects: Vec<_> = names
            .into_iter()
            .map(|name| (self.storage(), self.path(&name), name))
            .collect();
        let get_one = |(storage, path, name): (Arc<dyn ObjectStore>, Path, String)| async move {
            match async { storage.get(&path).await?.bytes().await }.await {
                Err(Error::NotFound { .. }) => Ok(None),
                Err(error) => Err((name, error)),
                Ok(bytes) => Ok(Some(bytes)),
            }
        };
        let requests: Vec<_> = objects.into_iter().map(get_one).collect();
        let all = stream::iter(requests)
            .buffered(2 * CONCURRENT_PARTS)
            .try_collect();
        self.wait(READING, all, should_continue)?
            .map_err(|(name, error)| self.request_error("reading", &name, &error))
    }

    /// Writes an object unconditionally, which is idempotent for content-addressed names.
    ///
    /// # Errors
    /// `Storage` if the request fails. `Interrupted` if cancelled. The write may still take effect.
    pub fn put(
        &self,
        name: &str,
        bytes: Vec<u8>,
        should_continue: ShouldContinue<'_>,
    ) -> Result<(), RemoteError> {
        let storage = self.storage();
        let path = self.path(name);
        self.sent.fetch_add(bytes.len() as u64, Relaxed);
        let write = async move { storage.put(&path, PutPayload::from(bytes)).await };
        match self.write(name, write, should_continue)? {
            Ok(_) => Ok(()),
            Err(error) => Err(self.request_error("writing", name, &error)),
        }
    }

    /// Returns true if an object exists, and its size fits `length` bytes of content.
    pub(crate) fn has_whole(
        &self,
        name: &str,
        length: u64,
        encoding: Encoding,
        should_continue: ShouldContinue<'_>,
    ) -> Result<bool, RemoteError> {
        let storage = self.storage();
        let path = self.path(name);
        let is_whole = async move {
            match SeekTable::of(encoding, length) {
                // The size of a compressed object is unknown, so check its seek table instead.
                Some(table) => table
                    .locate(&*storage, &path, 0..length)
                    .await
                    .map(|range| range.is_some()),
                None => storage.head(&path).await.map(|meta| meta.size == length),
            }
        };
        match self.wait(READING, is_whole, should_continue)? {
            Err(Error::NotFound { .. }) => Ok(false),
            is_whole => is_whole.map_err(|error| self.request_error("reading", name, &error)),
        }
    }

    /// Returns the server's time of an object's last write, in milliseconds since the Unix epoch.
    pub(crate) fn written_ms(
        &self,
        name: &str,
        should_continue: ShouldContinue<'_>,
    ) -> Result<i64, RemoteError> {
        let storage = self.storage();
        let path = self.path(name);
        let head = async move { storage.head(&path).await };
        match self.wait(READING, head, should_continue)? {
            Ok(meta) => Ok(meta.last_modified.timestamp_millis()),
            Err(error) => Err(self.request_error("reading", name, &error)),
        }
    }

    /// Makes the server copy objects from the parent prefix, if there is one. Missing objects are
    /// skipped.
    pub(crate) fn copy_from_parent(
        &self,
        names: &[String],
        should_continue: ShouldContinue<'_>,
    ) -> Result<(), RemoteError> {
        let Some(parent) = &self.parent else {
            return Ok(());
        };
        let copy = |name: &String| {
            let from: Path = parent
                .parts()
                .chain(Path::from(name.as_str()).parts())
                .collect();
            let storage = self.storage();
            let to = self.path(name);
            async move {
                match storage.copy(&from, &to).await {
                    Err(Error::NotFound { .. }) => Ok(()),
                    copied => copied,
                }
            }
        };
        // In a folder, `write` prepares the directory of one object, so copy them one at a time.
        let batch_size = if self.folder().is_some() {
            1
        } else {
            CONCURRENT_COPIES
        };
        for names in names.chunks(batch_size) {
            let all = futures_util::future::try_join_all(names.iter().map(copy));
            self.write(&names[0], all, should_continue)?
                .map_err(|error| self.request_error("copying", "objects", &error))?;
        }
        Ok(())
    }

    /// Uploads an object. A large one is skipped if it already exists.
    pub(crate) fn put_file(
        &self,
        name: &str,
        content: Content<'_>,
        should_continue: ShouldContinue<'_>,
    ) -> Result<(), RemoteError> {
        // An interrupted upload or another node may have written the object, so look for it first.
        let exists = || {
            // For a subfolder, the server can copy the object from the main backup.
            self.copy_from_parent(&[name.to_owned()], should_continue)?;
            self.has_whole(name, content.length, content.encoding, should_continue)
        };
        if content.length >= MIN_BYTES_FOR_HEAD {
            match exists() {
                Ok(true) => {
                    self.advance_transfer(content.length);
                    return Ok(());
                }
                Err(error @ RemoteError::Interrupted { .. }) => return Err(error),
                // The check only saves an upload, so its failure does not prevent one.
                Ok(false) | Err(_) => (),
            }
        }
        self.overwrite_file(name, content, should_continue)
    }

    /// Like `put_file`, but replaces an existing object. At most `CONCURRENT_PARTS` parts are in
    /// memory.
    pub(crate) fn overwrite_file(
        &self,
        name: &str,
        content: Content<'_>,
        should_continue: ShouldContinue<'_>,
    ) -> Result<(), RemoteError> {
        let part_bytes = PART.max(content.length.div_ceil(MAX_PARTS)) as usize;
        let mut upload = None;
        let mut part = Vec::with_capacity(part_bytes.min(content.length as usize));
        content.encode(|bytes, content_bytes| {
            let (fitting, rest) = bytes.split_at(bytes.len().min(part_bytes - part.len()));
            part.extend_from_slice(fitting);
            if !rest.is_empty() {
                // The part is full and more bytes follow, so send it.
                upload = Some(self.put_part(
                    name,
                    upload.take(),
                    std::mem::take(&mut part),
                    should_continue,
                )?);
                part.reserve_exact(part_bytes);
                part.extend_from_slice(rest);
            }
            self.advance_transfer(content_bytes as u64);
            if should_continue() {
                Ok(())
            } else {
                Err(RemoteError::Interrupted { what: WRITING })
            }
        })?;

        // An object that fits into one part needs no multipart upload.
        if upload.is_none() {
            return self.put(name, part, should_continue);
        }
        let mut upload = self.put_part(name, upload, part, should_continue)?;
        let finish = async move {
            // A capacity of 0 waits until no part is in flight.
            upload.parts().wait_for_capacity(0).await?;
            upload
                .parts
                .take()
                .expect("it is unfinished")
                .finish()
                .await
        };
        match self.write(name, finish, should_continue)? {
            Ok(_) => Ok(()),
            Err(error) => Err(self.request_error("writing", name, &error)),
        }
    }

    /// Starts to send a part, and waits until another one may follow. The first part begins the
    /// upload, and determines the size of all parts but the last.
    fn put_part(
        &self,
        name: &str,
        upload: Option<MultipartUpload>,
        part: Vec<u8>,
        should_continue: ShouldContinue<'_>,
    ) -> Result<MultipartUpload, RemoteError> {
        let write_error = |error: Error| self.request_error("writing", name, &error);
        let storage = self.storage();
        let path = self.path(name);
        let part_bytes = part.len();
        let begin = async move {
            let parts = WriteMultipart::new_with_chunk_size(
                storage.put_multipart(&path).await?,
                part_bytes,
            );
            Ok(MultipartUpload {
                parts: Some(parts),
                runtime: Handle::current(),
            })
        };
        let mut upload = match upload {
            Some(upload) => upload,
            None => self
                .write(name, begin, should_continue)?
                .map_err(write_error)?,
        };
        self.sent.fetch_add(part_bytes as u64, Relaxed);
        let send = async move {
            upload.parts().put(Bytes::from(part));
            upload.parts().wait_for_capacity(CONCURRENT_PARTS).await?;
            Ok(upload)
        };
        self.wait(WRITING, send, should_continue)?
            .map_err(write_error)
    }

    /// Returns the directory of a `file://` bucket.
    pub fn folder(&self) -> Option<Folder<'_>> {
        self.location.folder.as_deref().map(Folder)
    }

    /// Returns the access for a store that is made from the bucket at `path`. The readers of object
    /// storage are unknown, so its copies are private.
    pub fn access_for_copy(&self, path: &std::path::Path) -> Access {
        let of_folder = self
            .folder()
            .and_then(|folder| access_for_copy(folder.0, path).ok());
        of_folder.unwrap_or_else(|| process_access().private())
    }

    /// Replaces an object if it still has the version `seen` (compare-and-swap). Returns the new
    /// version, or `None` if the condition failed, which includes that the object was deleted. With
    /// `single_writer`, the comparison and the write are not atomic.
    ///
    /// # Errors
    /// `Storage` if the request fails. `Interrupted` if cancelled. The write may still take effect.
    pub fn swap(
        &self,
        name: &str,
        seen: &ObjectVersion,
        bytes: Vec<u8>,
        should_continue: ShouldContinue<'_>,
    ) -> Result<Option<ObjectVersion>, RemoteError> {
        let storage = self.storage();
        let path = self.path(name);
        self.sent.fetch_add(bytes.len() as u64, Relaxed);
        let mode = match &seen.0 {
            Some(version) => PutMode::Update(version.clone()),
            None => PutMode::Create,
        };
        let payload = PutPayload::from(bytes);
        let folder = self.location.folder.clone();
        let has_single_writer = self.has_single_writer();
        let write = async move {
            match folder {
                Some(folder) => swap_file(&*storage, &folder, &path, mode, payload).await,
                None if has_single_writer => compare_and_put(&*storage, &path, mode, payload).await,
                None => {
                    storage
                        .put_opts(&path, payload, PutOptions::from(mode))
                        .await
                }
            }
        };
        match self.write(name, write, should_continue)? {
            Ok(put) => Ok(Some(ObjectVersion(Some(put.into())))),
            Err(Error::Precondition { .. } | Error::AlreadyExists { .. }) => Ok(None),
            // A folder and some servers report a deleted object as missing, and not as a failed
            // condition. A missing bucket is reported in the same way, but must remain an error.
            Err(error @ Error::NotFound { .. }) if seen.0.is_some() && !lacks_bucket(&error) => {
                Ok(None)
            }
            Err(error) => Err(self.request_error("writing", name, &error)),
        }
    }

    /// Lists all objects under the prefix.
    ///
    /// # Errors
    /// `Storage` if a request fails. `Interrupted` if cancelled.
    pub fn list(
        &self,
        should_continue: ShouldContinue<'_>,
    ) -> Result<Vec<ListedObject>, RemoteError> {
        self.list_after(None, should_continue)
    }

    /// Lists the objects whose names sort after `name`, or all objects without one.
    ///
    /// # Errors
    /// `Storage` if a request fails. `Interrupted` if cancelled.
    pub fn list_after(
        &self,
        name: Option<&str>,
        should_continue: ShouldContinue<'_>,
    ) -> Result<Vec<ListedObject>, RemoteError> {
        let storage = self.storage();
        let prefix = self.location.prefix.clone();
        let offset = name.map(|name| self.path(name));
        let list = async move {
            let objects = match offset {
                Some(offset) => storage.list_with_offset(Some(&prefix), &offset),
                None => storage.list(Some(&prefix)),
            };
            objects.try_collect::<Vec<_>>().await
        };
        let listed = self.wait("listing object storage", list, should_continue)?;
        let listed = listed.map_err(|error| self.request_error("listing", "", &error))?;
        let named = listed.into_iter().filter_map(|object| {
            let name: Path = object
                .location
                .prefix_match(&self.location.prefix)?
                .collect();
            let written_ms = object.last_modified.timestamp_millis();
            Some(ListedObject {
                name: name.into(),
                bytes: object.size,
                written_ms,
            })
        });
        Ok(named.collect())
    }

    /// Deletes an object if it exists.
    ///
    /// # Errors
    /// `Storage` if the request fails. `Interrupted` if cancelled.
    pub fn delete(
        &self,
        name: &str,
        should_continue: ShouldContinue<'_>,
    ) -> Result<(), RemoteError> {
        let storage = self.storage();
        let path = self.path(name);
        let delete = async move { storage.delete(&path).await };
        match self.wait("removing from object storage", delete, should_continue)? {
            Ok(()) | Err(Error::NotFound { .. }) => {
                // In a folder, each segment and each history has a directory. Removing it fails
                // unless it is empty, so try each time and ignore the error.
                if let Some(folder) = self.folder() {
                    let nested = name
                        .rmatch_indices('/')
                        .map(|(end, _)| &name[..end])
                        .filter(|path| path.contains('/'));
                    for directory in nested {
                        drop(std::fs::remove_dir(folder.0.join(directory)));
                    }
                }
                Ok(())
            }
            Err(error) => Err(self.request_error("removing", name, &error)),
        }
    }
}

/// Aborts an unfinished multipart upload when dropped, so that its parts are not kept and billed.
struct MultipartUpload {
    parts: Option<WriteMultipart>,
    runtime: Handle,
}

impl MultipartUpload {
    fn parts(&mut self) -> &mut WriteMultipart {
        self.parts.as_mut().expect("it is unfinished")
    }
}

impl Drop for MultipartUpload {
    fn drop(&mut self) {
        if let Some(parts) = self.parts.take() {
            self.runtime.spawn(parts.abort());
        }
    }
}

impl ObjectVersion {
    /// The version of an object that does not exist.
    pub const ABSENT: ObjectVersion = ObjectVersion(None);

    /// Returns true if the server has given the object a version id.
    pub(crate) fn has_id(&self) -> bool {
        // S3 reports the id "null" for an object that was written without versioning.
        self.0
            .as_ref()
            .and_then(|seen| seen.version.as_deref())
            .is_some_and(|id| !["", "null"].contains(&id))
    }
}

/// Checks a condition with a request of its own. A write between the two requests goes unnoticed.
async fn compare_and_put(
    storage: &dyn ObjectStore,
    path: &Path,
    mode: PutMode,
    payload: PutPayload,
) -> object_store::Result<object_store::PutResult> {
    match (storage.head(path).await, mode) {
        (Err(Error::NotFound { .. }), PutMode::Create) => storage.put(path, payload).await,
        (Ok(current), PutMode::Update(expected)) if current.e_tag == expected.e_tag => {
            storage.put(path, payload).await
        }
        (Ok(_) | Err(Error::NotFound { .. }), _) => Err(Error::Precondition {
            path: path.to_string(),
            source: "another writer has replaced it".into(),
        }),
        (Err(error), _) => Err(error),
    }
}

/// Implements compare-and-swap for a `file://` bucket, by means of a lock file.
async fn swap_file(
    storage: &dyn ObjectStore,
    folder: &std::path::Path,
    path: &Path,
    mode: PutMode,
    payload: PutPayload,
) -> object_store::Result<object_store::PutResult> {
    let io = |source: std::io::Error| Error::Generic {
        store: "folder",
        source: source.into(),
    };
    // Blocking is acceptable here, since the lock is held for only one write.
    let _lock = lock_whole_file(&folder.join("lock")).map_err(io)?;
    if let PutMode::Update(expected) = &mode {
        let current = storage.head(path).await?;
        if current.e_tag != expected.e_tag {
            let path = path.to_string();
            let source = "another writer has replaced it".into();
            return Err(Error::Precondition { path, source });
        }
        return storage.put(path, payload).await;
    }
    // The local file system supports "create if absent" by itself.
    storage
        .put_opts(path, payload, PutOptions::from(mode))
        .await
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The caller rereads the object after a failed condition, and so reports a deletion in the
    /// same way whether a read or a write has met it first.
    #[test]
    fn the_condition_of_a_write_fails_if_the_object_was_deleted() {
        let directory = tempfile::tempdir().unwrap();
        let folder = format!("file://{}", directory.path().display());
        for url in [folder.as_str(), "memory:///deleted"] {
            let bucket = Bucket::open(url, "").unwrap();
            let swap = |seen| bucket.swap("root", seen, b"bytes".to_vec(), &|| true);
            let version = swap(&ObjectVersion::ABSENT).unwrap().unwrap();
            bucket.delete("root", &|| true).unwrap();

            assert!(swap(&version).unwrap().is_none(), "{url}");
            assert!(bucket.get("root", &|| true).unwrap().is_none(), "{url}");
        }
    }
}
