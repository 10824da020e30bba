//! Names local sockets by files in a directory that only their user can enter.
//!
//! A socket's file outlives its process. The listener therefore also holds a shared lock on one
//! byte of the directory, and a file without that lock is stale. A cleaner of `/tmp` could delete a
//! lock file, but not a directory that has sockets.

use std::fs::{self, DirBuilder};
use std::io;
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::Once;

use rustix::process::geteuid;
use socket2::{Domain, SockAddr, Socket, Type};

use crate::Locks;
use crate::os::ProcessLocal;
use crate::os::fork::forks;
use crate::os::lock::LockFile;

/// The name of a listening socket. It ends when this is dropped, or with the process.
pub(crate) struct SocketName {
    path: PathBuf,
    _claim: LockFile,
    /// The fork count of the process that has the claim.
    forks: u64,
}

impl SocketName {
    pub(crate) fn address(name: &str) -> io::Result<SockAddr> {
        SockAddr::unix(directory()?.join(number(name).to_string()))
    }

    /// Binds `socket` to the name. Fails with `AddrInUse` if a live listener has it.
    pub(crate) fn bind(socket: &Socket, name: &str) -> io::Result<SocketName> {
        let directory = directory()?;
        let number = number(name);
        let mutex = LockFile::open(&directory.join("LOCK"))?;
        let claim = LockFile::open_read_only(&directory)?;
        // The lock on `LOCK` makes the check and the claim below one step for other processes.
        mutex.lock(0)?;
        if claim.is_held_elsewhere(number..number + 1)? {
            return Err(io::ErrorKind::AddrInUse.into());
        }
        static SWEEP: ProcessLocal<Once> = ProcessLocal::new(Once::new);
        SWEEP.call_once(|| remove_stale(&directory, &claim));
        claim.share(number)?;
        let path = directory.join(number.to_string());
        // If a stale file remains, `bind` reports it.
        let _ = fs::remove_file(&path);
        socket.bind(&SockAddr::unix(&path)?)?;
        Ok(SocketName {
            path,
            _claim: claim,
            forks: forks(),
        })
    }

    /// Refuses further connections, and wakes a thread that polls the socket. macOS cannot shut a
    /// listening socket down, so a last connection does that.
    pub(crate) fn withdraw(&self, _socket: &Socket) -> io::Result<()> {
        let last = Socket::new(Domain::UNIX, Type::STREAM, None)?;
        last.set_nonblocking(true)?;
        last.connect(&SockAddr::unix(&self.path)?)
            .and(fs::remove_file(&self.path))
    }

    /// The directory's mode has kept other users out.
    pub(crate) fn check_peer(_socket: &Socket) -> io::Result<()> {
        Ok(())
    }
}

impl Drop for SocketName {
    fn drop(&mut self) {
        // A forked child must not remove the file of its parent's socket.
        if self.forks == forks() {
            // `withdraw` may have removed it.
            let _ = fs::remove_file(&self.path);
        }
    }
}

/// Hashes a name with FNV-1a into a valid offset of a lock. A path has at most 103 bytes on macOS.
fn number(name: &str) -> u64 {
    name.bytes().fold(0xcbf2_9ce4_8422_2325_u64, |hash, byte| {
        (hash ^ u64::from(byte)).wrapping_mul(0x100_0000_01b3)
    }) >> 2
}

/// `$TMPDIR` is not used, because it may differ between a service and its user's shell.
fn directory() -> io::Result<PathBuf> {
    let user = geteuid().as_raw();
    let path = PathBuf::from(format!("/tmp/maniac-{user}"));
    match DirBuilder::new().mode(0o700).create(&path) {
        Err(error) if error.kind() != io::ErrorKind::AlreadyExists => return Err(error),
        _ => (),
    }
    // Anyone can create this path in `/tmp`, so check that it is a private directory, not a link.
    let metadata = fs::symlink_metadata(&path)?;
    if !metadata.is_dir() || metadata.uid() != user || metadata.mode() & 0o077 != 0 {
        let message = format!(
            "{} is not a private directory of this user. Have its owner remove it",
            path.display()
        );
        return Err(io::Error::new(io::ErrorKind::PermissionDenied, message));
    }
    Ok(path)
}

/// Removes the files that killed listeners have left. Failures only leave them there.
fn remove_stale(directory: &Path, claims: &LockFile) {
    for entry in fs::read_dir(directory).into_iter().flatten().flatten() {
        if let Ok(number) = entry.file_name().to_string_lossy().parse::<u64>()
            && claims
                .is_held_elsewhere(number..number.saturating_add(1))
                .is_ok_and(|is_held| !is_held)
        {
            let _ = fs::remove_file(entry.path());
        }
    }
}
