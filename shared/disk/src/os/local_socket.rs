//! Stream sockets between the processes of one user.
//!
//! The sockets are in Linux's abstract namespace, so they leave no file behind. That namespace has
//! no permissions, so both ends check the user of their peer.

use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::net::UnixStream;
use std::time::Duration;

use rustix::net::sockopt::{Timeout, set_socket_timeout};
use rustix::net::{AddressFamily, Shutdown, SocketAddrUnix, SocketFlags, SocketType};
use rustix::process::geteuid;

use super::fork::ForkSafeFile;

/// A connection to another process of this user.
pub type LocalStream = UnixStream;

/// A listening socket, which holds its name until it is dropped. Forked children do not inherit it.
pub struct LocalListener(ForkSafeFile);

impl LocalListener {
    /// Listens under a name of at most 90 bytes. Each `accept` waits for at most `timeout`.
    ///
    /// # Errors
    /// Returns `AddrInUse` if another socket has the name.
    pub fn bind(name: &str, timeout: Duration) -> io::Result<LocalListener> {
        let create = || {
            Ok(rustix::net::socket_with(AddressFamily::UNIX, SocketType::STREAM, SocketFlags::CLOEXEC, None)?.into())
        };
        let listener = ForkSafeFile::open(create, drop)?;
        rustix::net::bind(listener.file(), &address(name)?)?;
        rustix::net::listen(listener.file(), libc::SOMAXCONN)?;
        set_socket_timeout(listener.file(), Timeout::Recv, Some(timeout))?;
        Ok(LocalListener(listener))
    }

    /// Waits for a connection.
    ///
    /// # Errors
    /// Fails at the timeout, after `shut_down`, and if the peer belongs to another user.
    pub fn accept(&self) -> io::Result<LocalStream> {
        check_peer(rustix::net::accept_with(self.0.file(), SocketFlags::CLOEXEC)?.into())
    }

    /// Refuses further connections, and wakes a thread that waits in `accept`.
    pub fn shut_down(&self) {
        // If this fails, `accept` returns at its timeout.
        let _ = rustix::net::shutdown(self.0.file(), Shutdown::Both);
    }
}

/// Connects to a [`LocalListener`] without waiting.
///
/// # Errors
/// Fails if no process of this user listens under the name, or if its backlog is full.
pub fn connect_local(name: &str) -> io::Result<LocalStream> {
    let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
    let socket = rustix::net::socket_with(AddressFamily::UNIX, SocketType::STREAM, flags, None)?;
    rustix::net::connect(&socket, &address(name)?)?;
    let stream = UnixStream::from(socket);
    stream.set_nonblocking(false)?;
    check_peer(stream)
}

fn address(name: &str) -> io::Result<SocketAddrUnix> {
    Ok(SocketAddrUnix::new_abstract_name(format!("{name}/{}", geteuid().as_raw()).as_bytes())?)
}

/// A peer in another container has the process id 0, which rustix's credentials cannot hold.
fn check_peer(stream: UnixStream) -> io::Result<UnixStream> {
    let (mut peer, mut size) = (libc::ucred { pid: 0, uid: 0, gid: 0 }, size_of::<libc::ucred>() as libc::socklen_t);
    // SAFETY: the socket is open, and `peer` has `size` bytes.
    match unsafe {
        libc::getsockopt(stream.as_raw_fd(), libc::SOL_SOCKET, libc::SO_PEERCRED, (&raw mut peer).cast(), &mut size)
    } {
        0 if peer.uid == geteuid().as_raw() => Ok(stream),
        0 => Err(io::ErrorKind::PermissionDenied.into()),
        _ => Err(io::Error::last_os_error()),
    }
}
