//! Maps pages to the frames that store them.
//!
//! The frames of a page on a branch form a chain from new to old. Each also has a jump pointer,
//! laid out as a skew-binary list (Myers 1983, "An applicative random-access stack"). Finding the
//! newest frame as of a version therefore takes O(log n) steps, even for page 1, which every
//! transaction writes. A frame costs 24 bytes, and the head of a chain 4.

use maniac_base::PageNo;
use maniac_log::{FrameRef, Stored};

/// The frame number that stands for no frame.
const NONE: u32 = u32::MAX;
/// The offset of a frame in its entry is stored in units of this many bytes.
pub(crate) const OFFSET_UNIT: u64 = 8;

/// One page in one entry.
pub(crate) struct Frame {
    /// The position of the entry in the index.
    pub entry: u32,
    /// The previous frame of the chain, or `NONE`.
    older: u32,
    /// An older frame of the chain. The oldest one points to itself.
    jump: u32,
    /// The number of older frames in the chain.
    depth: u32,
    /// Offset in the entry, in units of 8 bytes.
    pub offset: u32,
    /// The form (image or difference) and the length.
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
                // If the parent's jump is as long as the jump after it, span both. Otherwise start
                // again with a jump of one step.
                let parent = &frames[older as usize];
                let first_target = &frames[parent.jump as usize];
                let second_target = &frames[first_target.jump as usize];
                let are_equally_long =
                    parent.depth - first_target.depth == first_target.depth - second_target.depth;
                let jump = if are_equally_long {
                    first_target.jump
                } else {
                    older
                };
                (older, jump, parent.depth + 1)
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
            // Jump only to a frame that is still too new, so that the wanted one is not skipped.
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
pub(crate) struct FrameLocation {
    pub segment: u32,
    /// The byte offset of the entry in the segment.
    pub entry: u64,
    /// Offset in the entry, in units of 8 bytes.
    pub offset: u32,
    pub stored: Stored,
}

impl FrameLocation {
    pub(crate) fn frame(&self, page: PageNo) -> FrameRef {
        FrameRef {
            page,
            stored: self.stored,
            offset: OFFSET_UNIT * u64::from(self.offset),
        }
    }
}

/// The frames that make up a page, from the newest back to the last full image.
pub(crate) type FrameChain = Vec<FrameLocation>;

/// The newest frame of each page, as a table of tables, because a branch may write few of many
/// pages.
#[derive(Default)]
pub(crate) struct NewestFrames(Vec<Option<Box<NewestFramesLeaf>>>);

/// The newest frames of consecutive pages. `newest` lets a scan skip an unchanged leaf.
struct NewestFramesLeaf {
    newest: u32,
    slots: [u32; NewestFrames::LEAF],
}

impl NewestFrames {
    const LEAF: usize = 1024;
    const BLOCK: usize = 32;

    pub(crate) fn get(&self, page: PageNo) -> Option<FrameId> {
        let at = page.0 as usize;
        let leaf = self.0.get(at / NewestFrames::LEAF)?.as_ref()?;
        FrameId::some(leaf.slots[at % NewestFrames::LEAF])
    }

    /// Sets the newest frame of a page. Frames must be set in log order.
    pub(crate) fn set(&mut self, page: PageNo, FrameId(frame): FrameId) {
        let at = page.0 as usize;
        if self.0.len() <= at / NewestFrames::LEAF {
            self.0.resize_with(at / NewestFrames::LEAF + 1, || None);
        }
        let empty = || {
            Box::new(NewestFramesLeaf {
                newest: NONE,
                slots: [NONE; NewestFrames::LEAF],
            })
        };
        let leaf = self.0[at / NewestFrames::LEAF].get_or_insert_with(empty);
        leaf.newest = frame;
        leaf.slots[at % NewestFrames::LEAF] = frame;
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
                let blocks = (n * NewestFrames::LEAF..)
                    .step_by(NewestFrames::BLOCK)
                    .zip(leaf.slots.as_chunks::<{ NewestFrames::BLOCK }>().0);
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
        self.0.iter().flatten().count() * size_of::<NewestFramesLeaf>() + self.0.capacity() * 8
    }
}
