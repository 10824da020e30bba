//! Ports for servers that are started later, or again.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::os::fd::OwnedFd;

use rustix::net::{AddressFamily, SocketFlags, SocketType, bind, getsockname, socket_with, sockopt};

/// As long as it is there, the system gives its port to nobody who asks for any. A server that asks for this one gets it.
pub struct Port {
    pub address: SocketAddr,
    _bound: OwnedFd,
}

impl Port {
    /// One on the loopback interface.
    pub fn reserve() -> io::Result<Port> {
        let socket = socket_with(AddressFamily::INET, SocketType::STREAM, SocketFlags::CLOEXEC, None)?;
        sockopt::set_socket_reuseaddr(&socket, true)?;
        bind(&socket, &SocketAddr::from((Ipv4Addr::LOCALHOST, 0)))?;
        Ok(Port { address: getsockname(&socket)?.try_into()?, _bound: socket })
    }
}
