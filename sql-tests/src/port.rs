//! Ports for servers that are started later, or again.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::os::fd::OwnedFd;

use rustix::net::{AddressFamily, SocketType, bind, getsockname, socket, sockopt};

/// Reserves a port. The kernel does not assign it as an ephemeral port, but a server can bind it
/// explicitly.
pub struct Port {
    pub address: SocketAddr,
    _bound: OwnedFd,
}

impl Port {
    /// Reserves a port on the loopback interface.
    ///
    /// # Errors
    /// Fails if no port is free.
    pub fn reserve() -> io::Result<Port> {
        let socket = socket(AddressFamily::INET, SocketType::STREAM, None)?;
        // macOS cannot set this flag when it creates the socket.
        rustix::io::ioctl_fioclex(&socket)?;
        sockopt::set_socket_reuseaddr(&socket, true)?;
        bind(&socket, &SocketAddr::from((Ipv4Addr::LOCALHOST, 0)))?;
        Ok(Port {
            address: getsockname(&socket)?.try_into()?,
            _bound: socket,
        })
    }
}
