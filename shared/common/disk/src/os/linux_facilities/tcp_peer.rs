//! Finds the user at the other end of a TCP connection on loopback.
//!
//! Such a socket has no credentials, but the kernel lists its owner (proc_pid_net(5)).

use std::fs;
use std::net::{IpAddr, SocketAddr};

use rustix::process::geteuid;

const TABLES: [&str; 2] = ["/proc/thread-self/net/tcp", "/proc/thread-self/net/tcp6"];
/// The state of an open connection. The kernel lists a closed one as root's.
const ESTABLISHED: &str = "01";
/// A listing may skip a socket while others are opened or closed.
const ATTEMPTS: usize = 3;

/// Returns true unless the socket at `peer` that is connected to `local` belongs to this process's
/// user or to root.
pub fn is_foreign_peer(local: SocketAddr, peer: SocketAddr) -> bool {
    let listings = TABLES.iter().cycle().take(ATTEMPTS * TABLES.len());
    let user = listings
        .filter_map(|table| fs::read_to_string(table).ok())
        .find_map(|table| table.lines().find_map(|line| owner(line, peer, local)));
    user.is_none_or(|user| user != 0 && user != geteuid().as_raw())
}

/// Returns the user in a line of the listing, if the line is the connection between these ends.
fn owner(line: &str, from: SocketAddr, to: SocketAddr) -> Option<u32> {
    let mut fields = line.split_whitespace().skip(1);
    let is_connection = is_address(fields.next()?, from)?
        && is_address(fields.next()?, to)?
        && fields.next()? == ESTABLISHED;
    if !is_connection {
        return None;
    }
    // The queues, the timer and the retransmissions precede the user.
    fields.nth(3)?.parse().ok()
}

/// Compares an address with a field such as `0100007F:1F90`, whose words have the host's byte order.
fn is_address(field: &str, address: SocketAddr) -> Option<bool> {
    let (host, port) = field.split_once(':')?;
    if u16::from_str_radix(port, 16).ok()? != address.port() {
        return Some(false);
    }
    let mut bytes = Vec::new();
    for start in (0..host.len()).step_by(8) {
        let word = u32::from_str_radix(host.get(start..start + 8)?, 16).ok()?;
        bytes.extend(word.to_ne_bytes());
    }
    let ip = match <[u8; 4]>::try_from(&bytes[..]) {
        Ok(version_4) => IpAddr::from(version_4),
        Err(_) => IpAddr::from(<[u8; 16]>::try_from(bytes).ok()?),
    };
    Some(ip.to_canonical() == address.ip().to_canonical())
}
