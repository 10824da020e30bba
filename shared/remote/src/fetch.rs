//! Parts of objects, fetched side by side, and put where they belong.

use std::io;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use futures_util::{StreamExt, TryStreamExt, stream};
use maniac_base::Kind;
use object_store::{Error, ObjectStoreExt};

use crate::bucket::{Bucket, GoOn};
use crate::error::{RemoteError, reason};

/// Requests that are under way at a time.
const AT_ONCE: usize = 8;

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
        let one = |(path, part): (_, Part)| {
            let (storage, arrived) = (storage.clone(), arrived.clone());
            async move {
                let Part { object, range, to } = part;
                let failed = |kind, reason: String| (object.clone(), kind, reason);
                let mut tried = 1;
                let bytes = loop {
                    match storage.get_range(&path, range.clone()).await {
                        Ok(bytes) => break bytes,
                        Err(Error::NotFound { .. }) => {
                            return Err(failed(Kind::NotFound, "it is not there any more".into()));
                        }
                        Err(error) if tried == TRIES || !is_refusal(&error) => {
                            // To ask for what lies behind an object's end is an error like any other.
                            let there = tokio::time::timeout(LOOK, storage.head(&path)).await;
                            return Err(match there {
                                Ok(Ok(there)) if there.size < range.end => failed(Kind::Corrupt, SHORTER.into()),
                                _ => failed(Kind::Unavailable, reason(&error)),
                            });
                        }
                        Err(_) => tokio::time::sleep(PAUSE * (1 << tried)).await,
                    }
                    tried += 1;
                };
                if bytes.len() as u64 != range.end - range.start {
                    return Err(failed(Kind::Corrupt, SHORTER.into()));
                }
                to.put(range.start, &bytes).map_err(|error| failed(Kind::of_io(&error), error.to_string()))?;
                arrived.fetch_add(bytes.len() as u64, Relaxed);
                Ok::<_, (String, Kind, String)>(())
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

fn is_refusal(error: &Error) -> bool {
    match error {
        Error::PermissionDenied { .. } | Error::Unauthenticated { .. } | Error::Precondition { .. } => true,
        // So it comes when the rest of an answer that was cut short is refused.
        Error::Generic { source, .. } => source.downcast_ref().is_some_and(is_refusal),
        _ => false,
    }
}
