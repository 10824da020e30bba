//! Reads slices of the store's log for an upload, from uncompressed and from compressed segments.
//!
//! `expect_orphans` is called before each upload, because a crash may leave the object in the
//! bucket before anything refers to it.

use maniac_disk::File;
use maniac_log::{LogError, Segment};
use maniac_store::{LogSlice, Store};

use crate::client::bucket::{Bucket, ShouldContinue};
use crate::client::content::{Content, ReadAt, read_from};
use crate::error::{RemoteError, io};
use crate::files;
use crate::format::StoredSlice;

/// The uncompressed bytes of a slice. They stay readable if the segment is removed or replaced.
pub(crate) struct LocalSlice {
    segment: Segment,
    start: u64,
    /// A temporary file without a name that holds the slice, if the segment is compressed.
    decompressed: Option<Box<dyn File>>,
}

impl LocalSlice {
    pub(crate) fn new(
        store: &Store,
        segment: Segment,
        slice: LogSlice,
    ) -> Result<LocalSlice, RemoteError> {
        let decompressed = if segment.compressed_file().is_some() {
            Some(decompress(store, &segment, slice)?)
        } else {
            None
        };
        Ok(LocalSlice {
            segment,
            start: slice.start,
            decompressed,
        })
    }

    /// Reads bytes at an offset from the start of the slice.
    pub(crate) fn read(&self, at: u64, bytes: &mut [u8]) -> Result<(), RemoteError> {
        match &self.decompressed {
            Some(file) => file
                .read_exact_at(bytes, at)
                .map_err(io(self.segment.path(), "read a copy of")),
            None => Ok(self.segment.read(self.start + at, bytes)?),
        }
    }
}

/// Decompresses a slice into a temporary file.
fn decompress(
    store: &Store,
    segment: &Segment,
    slice: LogSlice,
) -> Result<Box<dyn File>, RemoteError> {
    let disk = &**store.disk();
    let dir = store.path().join("log");
    let (path, file) = disk
        .create_temporary(&dir, "segment-", ".new")
        .map_err(io(&dir, "create a file in"))?;
    // The open file stays usable, and its space is freed when it is closed.
    files::remove(disk, &path)?;
    let mut write = |bytes: &[u8], at| {
        file.write_all_at(bytes, at - slice.start)
            .map_err(LogError::io(&path, "write"))
    };
    segment.decompress(slice.start..slice.end, &mut write)?;
    Ok(file)
}

/// Uploads a slice, whose uncompressed bytes `read` supplies.
pub(crate) fn send_slice(
    bucket: &Bucket,
    store: &Store,
    slice: LogSlice,
    read: ReadAt<'_>,
    should_continue: ShouldContinue<'_>,
) -> Result<StoredSlice, RemoteError> {
    let content = Content::compressible(slice.end - slice.start, read)?;
    let checksum = files::checksum_of(content.length, read)?;
    let stored = StoredSlice {
        encoding: content.encoding,
        ..StoredSlice::uncompressed(slice, checksum)
    };
    store.upload_state().expect_orphans()?;
    bucket.put_file(&stored.name(), content, should_continue)?;
    Ok(stored)
}

/// Uploads the file of a compressed segment. Returns `None` if the segment is not compressed.
pub(crate) fn send_compressed(
    bucket: &Bucket,
    store: &Store,
    segment: &Segment,
    should_continue: ShouldContinue<'_>,
) -> Result<Option<StoredSlice>, RemoteError> {
    let Some((footer, file)) = segment.compressed_file() else {
        return Ok(None);
    };
    // Verify the checksums, so that no local corruption is uploaded.
    segment.check_range(0..segment.file_length()?)?;
    let stored = StoredSlice::compressed(segment.first, footer, file);
    store.upload_state().expect_orphans()?;
    bucket.put_file(
        &stored.name(),
        Content::plain(stored.length(), &read_from(file)),
        should_continue,
    )?;
    Ok(Some(stored))
}
