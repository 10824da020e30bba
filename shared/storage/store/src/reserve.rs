//! The file `RESERVE`, whose blocks let a store write its small files on a full disk.
//!
//! History is pruned only after its upload has been recorded, so a store that could not record an
//! upload would keep its disk full.

use std::io;

use maniac_base::{Kind, checksum};
use maniac_disk::Open;
use maniac_log::Log;

use crate::error::StoreError;

const NAME: &str = "RESERVE";
const BYTES: u64 = 16 << 10;
/// The reserve is released in parts, because another program may take a part first.
const STEP_BYTES: u64 = 4 << 10;

/// Runs `write`, and retries it with blocks of the reserve while the disk is full. Afterwards it
/// creates or refills the reserve, as far as there is space.
pub(crate) fn with_reserve(
    log: &Log,
    write: impl Fn() -> Result<(), StoreError>,
) -> Result<(), StoreError> {
    let mut written = write();
    while let Err(error) = &written
        && error.kind() == Kind::Full
    {
        // A missing reserve counts as used up.
        let has_released = release(log).unwrap_or(false);
        if !has_released {
            break;
        }
        written = write();
    }
    if let Err(error) = fill(log) {
        tracing::debug!(%error, "cannot fill the reserve");
    }
    written
}

/// Frees one step of the reserve. Returns false if the reserve is used up.
fn release(log: &Log) -> io::Result<bool> {
    let file = log.disk().open(&log.path().join(NAME), Open::Write)?;
    let length = file.stat()?.length;
    file.set_length(length.saturating_sub(STEP_BYTES))?;
    // A journalling file system reuses the blocks only after their release is durable.
    file.sync_all()?;
    Ok(length > 0)
}

/// Extends the reserve to its full size.
fn fill(log: &Log) -> io::Result<()> {
    let path = log.path().join(NAME);
    let length = log.disk().stat(&path).map_or(0, |stat| stat.length);
    if length >= BYTES {
        return Ok(());
    }
    // A file system that compresses would allocate nothing for zeroes, so write noise.
    let noise: Vec<u8> = (length..BYTES)
        .step_by(8)
        .flat_map(|at| checksum(&at.to_le_bytes()).to_le_bytes())
        .collect();
    log.disk()
        .open(&path, Open::Create)?
        .write_all_at(&noise, length)
}
