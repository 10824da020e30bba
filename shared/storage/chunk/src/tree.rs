//! Trees of [chunks](crate::chunk::Chunk).
//!
//! A null address is a subtree without pages.

use maniac_base::PageNo;

use crate::CHUNK;
use crate::address::PackAddress;
use crate::chunk::Slot;
use crate::error::ChunkError;
use crate::items::Items;
use crate::node::{FANOUT, LEVELS, Node};
use crate::packs::Packs;

/// A database: the root of the *tree* that maps its page numbers to pages in packs.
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
    BaseChunk {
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
        // The chunk lies beyond what a tree of this height can hold.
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
        // Both trees start with chunk 0.
        differing(
            packs,
            levels,
            Tree::of(self),
            Tree::of(other),
            0,
            &mut chunks,
        )?;
        let mut pages = Vec::new();
        for chunk in chunks {
            let one = packs.slots(chunk.one)?;
            let other = packs.slots(chunk.other)?;
            let differ = (0..CHUNK).filter(|n| one[*n as usize] != other[*n as usize]);
            pages.extend(differ.map(|n| PageNo(chunk.no * CHUNK + n + 1)));
        }
        Ok(pages)
    }
}

/// Returns the index of the child that leads to `chunk`, in a node of this level.
pub(crate) fn child_of(chunk: u32, level: u8) -> u32 {
    // Each level takes eight bits of the chunk's number, because a node has 256 children.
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
    // Level 0 is a chunk.
    if level == 0 {
        return walk_chunk(packs, address, visit);
    }
    let bytes = packs.node(address, level)?;
    let descends = visit(Visit::Node {
        address,
        bytes: bytes.len() as u32,
    });
    if descends {
        for child in Node::new(&bytes).children() {
            walk(packs, child, level - 1, visit)?;
        }
    }
    Ok(())
}

/// Visits a chunk and, if `visit` returns true for it, its base and its pages.
fn walk_chunk(
    packs: &Packs,
    address: PackAddress,
    visit: &mut impl FnMut(Visit) -> bool,
) -> Result<(), ChunkError> {
    let (base, bytes) = packs.base(address)?;
    let descends = visit(Visit::Chunk {
        address,
        bytes: bytes as u32,
    });
    if !descends {
        return Ok(());
    }
    if let Some(base) = base {
        // Only the length of the base is needed.
        let (_, bytes) = packs.base(base)?;
        visit(Visit::BaseChunk {
            address: base,
            bytes: bytes as u32,
        });
    }
    for slot in packs.slots(address)?.iter().flatten() {
        visit(Visit::Page(*slot));
    }
    Ok(())
}

/// One side of a comparison.
#[derive(Clone, Copy)]
struct Tree {
    address: PackAddress,
    height: u8,
}

impl Tree {
    fn of(root: &Root) -> Tree {
        Tree {
            address: root.address,
            height: root.levels,
        }
    }

    /// Returns the children at `level`. A shorter tree counts as the first child of a taller one.
    fn children_at(self, packs: &Packs, level: u8) -> Result<[Tree; FANOUT as usize], ChunkError> {
        let child = |address| Tree {
            address,
            height: level - 1,
        };
        if self.height < level {
            let mut children = [child(PackAddress::NULL); FANOUT as usize];
            children[0] = self;
            return Ok(children);
        }
        Ok(children(packs, self.address, level)?.map(child))
    }
}

/// A chunk that has different addresses in two trees.
struct DifferingChunk {
    no: u32,
    one: PackAddress,
    other: PackAddress,
}

/// Adds the chunks that differ between two subtrees, both of which start with `first_chunk`.
fn differing(
    packs: &Packs,
    level: u8,
    one: Tree,
    other: Tree,
    first_chunk: u32,
    chunks: &mut Vec<DifferingChunk>,
) -> Result<(), ChunkError> {
    // Items are immutable, so equal addresses mean equal subtrees.
    if one.address == other.address {
        return Ok(());
    }
    if level == 0 {
        chunks.push(DifferingChunk {
            no: first_chunk,
            one: one.address,
            other: other.address,
        });
        return Ok(());
    }
    let children_of_one = one.children_at(packs, level)?;
    let children_of_other = other.children_at(packs, level)?;
    for n in 0..FANOUT {
        // Each child covers 256 to the power of `level - 1` chunks.
        let first_chunk = first_chunk + (n << (8 * (u32::from(level) - 1)));
        let one = children_of_one[n as usize];
        let other = children_of_other[n as usize];
        differing(packs, level - 1, one, other, first_chunk, chunks)?;
    }
    Ok(())
}
