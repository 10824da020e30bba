//! Stream sockets between the processes of one user.

use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::time::Duration;

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use socket2::{Domain, SockRef, Socket, Type};

use super::facilities::SocketName;
use super::fork::ForkSafeFile;

/// A connection to another process of this user.
pub type LocalStream = UnixStream;

/// A listening socket, which holds its name until it is dropped. Forked children do not inherit it.
pub struct LocalListener {
    name: SocketName,
    socket: ForkSafeFile,
    timeout: Timespec,
}

impl LocalListener {
    /// Listens under a name of at most 90 bytes. Each `accept` waits for at most `timeout`.
    ///
    /// # Errors
    /// Returns `AddrInUse` if another socket has the name.
    pub fn bind(name: &str, timeout: Duration) -> io::Result<LocalListener> {
        // Forked children close a `ForkSafeFile`. `drop` discards a socket that races with a fork.
        let socket = ForkSafeFile::open(|| Ok(OwnedFd::from(nonblocking_socket()?).into()), drop)?;
        let name = SocketName::bind(&SockRef::from(socket.file()?), name)?;
        SockRef::from(socket.file()?).listen(libc::SOMAXCONN)?;
        Ok(LocalListener {
            name,
            socket,
            timeout: timeout.try_into().map_err(io::Error::other)?,
        })
    }

    /// Waits for a connection.
    ///
    /// # Errors
    /// `WouldBlock` at the timeout, and `PermissionDenied` if the peer belongs to another user.
    pub fn accept(&self) -> io::Result<LocalStream> {
        poll(
            &mut [PollFd::new(self.socket.file()?, PollFlags::IN)],
            Some(&self.timeout),
        )?;
        into_stream(SockRef::from(self.socket.file()?).accept()?.0)
    }

    /// Refuses further connections. A waiting `accept` fails, or returns a closed connection.
    pub fn shut_down(&self) {
        // If this fails, `accept` returns at its timeout.
        let _ = self
            .socket
            .file()
            .and_then(|socket| self.name.withdraw(&SockRef::from(socket)));
    }
}

/// Connects to a [`LocalListener`] without waiting.
///
/// # Errors
/// Fails if no process of this user listens under the name, or if its backlog is full.
pub fn connect_local(name: &str) -> io::Result<LocalStream> {
    let socket = nonblocking_socket()?;
    match socket.connect(&SocketName::address(name)?) {
        // Where sockets are named by files, a missing file means that no process listens.
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            Err(io::ErrorKind::ConnectionRefused.into())
        }
        Err(error) => Err(error),
        Ok(()) => into_stream(socket),
    }
}

fn nonblocking_socket() -> io::Result<Socket> {
    let socket = Socket::new(Domain::UNIX, Type::STREAM, None)?;
    socket.set_nonblocking(true)?;
    Ok(socket)
}

/// Checks that the peer belongs to this user, and makes the socket blocking.
fn into_stream(socket: Socket) -> io::Result<LocalStream> {
    SocketName::check_peer(&socket)?;
    socket.set_nonblocking(false)?;
    Ok(OwnedFd::from(socket).into())
}
