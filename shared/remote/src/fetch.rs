//! Parts of objects, fetched side by side, and put where they belong.

use std::io;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use futures_util::{StreamExt, TryStreamExt, stream};
use maniac_base::Kind;
use object_store::path::Path;
use object_store::{Error, GetOptions, GetResultPayload, ObjectStore, ObjectStoreExt};

use crate::bucket::{Bucket, GoOn};
use crate::error::{RemoteError, reason};

/// Requests that are under way at a time.
const AT_ONCE: usize = 8;
/// A part is handed on in pieces of so many bytes, which stay in the processor's cache. They are whole blocks of a pack.
const PIECE: u64 = 256 << 10;

/// What is refused is asked for again so often, after pauses that double: where keys are being changed, not all servers know the
/// new ones yet. Failures of the network are object_store's to mend.
const TRIES: u32 = 4;
const PAUSE: Duration = Duration::from_millis(100);
/// How long it may take to ask for the length of an object that could not be read.
const LOOK: Duration = Duration::from_secs(1);
const SHORTER: &str = "the object is shorter than it was";

/// Takes what arrives of an object.
pub trait Target: Send + Sync {
    fn put(&self, at: u64, bytes: &[u8]) -> io::Result<()>;
}

pub struct Part {
    pub object: String,
    pub range: Range<u64>,
    pub to: Arc<dyn Target>,
}

/// Returns when all parts are where they belong. `arrived` grows by their bytes.
pub fn fetch(
    bucket: &Bucket,
    what: &'static str,
    parts: Vec<Part>,
    arrived: &Arc<AtomicU64>,
    go_on: GoOn<'_>,
) -> Result<(), RemoteError> {
    let named = parts.into_iter().map(|part| (bucket.path(&part.object), part)).collect::<Vec<_>>();
    let (storage, arrived) = (bucket.storage(), arrived.clone());
    let all = async move {
        let one = |(path, part): (Path, Part)| {
            let (storage, arrived) = (storage.clone(), arrived.clone());
            async move {
                let Part { object, range, to } = part;
                let download = Download { storage: &*storage, path, rest: range, to: &*to, arrived: &arrived };
                download.run().await.map_err(|(kind, reason)| (object, kind, reason))
            }
        };
        stream::iter(named).map(one).buffer_unordered(AT_ONCE).try_collect::<()>().await
    };
    bucket.wait(what, all, go_on)?.map_err(|(object, kind, reason)| RemoteError::Storage {
        url: bucket.url().to_owned(),
        action: format!("fetching {object}"),
        reason,
        kind,
    })
}

/// A part on its way.
struct Download<'a> {
    storage: &'a dyn ObjectStore,
    path: Path,
    /// What has not been put where it belongs yet.
    rest: Range<u64>,
    to: &'a dyn Target,
    arrived: &'a AtomicU64,
}

enum Failure {
    There(Error),
    Here(io::Error),
}

impl Download<'_> {
    async fn run(mut self) -> Result<(), (Kind, String)> {
        let mut tried = 1;
        loop {
            let start = self.rest.start;
            match self.request().await {
                Ok(()) if self.rest.is_empty() => return Ok(()),
                Ok(()) => return Err((Kind::Corrupt, SHORTER.into())),
                Err(Failure::Here(error)) => return Err((Kind::of_io(&error), error.to_string())),
                Err(Failure::There(Error::NotFound { .. })) => {
                    return Err((Kind::NotFound, "it is not there any more".into()));
                }
                // An attempt that made progress does not count.
                Err(Failure::There(_)) if self.rest.start > start && !self.rest.is_empty() => continue,
                Err(Failure::There(error)) if tried == TRIES || !is_refusal(&error) => {
                    // To ask for what lies behind an object's end is an error like any other.
                    return Err(match tokio::time::timeout(LOOK, self.storage.head(&self.path)).await {
                        Ok(Ok(there)) if there.size < self.rest.end => (Kind::Corrupt, SHORTER.into()),
                        _ => (Kind::Unavailable, reason(&error)),
                    });
                }
                Err(Failure::There(_)) => tokio::time::sleep(PAUSE * (1 << tried)).await,
            }
            tried += 1;
        }
    }

    /// Asks for the rest once, and hands it on while it arrives.
    async fn request(&mut self) -> Result<(), Failure> {
        let options = GetOptions::new().with_range(Some(self.rest.clone()));
        let answer = self.storage.get_opts(&self.path, options).await.map_err(Failure::There)?;
        let mut body = match answer.payload {
            GetResultPayload::Stream(body) => body,
            // As a stream, a file would come in pieces of a few KiB.
            GetResultPayload::File(..) => stream::once(answer.bytes()).boxed(),
        };
        let mut piece = Vec::with_capacity(self.next_length());
        while let Some(bytes) = body.try_next().await.map_err(Failure::There)? {
            let mut bytes = &bytes[..];
            while !bytes.is_empty() && !self.rest.is_empty() {
                let taken = bytes.split_off(..bytes.len().min(self.next_length() - piece.len()));
                piece.extend_from_slice(taken.expect("there are so many"));
                if piece.len() == self.next_length() {
                    self.to.put(self.rest.start, &piece).map_err(Failure::Here)?;
                    self.arrived.fetch_add(piece.len() as u64, Relaxed);
                    self.rest.start += piece.len() as u64;
                    piece.clear();
                }
            }
        }
        Ok(())
    }

    fn next_length(&self) -> usize {
        (self.rest.end - self.rest.start).min(PIECE) as usize
    }
}

fn is_refusal(error: &Error) -> bool {
    match error {
        Error::PermissionDenied { .. } | Error::Unauthenticated { .. } | Error::Precondition { .. } => true,
        // So it comes when the rest of an answer that was cut short is refused.
        Error::Generic { source, .. } => source.downcast_ref().is_some_and(is_refusal),
        _ => false,
    }
}
