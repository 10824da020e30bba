//! Names local sockets in Linux's abstract namespace, so that they leave no file behind.
//!
//! That namespace has no permissions, so both ends check the user of their peer.

use std::io;
use std::net::Shutdown;
use std::os::fd::AsRawFd;

use rustix::process::geteuid;
use socket2::{SockAddr, Socket};

/// The name of a listening socket. It ends when the socket is closed.
pub(crate) struct SocketName;

impl SocketName {
    pub(crate) fn address(name: &str) -> io::Result<SockAddr> {
        // The leading NUL selects the abstract namespace. The id keeps the names of users apart.
        SockAddr::unix(format!("\0{name}/{}", geteuid().as_raw()))
    }

    pub(crate) fn bind(socket: &Socket, name: &str) -> io::Result<SocketName> {
        socket.bind(&SocketName::address(name)?)?;
        Ok(SocketName)
    }

    /// Refuses further connections, and wakes a thread that polls the socket.
    pub(crate) fn withdraw(&self, socket: &Socket) -> io::Result<()> {
        socket.shutdown(Shutdown::Both)
    }

    /// Fails unless the peer belongs to this user. This calls libc directly, because a peer in
    /// another container has the process id 0, which rustix's credentials cannot hold.
    pub(crate) fn check_peer(socket: &Socket) -> io::Result<()> {
        let mut peer = libc::ucred {
            pid: 0,
            uid: 0,
            gid: 0,
        };
        let buffer = (&raw mut peer).cast();
        let mut size = size_of::<libc::ucred>() as libc::socklen_t;
        // SAFETY: the socket is open, and `peer` has `size` bytes.
        let code = unsafe {
            libc::getsockopt(
                socket.as_raw_fd(),
                libc::SOL_SOCKET,
                libc::SO_PEERCRED,
                buffer,
                &mut size,
            )
        };
        if code != 0 {
            return Err(io::Error::last_os_error());
        }
        if peer.uid != geteuid().as_raw() {
            return Err(io::ErrorKind::PermissionDenied.into());
        }
        Ok(())
    }
}
