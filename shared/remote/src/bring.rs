//! Files of a store, made of objects.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

use maniac_base::{Checksum, Version};

use crate::bucket::Bucket;
use crate::error::{RemoteError, io};
use crate::fetch::{Part, Target, fetch};
use crate::partial::{self, PartialPack, Progress};
use crate::root::{StoredCheckpoint, StoredPack, StoredPiece};

/// Bytes of a request.
const RANGE: u64 = 8 << 20;
const READ: usize = 1 << 20;

/// An object that is to be in a file.
pub struct Whole {
    pub object: String,
    pub path: PathBuf,
    /// Where the object starts in the file.
    pub at: u64,
    pub length: u64,
    /// Of its first bytes: all, or those that a manifest's own checksum is of.
    pub checksum: u64,
    pub checked: u64,
}

pub fn manifest_path(store: &Path, version: Version) -> PathBuf {
    store.join(format!("catalog/{:016x}.manifest", version.0))
}

pub fn pack_path(store: &Path, number: u32) -> PathBuf {
    store.join(format!("chunks/{number:08x}.pack"))
}

/// Makes room for the packs that a store doesn't have, and gives them.
pub fn begin_missing(store: &Path, packs: &[StoredPack]) -> Result<Vec<Arc<PartialPack>>, RemoteError> {
    let mut missing = Vec::new();
    for pack in packs {
        let path = pack_path(store, pack.number);
        if path.exists() {
            let StoredPack { length, checksum, .. } = *pack;
            let whole = Whole { object: pack.name(), path: path.clone(), at: 0, length, checksum, checked: length };
            if whole.is_here() {
                continue;
            }
            fs::remove_file(&path).map_err(io(&path, "remove"))?;
        }
        missing.push(Arc::new(PartialPack::create(&path, *pack).map_err(io(&path, "create"))?));
    }
    Ok(missing)
}

/// Fetches what is not here yet of files, which are checked, and of packs all or what every reader needs.
pub fn bring(
    bucket: &Bucket,
    wholes: &[Whole],
    packs: &[Arc<PartialPack>],
    fetches_all: bool,
    progress: Progress<'_>,
) -> Result<(), RemoteError> {
    let mut parts = Vec::new();
    for whole in wholes.iter().filter(|whole| !whole.is_here()) {
        let file = File::options().create(true).truncate(false).write(true).open(&whole.path);
        let file = file.map_err(io(&whole.path, "create"))?;
        let to = Arc::new(Piece { file, start: whole.at });
        for from in (0..whole.length).step_by(RANGE as usize) {
            let range = from..(from + RANGE).min(whole.length);
            parts.push(Part { object: whole.object.clone(), range, to: to.clone() });
        }
    }
    parts.extend(if fetches_all { partial::missing_of(packs)? } else { partial::ends_of(packs)? });
    let total = parts.iter().map(|part| part.range.end - part.range.start).sum();
    let arrived = Arc::new(AtomicU64::new(0));
    fetch(bucket, "the restore", parts, &arrived, &|| progress(arrived.load(Relaxed), total))?;
    progress(total, total);
    match wholes.iter().find(|whole| !whole.is_here()) {
        None => Ok(()),
        Some(whole) => {
            let (url, object) = (bucket.url().to_owned(), whole.object.clone());
            Err(RemoteError::Damaged { url, object, reason: "it does not match its checksum".into() })
        }
    }
}

/// A file that takes an object from an offset on.
pub struct Piece {
    pub file: File,
    pub start: u64,
}

impl Target for Piece {
    fn put(&self, at: u64, bytes: &[u8]) -> std::io::Result<()> {
        self.file.write_all_at(bytes, self.start + at)
    }
}

impl Whole {
    pub fn piece(stored: &StoredPiece, path: PathBuf) -> Whole {
        let (at, length) = (stored.piece.start, stored.piece.end - stored.piece.start);
        Whole { object: stored.name(), path, at, length, checksum: stored.checksum, checked: length }
    }

    pub fn manifest(checkpoint: &StoredCheckpoint, path: PathBuf) -> Whole {
        let StoredCheckpoint { length, checksum, .. } = *checkpoint;
        Whole { object: checkpoint.name(), path, at: 0, length, checksum, checked: length.saturating_sub(8) }
    }

    /// Whether the file has all of the object.
    pub fn is_here(&self) -> bool {
        self.found_checksum().is_ok_and(|sum| sum == self.checksum)
    }

    fn found_checksum(&self) -> std::io::Result<u64> {
        let file = File::open(&self.path)?;
        let mut sum = Checksum::default();
        let mut buffer = vec![0; READ.min(self.checked as usize)];
        for at in (0..self.checked).step_by(READ) {
            let piece = &mut buffer[..(self.checked - at).min(READ as u64) as usize];
            file.read_exact_at(piece, self.at + at)?;
            sum.with(piece);
        }
        Ok(sum.value())
    }
}
