//! The file `ERASED`, by which other processes notice an erasure.

use std::io::ErrorKind;

use maniac_base::Version;
use maniac_disk::{read_whole, replace_whole};
use maniac_log::Log;

use crate::error::StoreError;

const NAME: &str = "ERASED";

/// The content of the file, which every erasure changes. It is only compared, and only by running
/// processes, so the file is not synced.
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct ErasureMarker(Option<Vec<u8>>);

impl ErasureMarker {
    pub(crate) fn read(log: &Log) -> Result<ErasureMarker, StoreError> {
        let path = log.path().join(NAME);
        match read_whole(&**log.disk(), &path, size_of::<Version>() as u64) {
            Ok(bytes) => Ok(ErasureMarker(Some(bytes))),
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(ErasureMarker(None)),
            Err(error) => Err(StoreError::io(&path, "read")(error)),
        }
    }

    /// Records an erasure by the version that it has appended.
    pub(crate) fn write(log: &Log, version: Version) -> Result<(), StoreError> {
        let path = log.path().join(NAME);
        replace_whole(&**log.disk(), &path, |file| {
            file.write_all_at(&version.0.to_le_bytes(), 0)
        })
        .map_err(StoreError::io(&path, "write"))?;
        Ok(())
    }
}
