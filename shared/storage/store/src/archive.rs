//! Reads the retained history that only a store's bucket has. See
//! docs/design/buckets.md#older-history.

use std::collections::VecDeque;
use std::sync::{Arc, OnceLock};

use maniac_base::Version;
use maniac_log::Log;
use parking_lot::Mutex;

use crate::epoch::Epoch;
use crate::error::StoreError;
use crate::manifests::manifest::Manifest;
use crate::retention::Retention;
use crate::upload_state::{Remote, UploadState};
use crate::version_ref::{VersionRef, time_text};

/// Each downloaded epoch occupies the disk space of its log.
const CACHED_EPOCHS: usize = 4;

/// Selects where a read may look. Commits and maintenance must not wait for a bucket.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Reach {
    Local,
    Archive,
}

/// Asks for a version or a time that precedes a store's local history.
pub struct ArchiveRequest<'a> {
    /// The store's own log.
    pub log: &'a Log,
    /// The destination of its uploads.
    pub remote: Option<Remote>,
    /// Its oldest checkpoint, with the commit time in milliseconds since the Unix epoch.
    pub oldest: (Version, i64),
    /// A version or a time.
    pub wanted: &'a VersionRef,
}

/// The answer to an [`ArchiveRequest`].
pub enum Archived {
    /// A log that starts at or before the wanted point, and ends at the next checkpoint.
    Span(Arc<Log>),
    /// The history starts later, at this version and time.
    StartsAt(Version, i64),
}

/// Calls the given function once with the answer. The files of a span may be removed afterwards.
pub type ArchiveReader = fn(
    &ArchiveRequest<'_>,
    &mut dyn FnMut(Archived) -> Result<(), StoreError>,
) -> Result<(), StoreError>;

/// The bucket that was asked, and the oldest local version at that time.
type Question = (Option<Remote>, Version);

/// The source of archived epochs, and the ones that were downloaded last.
#[derive(Default)]
pub(crate) struct Archive {
    reader: OnceLock<ArchiveReader>,
    epochs: Mutex<VecDeque<Arc<Epoch>>>,
    /// The last start that a bucket has reported, so that a search does not ask for each older
    /// range.
    start: Mutex<Option<(Question, Version, i64)>>,
}

impl Archive {
    pub(crate) fn set_reader(&self, reader: ArchiveReader) {
        self.reader.get_or_init(|| reader);
    }

    pub(crate) fn clear(&self) {
        self.epochs.lock().clear();
    }

    /// Returns the epoch for `wanted`, if the `error` of a local read says that it is pruned.
    pub(crate) fn epoch(
        &self,
        log: &Log,
        retention: Retention,
        wanted: &VersionRef,
        mut error: StoreError,
    ) -> Result<Arc<Epoch>, StoreError> {
        let (Some(reader), StoreError::HistoryPruned { oldest, since, .. }) =
            (self.reader.get(), &mut error)
        else {
            return Err(error);
        };
        // The checkpoint may have been pruned meanwhile.
        let Ok(Manifest {
            version, time_ms, ..
        }) = Manifest::read(log, *oldest)
        else {
            return Err(error);
        };
        if retention.starts_after((version, time_ms), (log.visible(), log.disk().now_ms())) {
            return Err(error);
        }
        let has = |epoch: &Arc<Epoch>| {
            let index = epoch.index.read();
            match wanted {
                VersionRef::Version(version) => (index.start()..index.last()).contains(version),
                VersionRef::Time(ms) => {
                    (index.checkpoint_ms().unwrap_or(i64::MIN)..index.last_time_ms()).contains(ms)
                }
                VersionRef::Tag(_) => false,
            }
        };
        if let Some(epoch) = self.epochs.lock().iter().find(|epoch| has(epoch)) {
            return Ok(epoch.clone());
        }
        let remote = UploadState::new(log).remote()?;
        let mut found = None;
        let question = (remote.clone(), version);
        let is_before =
            |start: Version| matches!(wanted, VersionRef::Version(wanted) if *wanted < start);
        if let Some((_, start, start_ms)) = self
            .start
            .lock()
            .as_ref()
            .filter(|(of, start, _)| *of == question && is_before(*start))
        {
            *oldest = *start;
            *since = time_text(*start_ms);
            return Err(error);
        }
        reader(
            &ArchiveRequest {
                log,
                remote,
                oldest: (version, time_ms),
                wanted,
            },
            &mut |answer| {
                match answer {
                    Archived::Span(span) => found
                        .insert(Arc::new(Epoch::newest(&span)?))
                        .read_to(span.visible())?,
                    Archived::StartsAt(version, time_ms) => {
                        *oldest = version;
                        *since = time_text(time_ms);
                        *self.start.lock() = Some((question.clone(), version, time_ms));
                    }
                }
                Ok(())
            },
        )?;
        let epoch = found.filter(has).ok_or(error)?;
        let mut epochs = self.epochs.lock();
        epochs.push_front(epoch.clone());
        epochs.truncate(CACHED_EPOCHS);
        Ok(epoch)
    }
}
