//! Files of the store as they are read for an upload.

use std::path::PathBuf;

use maniac_base::{Checksum, checksum};
use maniac_disk::{File, Open, Stat};
use maniac_store::Store;

use crate::bucket::ReadAt;
use crate::error::{RemoteError, io};

/// Bytes of a file that are read at a time.
const READ: usize = 1 << 20;

/// A file that doesn't change any more, though its name may go.
pub struct LocalFile {
    file: Box<dyn File>,
    path: PathBuf,
    inode: u64,
    pub length: u64,
}

impl LocalFile {
    /// By the disk that the store is read from: not all of it need be here.
    pub fn open(store: &Store, path: PathBuf) -> Result<LocalFile, RemoteError> {
        let file = store.log().disk().open(&path, Open::Read).map_err(io(&path, "open"))?;
        let Stat { length, identity: (_, inode), .. } = file.stat().map_err(io(&path, "look at"))?;
        Ok(LocalFile { file, path, inode, length })
    }

    pub fn read(&self, at: u64, bytes: &mut [u8]) -> Result<(), RemoteError> {
        self.file.read_exact_at(bytes, at).map_err(io(&self.path, "read"))
    }

    pub fn checksum(&self) -> Result<u64, RemoteError> {
        checksum_of(self.length, &|at, bytes| self.read(at, bytes))
    }

    /// Tells a pack from others of its number without reading all of it, for as long as a bucket has one `writer`. Never
    /// `FOREIGN`.
    pub fn mark(&self, writer: u128) -> Result<u64, RemoteError> {
        // Without the checksums that they end with: with these, all would give the same.
        let (mut header, mut footer) = ([0; 56], [0; 24]);
        self.read(0, &mut header)?;
        self.read(self.length.saturating_sub(32), &mut footer)?;
        Ok(checksum(&[&writer.to_le_bytes()[..], &self.inode.to_le_bytes(), &header, &footer].concat()).max(1))
    }
}

pub fn checksum_of(length: u64, read: ReadAt<'_>) -> Result<u64, RemoteError> {
    let mut sum = Checksum::default();
    let mut buffer = vec![0; READ.min(length as usize)];
    for at in (0..length).step_by(READ) {
        let piece = &mut buffer[..(length - at).min(READ as u64) as usize];
        read(at, piece)?;
        sum.with(piece);
    }
    Ok(sum.value())
}
