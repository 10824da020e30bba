//! The file `LEASE`, by which a store recognizes its own lease after a restart.
//!
//! The holder's process locks the file. The file names its own inode, so a copy does not count.

use std::io;
use std::path::Path;

use maniac_disk::{Disk, Locks, Open};

use crate::files::read_text;

const LEASE: &str = "LEASE";

/// Returns true if the last lease of this store directory had the token.
pub fn has_token(disk: &dyn Disk, store: &Path, token: &str) -> bool {
    let path = store.join(LEASE);
    disk.stat(&path).is_ok_and(|stat| {
        read_text(disk, &path).is_ok_and(|text| text == line(token, stat.identity.1))
    })
}

/// Returns true if a running process holds a lease for this store directory.
pub fn is_locked(disk: &dyn Disk, store: &Path) -> bool {
    disk.shared_locks(&store.join(LEASE))
        .and_then(|file| file.is_held_elsewhere(0..1))
        .unwrap_or(false)
}

/// Locks the file and writes the token. Dropping the result unlocks it.
pub fn write(disk: &dyn Disk, store: &Path, token: &str) -> io::Result<Box<dyn Locks>> {
    let path = store.join(LEASE);
    let lock = disk.locks(&path)?;
    if !lock.try_lock(0)? {
        return Err(io::ErrorKind::WouldBlock.into());
    }
    let file = disk.open(&path, Open::Write)?;
    let line = line(token, lock.inode()?);
    file.write_all_at(line.as_bytes(), 0)?;
    file.set_length(line.len() as u64)?;
    file.sync_all().map(|()| lock)
}

/// The length is constant, so that the file can be overwritten on a full disk.
fn line(token: &str, inode: u64) -> String {
    format!("{token} {inode:016x}\n")
}
