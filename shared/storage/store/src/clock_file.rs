//! The file `CLOCK`, which records clock readings that the commit times do not show.
//!
//! Pruning uses them to decide how old a version really is, if the system clock has been wrong.

use maniac_base::Version;
use maniac_disk::{read_whole, replace_whole};
use maniac_log::Log;

const NAME: &str = "CLOCK";
/// The file holds three little-endian integers of 8 bytes.
const FILE_BYTES: u64 = 24;

/// Times are in ms since 1970. The default stands for a missing file.
#[derive(Clone, Copy, Default, PartialEq)]
pub(crate) struct ClockFile {
    /// The clock at the last gc of an idle store.
    pub reading_ms: i64,
    /// The first version of the last commits whose clock was behind, so that their times are too
    /// early.
    pub backdated: Version,
    /// A time by which they had happened, or `i64::MAX` until the clock is right again.
    pub backdated_until_ms: i64,
}

impl ClockFile {
    /// Reads the file. A missing, unreadable or short one gives the default.
    pub(crate) fn read(log: &Log) -> ClockFile {
        let bytes =
            read_whole(&**log.disk(), &log.path().join(NAME), FILE_BYTES).unwrap_or_default();
        let &[reading, backdated, until] = bytes.as_chunks().0 else {
            return ClockFile::default();
        };
        ClockFile {
            reading_ms: i64::from_le_bytes(reading),
            backdated: Version(u64::from_le_bytes(backdated)),
            backdated_until_ms: i64::from_le_bytes(until),
        }
    }

    /// The file is advisory, so a failure fails neither a commit nor a checkpoint.
    pub(crate) fn write(self, log: &Log) {
        let bytes = [
            self.reading_ms.to_le_bytes(),
            self.backdated.0.to_le_bytes(),
            self.backdated_until_ms.to_le_bytes(),
        ]
        .concat();
        if let Err(error) = replace_whole(&**log.disk(), &log.path().join(NAME), |file| {
            file.write_all_at(&bytes, 0)
        }) {
            tracing::warn!(store = %log.path().display(), %error, "cannot write the CLOCK file");
        }
    }
}
