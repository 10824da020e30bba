//! The file `PRUNED`, which records that a size limit has ended the retention early.
//!
//! Nothing else would show that later: the history is within its limit again, and an erasure, a
//! restore or a longer retention also leave less history than the retention asks for.

use maniac_base::{Version, size};
use maniac_disk::{read_whole, replace_whole};
use maniac_log::Log;

const NAME: &str = "PRUNED";
/// The file holds three little-endian integers of 8 bytes: a version, a kind and a limit.
const FILE_BYTES: u64 = 24;
const KIND_MAX_SIZE: u64 = 1;
const KIND_MIN_FREE: u64 = 2;
/// Twice a tiny limit would not help, so the advice is at least this.
const MIN_ADVISED_BYTES: u64 = 100_000_000;

/// The reason why a store's history starts where it does.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PruningCause {
    /// The retention has passed, or no other reason is known.
    Retention,
    /// The history was larger than this many bytes.
    MaxSize(u64),
    /// The file system had fewer free bytes than this.
    MinFree(u64),
}

impl PruningCause {
    /// Returns the reason why the history starts at the checkpoint `oldest`.
    pub(crate) fn read(log: &Log, oldest: Version) -> PruningCause {
        let bytes =
            read_whole(&**log.disk(), &log.path().join(NAME), FILE_BYTES).unwrap_or_default();
        let &[version, kind, limit] = bytes.as_chunks().0 else {
            return PruningCause::Retention;
        };
        // A record of another version is about an earlier pruning.
        if u64::from_le_bytes(version) != oldest.0 {
            return PruningCause::Retention;
        }
        match u64::from_le_bytes(kind) {
            KIND_MAX_SIZE => PruningCause::MaxSize(u64::from_le_bytes(limit)),
            KIND_MIN_FREE => PruningCause::MinFree(u64::from_le_bytes(limit)),
            _ => PruningCause::Retention,
        }
    }

    /// Records why the history now starts at `oldest`. Only messages use the file, so a failure
    /// does not fail the pruning.
    pub(crate) fn write(self, log: &Log, oldest: Version) {
        let (kind, limit) = match self {
            PruningCause::Retention => return,
            PruningCause::MaxSize(limit) => (KIND_MAX_SIZE, limit),
            PruningCause::MinFree(limit) => (KIND_MIN_FREE, limit),
        };
        let bytes = [oldest.0, kind, limit].map(u64::to_le_bytes);
        let written = replace_whole(&**log.disk(), &log.path().join(NAME), |file| {
            file.write_all_at(bytes.as_flattened(), 0)
        });
        if let Err(error) = written {
            tracing::warn!(store = %log.path().display(), %error, "cannot write the PRUNED file");
        }
    }

    /// Returns the part of an error message that says how to keep more history.
    pub(crate) fn advice(self) -> String {
        const BRANCHES: &str =
            "Dropped branches count as history, so give tests a maniac_temporary_branch() instead";
        match self {
            PruningCause::Retention => "maniac_retain('30 days') keeps more from now on".into(),
            PruningCause::MaxSize(limit) => format!(
                "The size limit ended the retention early: the history exceeded a max_size of {}. {BRANCHES}. \
                 maniac_retain(NULL, '{}') keeps more from now on",
                size::format(limit),
                size::format(limit.saturating_mul(2).max(MIN_ADVISED_BYTES))
            ),
            PruningCause::MinFree(limit) => format!(
                "A lack of disk space ended the retention early: less than a min_free of {} was free. {BRANCHES}. \
                 More free space keeps more from now on",
                size::format(limit)
            ),
        }
    }
}
