//! The file `LEASE`, by which a store recognizes its own lease after a crash. See docs/format.md.
//!
//! The holder's process locks the file, and saves each renewal in it. The file names its own inode,
//! its device and the boot, so neither a copy of the file nor a clone of its disk counts. It is
//! therefore never synced: a power loss also ends the boot.

use std::io;
use std::path::Path;

use maniac_base::checksum;
use maniac_disk::os::boot_id;
use maniac_disk::{Disk, Locks, Open};

use crate::files::read_text;
use crate::upload::ownership::LocalLease;

const LEASE: &str = "LEASE";

/// The locked file of the process that holds the lease. Dropping it unlocks the file.
pub(crate) struct LeaseFile {
    lock: Box<dyn Locks>,
}

impl LeaseFile {
    /// Saves a renewal. The lock of `previous` is kept, unless its file has been replaced.
    pub(crate) fn save(
        previous: Option<LeaseFile>,
        disk: &dyn Disk,
        store: &Path,
        token: &str,
        number: u64,
    ) -> io::Result<LeaseFile> {
        let path = store.join(LEASE);
        let is_in_place = |file: &LeaseFile| match (file.lock.inode(), disk.stat(&path)) {
            (Ok(locked_inode), Ok(stat)) => {
                let (_, inode) = stat.identity;
                locked_inode == inode
            }
            _ => false,
        };
        let locked = match previous.filter(is_in_place) {
            Some(locked) => locked,
            None => LeaseFile::lock(disk, &path)?,
        };

        // The length is constant, so that the file can be overwritten on a full disk.
        let line = format!("{token} {} {number:016x}\n", location(disk, &path)?);
        let file = disk.open(&path, Open::Write)?;
        file.write_all_at(line.as_bytes(), 0)?;
        file.set_length(line.len() as u64)?;
        Ok(locked)
    }

    fn lock(disk: &dyn Disk, path: &Path) -> io::Result<LeaseFile> {
        let lock = disk.locks(path)?;
        // The holder locks byte 0, which `read` tests.
        if !lock.try_lock(0)? {
            return Err(io::ErrorKind::WouldBlock.into());
        }
        Ok(LeaseFile { lock })
    }
}

/// Returns what the store directory knows about the lease.
pub(crate) fn read(disk: &dyn Disk, store: &Path) -> LocalLease {
    let is_locked = disk
        .shared_locks(&store.join(LEASE))
        .and_then(|file| file.is_held_elsewhere(0..1))
        .unwrap_or(false);
    match saved_renewal(disk, store) {
        _ if is_locked => LocalLease::Locked,
        // Without a boot id, a clone on another machine may have the same device and inode, so a
        // saved renewal counts only with one.
        Some((token, number)) if !boot_id().is_empty() => LocalLease::Saved { token, number },
        _ => LocalLease::Unknown,
    }
}

/// Returns true if the last lease of this store directory had the token.
pub(crate) fn has_token(disk: &dyn Disk, store: &Path, token: &str) -> bool {
    saved_renewal(disk, store).is_some_and(|(saved_token, _)| saved_token == token)
}

/// Returns the token and the number in the file, if it was written where it is now.
fn saved_renewal(disk: &dyn Disk, store: &Path) -> Option<(String, u64)> {
    let path = store.join(LEASE);
    let text = read_text(disk, &path).ok()?;
    let (token, rest) = text.trim_end().split_once(' ')?;
    let (saved_location, number) = rest.rsplit_once(' ')?;
    if saved_location != location(disk, &path).ok()? {
        return None;
    }
    Some((token.to_owned(), u64::from_str_radix(number, 16).ok()?))
}

/// Returns the inode and the device of the file, and a checksum of the boot id.
fn location(disk: &dyn Disk, path: &Path) -> io::Result<String> {
    let (device, inode) = disk.stat(path)?.identity;
    let boot = checksum(boot_id().as_bytes());
    Ok(format!("{inode:016x} {device:016x} {boot:016x}"))
}
