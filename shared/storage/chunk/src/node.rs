//! Encodes tree nodes, which hold the addresses of their children. See docs/format.md.
//!
//! A node of level 1 has chunks as its children, each of which lists 64 pages. A null address
//! stands for a subtree without pages.

use maniac_base::{strip_checksum, with_checksum};

use crate::address::PackAddress;

const MAGIC: [u8; 4] = *b"NODE";
const HEADER: usize = 8;
pub(crate) const FANOUT: u32 = 256;
/// The maximum height of a tree, which is enough for the largest SQLite database.
pub(crate) const LEVELS: u8 = 4;
const MAX_BYTES: usize = HEADER + 8 * FANOUT as usize + 8;

/// Offsets in the header.
mod at {
    pub(super) const LEVEL: usize = 4;
    /// This byte is always zero.
    pub(super) const RESERVED: usize = 5;
    /// The number of stored children, in two bytes.
    pub(super) const COUNT: usize = 6;
}

/// Encodes a node, omitting trailing null children.
pub(crate) fn encode(level: u8, children: &[PackAddress]) -> Vec<u8> {
    let count = children
        .iter()
        .rposition(|address| !address.is_null())
        .map_or(0, |last| last + 1);
    let mut out = Vec::with_capacity(MAX_BYTES);
    out.extend_from_slice(&MAGIC);
    // The zero is the reserved byte.
    out.extend_from_slice(&[level, 0]);
    out.extend_from_slice(&(count as u16).to_le_bytes());
    for address in children[..count].iter() {
        out.extend_from_slice(&address.to_bytes());
    }
    with_checksum(out)
}

/// Returns the length of a node in bytes, given its header.
pub(crate) fn length(header: &[u8]) -> Result<usize, &'static str> {
    let count = u32::from(u16::from_le_bytes([
        header[at::COUNT],
        header[at::COUNT + 1],
    ]));
    if header[..4] != MAGIC || header[at::RESERVED] != 0 || count > FANOUT {
        return Err("there is no node here");
    }
    // Each address has eight bytes, and so does the checksum.
    Ok(HEADER + 8 * count as usize + 8)
}

/// An encoded node: an inner level of a tree, with the addresses of nodes or chunks. Its contents
/// are untrusted until `check` succeeds.
#[derive(Clone, Copy)]
pub(crate) struct Node<'a>(&'a [u8]);

impl<'a> Node<'a> {
    /// Wraps exactly as many bytes as `length` returned.
    pub(crate) fn new(bytes: &'a [u8]) -> Node<'a> {
        Node(bytes)
    }

    pub(crate) fn check(&self) -> Result<(), &'static str> {
        strip_checksum(self.0).ok_or("a node does not match its checksum")?;
        Ok(())
    }

    pub(crate) fn level(&self) -> u8 {
        self.0[at::LEVEL]
    }

    pub(crate) fn child(&self, n: u32) -> PackAddress {
        let at = HEADER + 8 * n as usize;
        // An address and the checksum must fit. Trailing null children are not stored.
        if at + 16 > self.0.len() {
            PackAddress::NULL
        } else {
            PackAddress::from_bytes(&self.0[at..])
        }
    }

    pub(crate) fn children(&self) -> [PackAddress; FANOUT as usize] {
        std::array::from_fn(|n| self.child(n as u32))
    }
}
