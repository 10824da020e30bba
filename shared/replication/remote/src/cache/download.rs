//! Downloads objects into the files of a store directory.
//!
//! Restores, read replicas and rebases use this.

use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use maniac_base::Version;
use maniac_disk::{Disk, File, Open};

use crate::cache::{self, PartialPack, Progress};
use crate::client::bucket::{Bucket, ShouldContinue};
use crate::client::fetch::{Part, Target};
use crate::client::seek_table::SeekTable;
use crate::error::{RemoteError, io};
use crate::files::{self, checksum_of};
use crate::format::{Encoding, StoredCheckpoint, StoredPack, StoredSlice};

const REQUEST_BYTES: u64 = 8 << 20;
/// The size of the checksum at the end of a manifest.
const MANIFEST_CHECKSUM_BYTES: usize = 8;

/// An object, and the part of a local file that has its content.
pub(crate) struct ObjectFile {
    pub object: String,
    pub path: PathBuf,
    /// Where the object starts in the file.
    pub at: u64,
    pub length: u64,
    /// The checksum of the first `checked` bytes. These are all bytes, except in a manifest, which
    /// ends with this checksum.
    pub checksum: u64,
    pub checked: u64,
    pub encoding: Encoding,
}

pub(crate) fn manifest_path(store: &Path, version: Version) -> PathBuf {
    store.join(format!("catalog/{:016x}.manifest", version.0))
}

pub(crate) fn pack_path(store: &Path, number: u32) -> PathBuf {
    store.join(format!("chunks/{number:08x}.pack"))
}

/// Opens or creates a partial pack for each pack that the directory lacks. A pack file with other
/// contents is removed.
pub(crate) fn prepare_missing(
    bucket: &Bucket,
    store: &Path,
    packs: &[StoredPack],
    should_continue: ShouldContinue<'_>,
) -> Result<Vec<Arc<PartialPack>>, RemoteError> {
    let disk = bucket.disk();
    let mut missing = Vec::new();
    for pack in packs {
        let path = pack_path(store, pack.number);
        let object = ObjectFile::pack(pack, path.clone());
        if disk.stat(&path).is_ok() {
            if object.is_downloaded(disk) {
                continue;
            }
            files::remove(disk, &path)?;
        }
        // An existing partial pack was checked when it was created, so only a new one is checked.
        let is_begun = PartialPack::open(disk, &path).is_ok_and(|begun| begun.is_of(pack));
        if !is_begun {
            object.check_length(bucket, should_continue)?;
        }
        missing.push(Arc::new(
            PartialPack::create(disk, &path, *pack).map_err(io(&path, "create"))?,
        ));
    }
    Ok(missing)
}

/// Downloads and verifies the missing `objects`. Also completes `packs`, or without `fetches_all`,
/// downloads only the blocks that are needed to open them.
pub(crate) fn download(
    bucket: &Bucket,
    objects: &[ObjectFile],
    packs: &[Arc<PartialPack>],
    fetches_all: bool,
    progress: Progress<'_>,
) -> Result<(), RemoteError> {
    let disk = bucket.disk();
    let mut parts = Vec::new();
    let missing: Vec<_> = objects
        .iter()
        .filter(|expected| !expected.is_downloaded(disk))
        .collect();
    for expected in &missing {
        // No byte has arrived yet, so `progress` is asked only whether to continue.
        expected.check_length(bucket, &|| progress(0, 0))?;
    }

    // Open each file once, so that the many slices of a segment share one file descriptor.
    for of_file in missing.chunk_by(|one, other| one.path == other.path) {
        let path = &of_file[0].path;
        let file: Arc<dyn File> = disk
            .open(path, Open::Create)
            .map_err(io(path, "create"))?
            .into();
        parts.extend(
            of_file
                .iter()
                .flat_map(|expected| expected.parts(0..expected.length, file.clone())),
        );
    }
    let packs_to_complete = if fetches_all {
        packs
    } else {
        for pack in packs {
            // Opening a pack reads its header and the index at its end.
            for blocks in pack.ends() {
                parts.extend(cache::missing_parts(pack, blocks)?);
            }
        }
        &[]
    };
    cache::complete(bucket, "the restore", parts, packs_to_complete, progress)?;

    for expected in &missing {
        if !expected.is_downloaded(disk) {
            return Err(bucket.corrupt(&expected.object, "it does not match its checksum"));
        }
    }
    Ok(())
}

