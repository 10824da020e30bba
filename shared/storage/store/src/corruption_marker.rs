//! The file `CORRUPT`, by which any process notifies a cluster's node that its copy has failed a
//! check.

use std::fmt::Display;
use std::path::PathBuf;

use maniac_base::Kind;
use maniac_disk::{read_whole, replace_whole};
use maniac_log::Log;

const MAX_BYTES: u64 = 1 << 20;

/// The first corruption that was found since the last clean `fsck`. Only a replica has a marker.
pub struct CorruptionMarker<'a>(pub(crate) &'a Log);

impl CorruptionMarker<'_> {
    fn path(&self) -> PathBuf {
        self.0.path().join("CORRUPT")
    }

    /// Returns the message of the recorded error.
    pub fn read(&self) -> Option<String> {
        read_whole(&**self.0.disk(), &self.path(), MAX_BYTES)
            .ok()
            .map(|bytes| String::from_utf8_lossy(&bytes).into())
    }

    /// Records an error if its kind is `Corrupt`. The caller still reports the error itself.
    pub fn record(&self, kind: Kind, error: &dyn Display) {
        if kind == Kind::Corrupt && self.0.is_replica() && self.read().is_none() {
            let written = replace_whole(&**self.0.disk(), &self.path(), |file| {
                file.write_all_at(error.to_string().as_bytes(), 0)
            });
            tracing::error!(%error, is_recorded = written.is_ok(), "this node's copy is corrupt");
        }
    }

    /// Removes the marker after a check has found no corruption.
    pub(crate) fn clear(&self) {
        if self.0.is_replica() && self.0.disk().remove(&self.path()).is_ok() {
            tracing::info!("this node's copy has passed its check");
        }
    }
}
