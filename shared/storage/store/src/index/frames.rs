//! Maps pages to the frames that store them.
//!
//! The frames of a page on a branch form a chain from new to old. Each also has a jump pointer,
//! laid out as a skew-binary list (Myers 1983, "An applicative random-access stack"). Finding the
//! newest frame as of a version therefore takes O(log n) steps, even for page 1, which every
//! transaction writes. A frame costs 24 bytes, and the head of a chain 4.

use maniac_base::PageNo;
use maniac_log::{FrameRef, Stored};

const NONE: u32 = u32::MAX;

/// One page in one entry.
pub(crate) struct Frame {
    /// The position of the entry in the index.
    pub entry: u32,
    older: u32,
    jump: u32,
    depth: u32,
    /// Offset in the entry, in units of 8 bytes.
    pub offset: u32,
    pub stored: Stored,
}

/// The position of a frame in [`Frames`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct FrameId(u32);

impl FrameId {
    fn some(id: u32) -> Option<FrameId> {
        (id != NONE).then_some(FrameId(id))
    }
}

/// All frames of an index, in log order.
#[derive(Default)]
pub(crate) struct Frames(Vec<Frame>);

impl Frames {
    pub(crate) fn len(&self) -> usize {
        self.0.len()
    }

    /// Returns the memory used, in bytes.
    pub(crate) fn memory(&self) -> usize {
        self.0.capacity() * size_of::<Frame>()
    }

    pub(crate) fn has_capacity_for(&self, more: u32) -> bool {
        self.0.len() + (more as usize) < NONE as usize
    }

    pub(crate) fn get(&self, id: FrameId) -> &Frame {
        &self.0[id.0 as usize]
    }

    /// Adds a frame as the new head of the chain that starts at `older`.
    pub(crate) fn push(
        &mut self,
        older: Option<FrameId>,
        entry: u32,
        offset: u32,
        stored: Stored,
    ) -> FrameId {
        let frames = &self.0;
        let id = self.0.len() as u32;
        let (older, jump, depth) = match older {
            None => (NONE, id, 0),
            Some(FrameId(older)) => {
                let parent = &frames[older as usize];
                let far = frames[older as usize].jump;
                let jump = &frames[far as usize];
                let further = frames[far as usize].jump;
                let even = parent.depth - jump.depth == jump.depth - frames[further as usize].depth;
                (older, if even { further } else { older }, parent.depth + 1)
            }
        };
        self.0.push(Frame {
            entry,
            older,
            jump,
            depth,
            offset,
            stored,
        });
        FrameId(id)
    }

    /// Returns the previous frame of the same page and branch.
    pub(crate) fn older(&self, id: FrameId) -> Option<FrameId> {
        FrameId::some(self.get(id).older)
    }

    /// Returns the newest frame of a chain that belongs to the first `entries` entries.
    pub(crate) fn newest(&self, head: FrameId, entries: u64) -> Option<FrameId> {
        let mut id = head.0;
        while id != NONE {
            let frame = &self.0[id as usize];
            if u64::from(frame.entry) < entries {
                return Some(FrameId(id));
            }
            let jump = &self.0[frame.jump as usize];
            id = if u64::from(jump.entry) < entries || frame.jump == id {
                frame.older
            } else {
                frame.jump
            };
        }
        None
    }

    /// Counts the differences since the last full image, including this frame.
    pub(crate) fn differences(&self, id: FrameId) -> usize {
        let chain = std::iter::successors(Some(id), |id| self.older(*id));
        chain
            .take_while(|id| !self.get(*id).stored.is_image())
            .count()
    }

    /// Returns the first frame after the first `entries` entries.
    pub(crate) fn first_after(&self, entries: u64) -> FrameId {
        FrameId(
            self.0
                .partition_point(|frame| u64::from(frame.entry) < entries) as u32,
        )
    }
}

/// The location of a frame in the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Location {
    pub segment: u32,
    /// The byte offset of the entry in the segment.
    pub entry: u64,
    /// Offset in the entry, in units of 8 bytes.
    pub offset: u32,
    pub stored: Stored,
}

impl Location {
    pub(crate) fn frame(&self, page: PageNo) -> FrameRef {
        FrameRef {
            page,
            stored: self.stored,
            offset: 8 * u64::from(self.offset),
        }
    }
}

/// The frames that make up a page, from the newest back to the last full image.
pub(crate) type Pieces = Vec<Location>;

/// The newest frame of each page, as a table of tables, because a branch may write few of many
/// pages.
#[derive(Default)]
pub(crate) struct Heads(Vec<Option<Box<HeadLeaf>>>);

/// The newest frames of consecutive pages. `newest` lets a scan skip an unchanged leaf.
struct HeadLeaf {
    newest: u32,
    slots: [u32; Heads::LEAF],
}

impl Heads {
    const LEAF: usize = 1024;
    const BLOCK: usize = 32;

    pub(crate) fn get(&self, page: PageNo) -> Option<FrameId> {
        let at = page.0 as usize;
        FrameId::some(self.0.get(at / Heads::LEAF)?.as_ref()?.slots[at % Heads::LEAF])
    }

    /// Sets the newest frame of a page. Frames must be set in log order.
    pub(crate) fn set(&mut self, page: PageNo, FrameId(frame): FrameId) {
        let at = page.0 as usize;
        if self.0.len() <= at / Heads::LEAF {
            self.0.resize_with(at / Heads::LEAF + 1, || None);
        }
        let empty = || {
            Box::new(HeadLeaf {
                newest: NONE,
                slots: [NONE; Heads::LEAF],
            })
        };
        let leaf = self.0[at / Heads::LEAF].get_or_insert_with(empty);
        leaf.newest = frame;
        leaf.slots[at % Heads::LEAF] = frame;
    }

    /// Returns the pages whose newest frame is `first` or later.
    pub(crate) fn since(&self, FrameId(first): FrameId) -> impl Iterator<Item = PageNo> + '_ {
        let leaves = self
            .0
            .iter()
            .enumerate()
            .filter_map(|(n, leaf)| Some((n, leaf.as_ref()?)));
        leaves
            .filter(move |(_, leaf)| leaf.newest >= first)
            .flat_map(move |(n, leaf)| {
                // `NONE` wraps to 0. Few slots qualify, so a vectorized test skips whole blocks.
                let is_recent = move |frame: &u32| frame.wrapping_add(1) > first;
                let blocks = (n * Heads::LEAF..)
                    .step_by(Heads::BLOCK)
                    .zip(leaf.slots.as_chunks::<{ Heads::BLOCK }>().0);
                let blocks = blocks.filter(move |(_, block)| {
                    block
                        .iter()
                        .fold(false, |any, frame| any | is_recent(frame))
                });
                let slots = blocks.flat_map(|(start, block)| (start..).zip(block));
                slots
                    .filter(move |(_, frame)| is_recent(frame))
                    .map(|(page, _)| PageNo(page as u32))
            })
    }

    /// Returns all pages that have a frame.
    pub(crate) fn pages(&self) -> impl Iterator<Item = PageNo> + '_ {
        self.since(FrameId(0))
    }

    /// Returns the memory used, in bytes.
    pub(crate) fn memory(&self) -> usize {
        self.0.iter().flatten().count() * size_of::<HeadLeaf>() + self.0.capacity() * 8
    }
}