/// Writes a downloaded object into a file, beginning at offset `start`.
struct FileTarget {
    file: Arc<dyn File>,
    start: u64,
}

impl Target for FileTarget {
    fn put(&self, at: u64, bytes: &[u8]) -> std::io::Result<()> {
        self.file.write_all_at(bytes, self.start + at)
    }
}

impl ObjectFile {
    pub(crate) fn slice(stored: &StoredSlice, path: PathBuf) -> ObjectFile {
        let at = stored.slice.start;
        let length = stored.length();
        let encoding = stored.encoding;
        ObjectFile {
            object: stored.name(),
            path,
            at,
            length,
            checksum: stored.checksum,
            checked: length,
            encoding,
        }
    }

    pub(crate) fn pack(pack: &StoredPack, path: PathBuf) -> ObjectFile {
        let StoredPack {
            length,
            checksum,
            encoding,
            ..
        } = *pack;
        ObjectFile {
            object: pack.name(),
            path,
            at: 0,
            length,
            checksum,
            checked: length,
            encoding,
        }
    }

    pub(crate) fn manifest(checkpoint: &StoredCheckpoint, path: PathBuf) -> ObjectFile {
        let StoredCheckpoint {
            length, checksum, ..
        } = *checkpoint;
        // A manifest's checksum covers all bytes before its own.
        let checked = length.saturating_sub(MANIFEST_CHECKSUM_BYTES as u64);
        ObjectFile {
            object: checkpoint.name(),
            path,
            at: 0,
            length,
            checksum,
            checked,
            encoding: Encoding::Plain,
        }
    }

    /// Fails with `Corrupt` unless the object has the length that the bucket's index claims. Call
    /// this before that length sizes a file or a list of requests. A length that fits into one
    /// request is harmless and is not checked, so that small objects cost no second request.
    pub(crate) fn check_length(
        &self,
        bucket: &Bucket,
        should_continue: ShouldContinue<'_>,
    ) -> Result<(), RemoteError> {
        if self.length <= REQUEST_BYTES
            || bucket.has_whole(&self.object, self.length, self.encoding, should_continue)?
        {
            return Ok(());
        }
        let reason = format!(
            "it does not exist, or does not have the {} bytes that the index names",
            self.length
        );
        Err(bucket.corrupt(&self.object, &reason))
    }

    /// Returns the requests that copy a range of the content to its position in `file`.
    pub(crate) fn parts(&self, range: Range<u64>, file: Arc<dyn File>) -> Vec<Part> {
        // Only a compressed object has a seek table.
        let table = SeekTable::of(self.encoding, self.length);
        let to = Arc::new(FileTarget {
            file,
            start: self.at,
        });
        let ranges = range
            .clone()
            .step_by(REQUEST_BYTES as usize)
            .map(|at| at..(at + REQUEST_BYTES).min(range.end));
        ranges
            .map(|range| Part {
                object: self.object.clone(),
                range,
                table: table.clone(),
                to: to.clone(),
            })
            .collect()
    }

    /// Returns true if the file has an intact copy of the object.
    pub(crate) fn is_downloaded(&self, disk: &dyn Disk) -> bool {
        let Ok(file) = disk.open(&self.path, Open::Read) else {
            return false;
        };
        let read = |at: u64, bytes: &mut [u8]| file.read_exact_at(bytes, self.at + at);
        // A crash may have lost only the checksum at the end of a manifest, so compare that too.
        let mut trailer = [0; MANIFEST_CHECKSUM_BYTES];
        let has_trailer = self.checked == self.length
            || (read(self.checked, &mut trailer).is_ok() && trailer == self.checksum.to_le_bytes());
        has_trailer && checksum_of(self.checked, read).is_ok_and(|sum| sum == self.checksum)
    }
}
