//! Trees of chunks.

use maniac_base::PageNo;

use crate::CHUNK;
use crate::address::PackAddress;
use crate::chunk::Slot;
use crate::error::ChunkError;
use crate::items::Items;
use crate::node::{FANOUT, LEVELS, Node};
use crate::packs::Packs;

/// A database: the root of its tree.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Root {
    /// The address of the root node, or null if the database has no stored page.
    pub address: PackAddress,
    /// The height of the tree. At height 1, the root's children are chunks.
    pub levels: u8,
    /// The number of pages in the database.
    pub pages: u32,
}

/// An item that [`Root::walk`] visits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Visit {
    /// A tree node, which is followed by its children.
    Node {
        /// The item's location.
        address: PackAddress,
        /// The item's length, excluding encryption overhead.
        bytes: u32,
    },
    /// A chunk, which is followed by its base, if any, and its pages.
    Chunk {
        /// The item's location.
        address: PackAddress,
        /// The item's length, excluding encryption overhead.
        bytes: u32,
    },
    /// The base of the preceding chunk. Pages that the chunk overrides are not visited.
    Base {
        /// The item's location.
        address: PackAddress,
        /// The item's length, excluding encryption overhead.
        bytes: u32,
    },
    /// A stored page.
    Page(Slot),
}

impl Root {
    /// A database without a page.
    pub const EMPTY: Root = Root {
        address: PackAddress::NULL,
        levels: 1,
        pages: 0,
    };

    /// Returns the tree height needed for this many pages.
    pub(crate) fn levels_for(pages: u32) -> u8 {
        let chunks = u64::from(pages.div_ceil(CHUNK));
        (1..LEVELS)
            .find(|levels| u64::from(FANOUT).pow(u32::from(*levels)) >= chunks)
            .unwrap_or(LEVELS)
    }

    /// Returns the address of chunk number `no`, which may be null.
    pub(crate) fn chunk(&self, items: &impl Items, no: u32) -> Result<PackAddress, ChunkError> {
        let mut address = self.address;
        if u64::from(no) >= u64::from(FANOUT).pow(u32::from(self.levels)) {
            return Ok(PackAddress::NULL);
        }
        for level in (1..=self.levels).rev() {
            if address.is_null() {
                break;
            }
            address = Node::new(&items.node(address, level)?).child(child_of(no, level));
        }
        Ok(address)
    }

    /// Visits the tree in pre-order. Descends into a node or chunk only if `visit` returns true.
    ///
    /// # Errors
    /// `Corrupt` if stored data is invalid; `Io` if a file cannot be read.
    pub fn walk(
        &self,
        packs: &Packs,
        visit: &mut impl FnMut(Visit) -> bool,
    ) -> Result<(), ChunkError> {
        walk(packs, self.address, self.levels, visit)
    }

    /// Returns the pages that may differ between two roots, in ascending order. Skips shared
    /// subtrees.
    ///
    /// # Errors
    /// `Corrupt` if stored data is invalid; `Io` if a file cannot be read.
    pub fn differing(&self, other: &Root, packs: &Packs) -> Result<Vec<PageNo>, ChunkError> {
        let mut chunks = Vec::new();
        let levels = self.levels.max(other.levels);
        differing(
            packs,
            levels,
            (self.address, self.levels),
            (other.address, other.levels),
            0,
            &mut chunks,
        )?;
        let mut pages = Vec::new();
        for (no, one, other) in chunks {
            let one = packs.slots(one)?;
            let other = packs.slots(other)?;
            let differ = (0..CHUNK).filter(|n| one[*n as usize] != other[*n as usize]);
            pages.extend(differ.map(|n| PageNo(no * CHUNK + n + 1)));
        }
        Ok(pages)
    }
}

/// Returns the index of the child that leads to `chunk`, in a node of this level.
pub(crate) fn child_of(chunk: u32, level: u8) -> u32 {
    chunk.checked_shr(8 * (u32::from(level) - 1)).unwrap_or(0) % FANOUT
}

/// Returns the children of a node. A null address has only null children.
pub(crate) fn children(
    items: &impl Items,
    address: PackAddress,
    level: u8,
) -> Result<[PackAddress; 256], ChunkError> {
    if address.is_null() {
        return Ok([PackAddress::NULL; FANOUT as usize]);
    }
    Ok(Node::new(&items.node(address, level)?).children())
}

fn walk(
    packs: &Packs,
    address: PackAddress,
    level: u8,
    visit: &mut impl FnMut(Visit) -> bool,
) -> Result<(), ChunkError> {
    if address.is_null() {
        return Ok(());
    }
    if level == 0 {
        let (base, bytes) = packs.base(address)?;
        if visit(Visit::Chunk {
            address,
            bytes: bytes as u32,
        }) {
            if let Some(address) = base {
                let (_, bytes) = packs.base(address)?;
                visit(Visit::Base {
                    address,
                    bytes: bytes as u32,
                });
            }
            for slot in packs.slots(address)?.iter().flatten() {
                visit(Visit::Page(*slot));
            }
        }
        return Ok(());
    }
    let bytes = packs.node(address, level)?;
    if visit(Visit::Node {
        address,
        bytes: bytes.len() as u32,
    }) {
        for child in Node::new(&bytes).children() {
            walk(packs, child, level - 1, visit)?;
        }
    }
    Ok(())
}

/// An address and a height. A shorter tree is compared with the first child of a taller one.
type Tree = (PackAddress, u8);

fn differing(
    packs: &Packs,
    level: u8,
    one: Tree,
    other: Tree,
    first: u32,
    chunks: &mut Vec<(u32, PackAddress, PackAddress)>,
) -> Result<(), ChunkError> {
    if one.0 == other.0 {
        return Ok(());
    }
    if level == 0 {
        chunks.push((first, one.0, other.0));
        return Ok(());
    }
    let children = |tree: Tree| -> Result<[Tree; 256], ChunkError> {
        if tree.1 < level {
            let mut children = [(PackAddress::NULL, level - 1); FANOUT as usize];
            children[0] = tree;
            return Ok(children);
        }
        Ok(children(packs, tree.0, level)?.map(|address| (address, level - 1)))
    };
    let a = children(one)?;
    let b = children(other)?;
    for n in 0..FANOUT {
        let first = first + (n << (8 * (u32::from(level) - 1)));
        differing(
            packs,
            level - 1,
            a[n as usize],
            b[n as usize],
            first,
            chunks,
        )?;
    }
    Ok(())
}
