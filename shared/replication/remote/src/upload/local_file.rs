//! Reads the store's files for an upload.

use std::path::PathBuf;

use maniac_base::checksum;
use maniac_disk::{File, Open, Stat};
use maniac_store::Store;

use crate::error::{RemoteError, io};
use crate::files::checksum_of;

/// The sizes of a pack's header and footer, each of which ends with a checksum.
const PACK_HEADER_BYTES: usize = 64;
const PACK_FOOTER_BYTES: usize = 32;
const CHECKSUM_BYTES: usize = 8;

/// An open file, which stays readable if it is removed or replaced.
pub(crate) struct LocalFile {
    file: Box<dyn File>,
    path: PathBuf,
    inode: u64,
    pub length: u64,
}

impl LocalFile {
    /// Opens a file through the store's disk, which fetches the missing parts of a partial pack.
    pub(crate) fn open(store: &Store, path: PathBuf) -> Result<LocalFile, RemoteError> {
        let file = store
            .disk()
            .open(&path, Open::Read)
            .map_err(io(&path, "open"))?;
        let Stat {
            length,
            identity: (_, inode),
            ..
        } = file.stat().map_err(io(&path, "stat"))?;
        Ok(LocalFile {
            file,
            path,
            inode,
            length,
        })
    }

    pub(crate) fn read(&self, at: u64, bytes: &mut [u8]) -> Result<(), RemoteError> {
        self.file
            .read_exact_at(bytes, at)
            .map_err(io(&self.path, "read"))
    }

    pub(crate) fn checksum(&self) -> Result<u64, RemoteError> {
        checksum_of(self.length, |at, bytes| self.read(at, bytes))
    }

    /// Returns a cheap fingerprint that distinguishes packs with the same number. It is valid for
    /// one `writer`, and is never `FOREIGN`.
    pub(crate) fn fingerprint(&self, writer: u128) -> Result<u64, RemoteError> {
        // The trailing CRCs are excluded, since they would cancel out the bytes that they cover.
        let mut header = [0; PACK_HEADER_BYTES - CHECKSUM_BYTES];
        let mut footer = [0; PACK_FOOTER_BYTES - CHECKSUM_BYTES];
        self.read(0, &mut header)?;
        self.read(
            self.length.saturating_sub(PACK_FOOTER_BYTES as u64),
            &mut footer,
        )?;

        let identity = [
            &writer.to_le_bytes()[..],
            &self.inode.to_le_bytes(),
            &header,
            &footer,
        ]
        .concat();
        Ok(checksum(&identity).max(1))
    }
}
