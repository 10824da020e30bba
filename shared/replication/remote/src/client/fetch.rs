//! Downloads byte ranges of objects concurrently, and streams them to local files.

use std::io;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use bytes::Bytes;
use futures_util::stream::BoxStream;
use futures_util::{StreamExt, TryStreamExt, stream};
use maniac_base::{Backoff, Kind};
use maniac_disk::File;
use object_store::path::Path;
use object_store::{Error, GetOptions, GetResultPayload, ObjectStore, ObjectStoreExt};

use crate::client::bucket::{Bucket, ShouldContinue};
use crate::client::seek_table::SeekTable;
use crate::error::{RemoteError, reason};
use crate::format::seekable::{FRAME_BYTES, decompress, frame_length};

const CONCURRENT_REQUESTS: usize = 8;
/// The size of a write to the target: whole pack blocks, and small enough for the CPU cache.
const SLICE: u64 = 256 << 10;

/// A denied request is retried with exponential backoff, since rotated credentials take time to
/// reach all servers. `object_store` itself retries network errors.
const MAX_ATTEMPTS: u32 = 4;
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(1));
/// The timeout for checking the length of an object after a failed read.
const HEAD_TIMEOUT: Duration = Duration::from_secs(1);
const SHORTER: &str = "the object is shorter than expected";
const MISMATCH: &str = "it does not match its checksum";

/// Receives downloaded bytes, with their offset in the object's content.
pub(crate) trait Target: Send + Sync {
    fn put(&self, at: u64, bytes: &[u8]) -> io::Result<()>;
}

/// A range of one object, and the target that receives its bytes.
pub(crate) struct Part {
    pub object: String,
    /// A range of the object's content.
    pub range: Range<u64>,
    /// The seek table, if the object is compressed.
    pub table: Option<Arc<SeekTable>>,
    pub to: Arc<dyn Target>,
}

/// Downloads all parts to their targets, and adds the bytes written to `arrived`.
pub(crate) fn fetch(
    bucket: &Bucket,
    what: &'static str,
    parts: Vec<Part>,
    arrived: &Arc<AtomicU64>,
    should_continue: ShouldContinue<'_>,
) -> Result<(), RemoteError> {
    let parts_with_paths = parts
        .into_iter()
        .map(|part| (bucket.path(&part.object), part))
        .collect::<Vec<_>>();
    let storage = bucket.storage();
    let arrived = arrived.clone();
    let all = async move {
        let download_part = |(path, part): (Path, Part)| {
            let storage = storage.clone();
            let arrived = arrived.clone();
            async move {
                let rest = part.range.clone();
                let download = Download {
                    storage: &*storage,
                    path,
                    rest,
                    part: &part,
                    arrived: &arrived,
                };
                let result = download.run().await;
                if let (Err(_), Some(table)) = (&result, &part.table) {
                    // The object may be replaced by a repair, so read its seek table again.
                    table.invalidate().await;
                }
                result.map_err(|(kind, reason)| (part.object, kind, reason))
            }
        };
        stream::iter(parts_with_paths)
            .map(download_part)
            .buffer_unordered(CONCURRENT_REQUESTS)
            .try_collect::<()>()
            .await
    };
    bucket
        .wait(what, all, should_continue)?
        .map_err(|(object, kind, reason)| RemoteError::Storage {
            url: bucket.url().to_owned(),
            action: format!("fetching {object}"),
            reason,
            kind,
            object: Some(object),
        })
}

/// The download of one part.
struct Download<'a> {
    storage: &'a dyn ObjectStore,
    path: Path,
    part: &'a Part,
    /// The range that has not been written to the target yet.
    rest: Range<u64>,
    arrived: &'a AtomicU64,
}

enum Failure {
    Remote(Error),
    Local(io::Error),
    Corrupt(&'static str),
}

impl Download<'_> {
    /// Downloads the range, with retries. An error has its kind and its reason.
    async fn run(mut self) -> Result<(), (Kind, String)> {
        let mut attempts = 1;
        loop {
            let start = self.rest.start;
            match self.request().await {
                Ok(()) if self.rest.is_empty() => return Ok(()),
                // The response has ended before the range did.
                Ok(()) => return Err((Kind::Corrupt, SHORTER.into())),
                Err(Failure::Corrupt(reason)) => return Err((Kind::Corrupt, reason.into())),
                Err(Failure::Local(error)) => return Err((Kind::of_io(&error), error.to_string())),
                Err(Failure::Remote(Error::NotFound { .. })) => {
                    return Err((Kind::NotFound, "the object does not exist".into()));
                }
                // The connection has failed only after the last needed byte.
                Err(Failure::Remote(_)) if self.rest.is_empty() => return Ok(()),
                // An attempt that made progress does not count towards `MAX_ATTEMPTS`.
                Err(Failure::Remote(_)) if self.rest.start > start => continue,
                // Only a denied request is retried, because renewed credentials may help.
                Err(Failure::Remote(error)) if attempts == MAX_ATTEMPTS || !is_refusal(&error) => {
                    return Err(self.explain(&error).await);
                }
                Err(Failure::Remote(error)) => {
                    tracing::debug!(object = %self.path, error = %reason(&error), "download refused; retrying");
                    tokio::time::sleep(BACKOFF.delay_after(attempts)).await;
                }
            }
            attempts += 1;
        }
    }

