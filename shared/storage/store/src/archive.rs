//! Reads the retained history that only a store's bucket has. See
//! docs/design/buckets.md#older-history.
//!
//! This crate has no network code, so a higher layer supplies the [`ArchiveReader`].

use std::collections::VecDeque;
use std::sync::{Arc, OnceLock};

use maniac_base::Version;
use maniac_log::Log;
use parking_lot::Mutex;

use crate::early_pruning::PruningCause;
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
type ArchiveKey = (Option<Remote>, Version);

/// The start of the history, as a bucket has reported it.
struct ReportedStart {
    /// The report is valid only while this key stays the same.
    key: ArchiveKey,
    version: Version,
    time_ms: i64,
}

/// The source of archived epochs, and the ones that were downloaded last. The *archive* is the part
/// of the history that has been pruned from the disk, but is still in the bucket.
#[derive(Default)]
pub(crate) struct Archive {
    reader: OnceLock<ArchiveReader>,
    epochs: Mutex<VecDeque<Arc<Epoch>>>,
    /// The last start that a bucket has reported, so that a search does not ask for each older
    /// range.
    start: Mutex<Option<ReportedStart>>,
}

impl Archive {
    pub(crate) fn set_reader(&self, reader: ArchiveReader) {
        self.reader.get_or_init(|| reader);
    }

    pub(crate) fn clear(&self) {
        self.epochs.lock().clear();
    }

    /// Returns the epoch for `wanted`, if the `error` of a local read says that it is pruned. If
    /// the bucket lacks it too, returns `error`, updated with the oldest version that the bucket
    /// has.
    pub(crate) fn epoch(
        &self,
        log: &Log,
        retention: Retention,
        wanted: &VersionRef,
        mut error: StoreError,
    ) -> Result<Arc<Epoch>, StoreError> {
        // Any other error stands, and so does this one if the process cannot read buckets.
        let (
            Some(reader),
            StoreError::HistoryPruned {
                oldest,
                since,
                cause,
                ..
            },
        ) = (self.reader.get(), &mut error)
        else {
            return Err(error);
        };
        // The checkpoint may have been pruned meanwhile. Return the original error in that case.
        let Ok(Manifest {
            version, time_ms, ..
        }) = Manifest::read(log, *oldest)
        else {
            return Err(error);
        };
        // The retention does not reach back beyond the local history, so the bucket is not asked.
        if retention.starts_after((version, time_ms), (log.visible(), log.disk().now_ms())) {
            return Err(error);
        }

        // Look among the epochs that are already downloaded.
        let contains_wanted = |epoch: &Arc<Epoch>| {
            let index = epoch.index.read();
            match wanted {
                VersionRef::Version(version) => (index.start()..index.last()).contains(version),
                VersionRef::Time(ms) | VersionRef::AtOrBefore(ms) => {
                    (index.checkpoint_ms().unwrap_or(i64::MIN)..index.last_time_ms()).contains(ms)
                }
                // Callers resolve a tag to its version before they read.
                VersionRef::Tag(_) => false,
            }
        };
        if let Some(epoch) = self
            .epochs
            .lock()
            .iter()
            .find(|epoch| contains_wanted(epoch))
        {
            return Ok(epoch.clone());
        }

        let mut move_start = |start: Version, start_ms: i64| {
            // The size limits apply only to the disk, so they do not explain an earlier start.
            if start < version {
                *cause = PruningCause::Retention;
            }
            *oldest = start;
            *since = time_text(start_ms);
        };

        // Do not ask the bucket for a version that precedes the start that it has reported.
        let remote = UploadState::new(log).remote()?;
        let mut downloaded = None;
        let key = (remote.clone(), version);
        if let Some(start) = self.start.lock().as_ref()
            && start.key == key
            && matches!(wanted, VersionRef::Version(wanted) if *wanted < start.version)
        {
            move_start(start.version, start.time_ms);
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
                    Archived::Span(span) => {
                        // Index the whole downloaded log now, while its files exist.
                        let epoch = downloaded.insert(Arc::new(Epoch::newest(&span)?));
                        epoch.read_to(span.visible())?;
                    }
                    Archived::StartsAt(version, time_ms) => {
                        move_start(version, time_ms);
                        *self.start.lock() = Some(ReportedStart {
                            key: key.clone(),
                            version,
                            time_ms,
                        });
                    }
                }
                Ok(())
            },
        )?;
        let epoch = downloaded.filter(contains_wanted).ok_or(error)?;

        let mut epochs = self.epochs.lock();
        epochs.push_front(epoch.clone());
        epochs.truncate(CACHED_EPOCHS);
        Ok(epoch)
    }
}