    /// Returns the kind and the reason of a request's final failure. A range past the end gives a
    /// generic error, so this checks for a truncated object.
    async fn explain(&self, error: &Error) -> (Kind, String) {
        let head = tokio::time::timeout(HEAD_TIMEOUT, self.storage.head(&self.path)).await;
        match head {
            Ok(Ok(meta)) if self.part.table.is_none() && meta.size < self.rest.end => {
                (Kind::Corrupt, SHORTER.into())
            }
            _ => (Kind::Unavailable, reason(error)),
        }
    }

    /// Requests the remaining range once, and writes it as it arrives.
    async fn request(&mut self) -> Result<(), Failure> {
        if let Some(table) = &self.part.table {
            return self.request_frames(table).await;
        }
        let mut body = self.get(Some(self.rest.clone())).await?;
        // Collect the response into writes of `SLICE` bytes, because a pack stores whole blocks.
        let mut slice = Vec::with_capacity(self.next_length());
        while let Some(bytes) = body.try_next().await.map_err(Failure::Remote)? {
            let mut bytes = &bytes[..];
            while !bytes.is_empty() && !self.rest.is_empty() {
                let taken = bytes.split_off(..bytes.len().min(self.next_length() - slice.len()));
                slice.extend_from_slice(taken.expect("there are so many"));
                if slice.len() == self.next_length() {
                    self.deliver(&slice)?;
                    slice.clear();
                }
            }
        }
        Ok(())
    }

    /// Like `request`, for a compressed object. Only a request for some of the frames needs the
    /// table.
    async fn request_frames(&mut self, table: &SeekTable) -> Result<(), Failure> {
        let needs_all_frames = self.rest.start < FRAME_BYTES
            && self.rest.end.next_multiple_of(FRAME_BYTES) >= table.length;
        let range = if needs_all_frames {
            None
        } else {
            let range = table
                .locate(self.storage, &self.path, self.rest.clone())
                .await
                .map_err(Failure::Remote)?;
            Some(range.ok_or(Failure::Corrupt("its seek table is corrupt"))?)
        };

        let mut body = self.get(range).await?;
        let mut buffer = Vec::new();
        while let Some(bytes) = body.try_next().await.map_err(Failure::Remote)? {
            if self.rest.is_empty() {
                // Read the rest of the response, such as the seek table, and discard it.
                continue;
            }
            buffer.extend_from_slice(&bytes);
            while !self.rest.is_empty()
                && let Some(length) = frame_length(&buffer)
            {
                // A frame has `FRAME_BYTES` of content, of which only a part may be requested.
                let start = self.rest.start / FRAME_BYTES * FRAME_BYTES;
                let end = table.length.min(start + FRAME_BYTES);
                let content = match decompress(&buffer[..length]) {
                    Some(content) if content.len() as u64 == end - start => content,
                    _ => return Err(Failure::Corrupt(MISMATCH)),
                };
                let requested =
                    (self.rest.start - start) as usize..(self.rest.end.min(end) - start) as usize;
                self.deliver(&content[requested])?;
                buffer.drain(..length);
            }
            // No valid frame is this long, so stop instead of buffering the rest of the object.
            if !self.rest.is_empty() && buffer.len() as u64 > 2 * FRAME_BYTES {
                return Err(Failure::Corrupt(MISMATCH));
            }
        }
        Ok(())
    }

    /// Requests a range of the stored bytes, or all of them.
    async fn get(
        &self,
        range: Option<Range<u64>>,
    ) -> Result<BoxStream<'static, Result<Bytes, Error>>, Failure> {
        let options = GetOptions::new().with_range(range);
        let answer = self
            .storage
            .get_opts(&self.path, options)
            .await
            .map_err(Failure::Remote)?;
        let file = match answer.payload {
            GetResultPayload::Stream(body) => return Ok(body),
            // The library would read a file as a whole, or in slices of a few KiB, so it is read
            // below in slices of `SLICE` bytes.
            GetResultPayload::File(file, _) => Arc::new(file),
        };
        let end = answer.range.end;
        let read = move |at: u64| {
            let file = file.clone();
            let mut bytes = vec![0; (end - at).min(SLICE) as usize];
            let read = tokio::task::spawn_blocking(move || -> io::Result<Bytes> {
                file.read_exact_at(&mut bytes, at)?;
                Ok(bytes.into())
            });
            async {
                read.await?.map_err(|source| Error::Generic {
                    store: "folder",
                    source: source.into(),
                })
            }
        };
        Ok(stream::iter(answer.range.step_by(SLICE as usize))
            .then(read)
            .boxed())
    }

    /// Writes the next bytes of the range to the target.
    fn deliver(&mut self, bytes: &[u8]) -> Result<(), Failure> {
        self.part
            .to
            .put(self.rest.start, bytes)
            .map_err(Failure::Local)?;
        self.arrived.fetch_add(bytes.len() as u64, Relaxed);
        self.rest.start += bytes.len() as u64;
        Ok(())
    }

    fn next_length(&self) -> usize {
        (self.rest.end - self.rest.start).min(SLICE) as usize
    }
}

/// Returns true if the server has denied a request, which may succeed with renewed credentials.
fn is_refusal(error: &Error) -> bool {
    match error {
        Error::PermissionDenied { .. }
        | Error::Unauthenticated { .. }
        | Error::Precondition { .. } => true,
        // The error is wrapped if the server denies the resumption of an interrupted response.
        Error::Generic { source, .. } => source.downcast_ref().is_some_and(is_refusal),
        _ => false,
    }
}
