//! What the log says, in memory: which entry holds which page, and the branches.
//!
//! - `frames` finds the bytes of a page,
//! - `branches` has what there is of each branch,
//! - `lineage` goes from a branch to those that it was made from.
//!
//! An entry costs 32 bytes, and each page in it 24.

mod branches;
mod frames;
mod lineage;

use std::borrow::Cow;
use std::collections::BTreeMap;

use maniac_base::{BranchId, PageNo, Version};
use maniac_chunk::{Compression, Root};
use maniac_log::{BranchNote, Defect, EntryKind, EntryRef, TagNote, TransactionNote};
use rustc_hash::FxHashMap;

use crate::admit;
use crate::manifests::manifest::Manifest;
use crate::retention::{Retention, Tag};
use frames::Frames;

pub use branches::BranchState;
pub use frames::{FrameId, Location, Pieces};
pub use lineage::{Lineage, Origin};

/// An entry's note, opened.
fn note<'a>(entry: &EntryRef<'a>) -> Result<Cow<'a, [u8]>, String> {
    entry.note().map_err(|defect| match defect {
        Defect::Damaged(reason) => reason.to_owned(),
        Defect::Newer(what, kind) => format!("{what} {kind}, which this build does not know"),
    })
}

/// One entry of the log.
pub struct EntryMeta {
    pub branch: BranchId,
    /// Which segment, in the order in which this process opened them.
    pub segment: u32,
    pub offset: u64,
    pub page_count: u32,
    /// It has an effect: it is neither stale nor of a kind that this build passes over.
    pub counts: bool,
    pub is_transaction: bool,
    pub time_ms: i64,
}

pub struct Index {
    /// What is in front of its first entry, which has the next version.
    start: Version,
    /// There is a checkpoint at its start: what was before is there.
    has_checkpoint: bool,
    /// An entry is of a kind that this build passes over.
    has_unknown: bool,
    /// The time of what is in front of its first entry.
    start_ms: i64,
    entries: Vec<EntryMeta>,
    frames: Frames,
    /// By branch id; ids are given in order.
    branches: Vec<BranchState>,
    page_size: u32,
    retention: Retention,
    compression: Compression,
    tags: BTreeMap<String, Tag>,
    /// Older databases that the checkpoint has: a branch at a version, the version that it shows, and its pages.
    pins: FxHashMap<(BranchId, Version), (Version, Root)>,
    live_bytes: u64,
    last_pack: u32,
    /// Bytes of its entries in the log.
    bytes: u64,
}

impl Index {
    /// The index of an empty log that goes on behind `start`, of a store made at `created_ms`.
    pub fn new(start: Version, created_ms: i64) -> Index {
        Index {
            start,
            has_checkpoint: false,
            has_unknown: false,
            start_ms: 0,
            entries: Vec::new(),
            frames: Frames::default(),
            branches: vec![BranchState::new("main".into(), None, start, created_ms)],
            page_size: 0,
            retention: Retention::default(),
            compression: Compression::default(),
            tags: BTreeMap::new(),
            pins: FxHashMap::default(),
            live_bytes: 0,
            last_pack: 0,
            bytes: 0,
        }
    }

    /// The index of a log that goes on behind a checkpoint.
    pub fn behind(manifest: &Manifest) -> Index {
        Index {
            start: manifest.version,
            has_checkpoint: true,
            has_unknown: false,
            start_ms: manifest.time_ms,
            entries: Vec::new(),
            frames: Frames::default(),
            branches: manifest.branches.iter().map(BranchState::at_checkpoint).collect(),
            page_size: manifest.page_size,
            retention: manifest.retention,
            compression: manifest.compression,
            tags: manifest.tags.iter().map(|tag| (tag.name.clone(), tag.clone())).collect(),
            pins: manifest.pins.iter().map(|pin| ((pin.branch, pin.at), (pin.version, pin.root))).collect(),
            live_bytes: manifest.live_bytes,
            last_pack: manifest.last_pack,
            bytes: 0,
        }
    }

    /// Whether a newer build has said something here that a checkpoint of this one would leave out.
    pub fn has_unknown(&self) -> bool {
        self.has_unknown
    }

    pub fn retention(&self) -> Retention {
        self.retention
    }

    pub fn compression(&self) -> Compression {
        self.compression
    }

    /// In the order of their names.
    pub fn tags(&self) -> impl Iterator<Item = &Tag> {
        self.tags.values()
    }

    pub fn tag(&self, name: &str) -> Option<&Tag> {
        self.tags.get(name)
    }

    /// Bytes of the checkpoint's packs that were needed when that was last counted.
    pub fn live_bytes(&self) -> u64 {
        self.live_bytes
    }

    /// The highest number that a pack had by then.
    pub fn last_pack(&self) -> u32 {
        self.last_pack
    }

    /// How many entries the log has behind the checkpoint, and their bytes.
    pub fn length(&self) -> (u64, u64) {
        (self.entries.len() as u64, self.bytes)
    }

    /// Whether these entries span a step of the retention, which is at least `least_ms`.
    pub fn spans_step(&self, least_ms: u64) -> bool {
        let span = self.entries.first().map_or(0, |first| self.last_time_ms().abs_diff(first.time_ms));
        span >= self.retention.step_ms(least_ms)
    }

    /// A branch at an older version, if the checkpoint has it.
    pub fn pin(&self, branch: BranchId, at: Version) -> Option<(Version, Root)> {
        self.pins.get(&(branch, at)).copied()
    }

    pub fn last(&self) -> Version {
        Version(self.start.0 + self.entries.len() as u64)
    }

    /// The version behind which the index begins: 0, unless the log's beginning is gone, or there is a checkpoint.
    pub fn start(&self) -> Version {
        self.start
    }

    /// What is in front of the index is nowhere.
    pub fn is_cut(&self) -> bool {
        self.start > Version(0) && !self.has_checkpoint
    }

    /// How many entries of the log have at most this version.
    fn entries_to(&self, version: Version) -> u64 {
        version.0.saturating_sub(self.start.0)
    }

    pub fn page_images(&self) -> usize {
        self.frames.len()
    }

    /// Bytes of memory that the index takes.
    pub fn memory(&self) -> usize {
        let branch = |state: &BranchState| state.heads.memory() + state.commits.capacity() * 8;
        self.entries.capacity() * size_of::<EntryMeta>()
            + self.frames.memory()
            + self.branches.iter().map(branch).sum::<usize>()
    }

    pub fn last_time_ms(&self) -> i64 {
        self.entries.last().map_or(self.start_ms, |entry| entry.time_ms)
    }

    /// Bytes in a page; 0 until the first transaction.
    pub fn page_size(&self) -> u32 {
        self.page_size
    }

    pub fn entry(&self, version: Version) -> Option<&EntryMeta> {
        self.entries.get((self.entries_to(version) as usize).checked_sub(1)?)
    }

    pub fn branches(&self) -> impl Iterator<Item = (BranchId, &BranchState)> {
        self.branches.iter().enumerate().map(|(id, state)| (BranchId(id as u32), state)).filter(|(_, s)| !s.dropped)
    }

    pub fn branch(&self, id: BranchId) -> Option<&BranchState> {
        self.branches.get(id.0 as usize).filter(|state| !state.dropped)
    }

    /// A branch that may have been dropped.
    pub fn branch_ever(&self, id: BranchId) -> Option<&BranchState> {
        self.branches.get(id.0 as usize)
    }

    pub fn next_branch(&self) -> BranchId {
        BranchId(self.branches.len() as u32)
    }

    /// Takes in the next entry. An error says what makes it impossible.
    pub fn apply(&mut self, entry: &EntryRef<'_>, segment: u32, offset: u64) -> Result<(), String> {
        let header = &entry.header;
        if header.version != self.last().next() {
            return Err(format!("version {} follows version {}", header.version, self.last()));
        }
        let counts = match header.kind {
            None => {
                self.has_unknown = true;
                false
            }
            // What a cluster says to itself.
            Some(EntryKind::Membership | EntryKind::Blank) => false,
            Some(EntryKind::Transaction) => self.apply_transaction(entry)?,
            Some(EntryKind::BranchCreated) => {
                let note = BranchNote::decode(&note(entry)?).ok_or("a branch's note is malformed")?;
                self.know_branches_before(header.branch);
                if header.branch > self.next_branch() || note.parent.0 >= header.branch.0 {
                    return Err(format!("branch {} cannot be created from branch {}", header.branch, note.parent));
                }
                // In a cluster, another node's entry may have come between its draft and it.
                let counts = header.branch == self.next_branch()
                    && self.branch(note.parent).is_some()
                    && !self.is_taken(&note.name, header.branch);
                if counts {
                    self.branches.push(BranchState::new(note.name, Some(note.parent), note.fork, header.time_ms));
                }
                counts
            }
            Some(EntryKind::BranchDropped) => {
                let has_child = self.branches().any(|(_, child)| child.parent == Some(header.branch));
                !has_child && self.change_branch(header.branch, |branch| branch.dropped = true)?
            }
            Some(EntryKind::BranchRenamed) => {
                let name = String::from_utf8(note(entry)?.into_owned()).map_err(|_| "a branch's name is not UTF-8")?;
                !self.is_taken(&name, header.branch)
                    && self.change_branch(header.branch, |branch| branch.name = name)?
            }
            Some(EntryKind::Retention | EntryKind::Tagged | EntryKind::Untagged | EntryKind::Compression) => {
                self.apply_setting(entry)?;
                false
            }
        };
        self.entries.push(EntryMeta {
            branch: header.branch,
            segment,
            offset,
            page_count: header.page_count,
            counts,
            is_transaction: header.kind == Some(EntryKind::Transaction),
            time_ms: header.time_ms,
        });
        self.bytes += header.length;
        Ok(())
    }

    /// What says something of the store, and is not a part of any branch.
    fn apply_setting(&mut self, entry: &EntryRef<'_>) -> Result<(), String> {
        // A note is hearsay until the whole entry has been checked.
        entry.check_body().map_err(|_| "a setting does not match its checksum")?;
        let header = &entry.header;
        match header.kind {
            Some(EntryKind::Retention) => {
                self.retention = Retention::decode(&note(entry)?).ok_or("a retention is malformed")?;
            }
            Some(EntryKind::Compression) => {
                self.compression = Compression::decode(&note(entry)?).ok_or("a compression is malformed")?;
            }
            Some(EntryKind::Tagged) => {
                let note = TagNote::decode(&note(entry)?).ok_or("a tag's note is malformed")?;
                self.know_branches_before(BranchId(header.branch.0 + 1));
                if header.branch >= self.next_branch() || note.version >= header.version {
                    return Err(format!("tag \"{}\" is of what is not there", note.name));
                }
                let TagNote { version, name } = note;
                let tag = Tag { name: name.clone(), branch: header.branch, version, created_ms: header.time_ms };
                // Of two that come at the same time, the first counts. Another node may have dropped the branch.
                if self.branch(header.branch).is_some() {
                    self.tags.entry(name).or_insert(tag);
                }
            }
            _ => {
                let name = String::from_utf8(note(entry)?.into_owned()).map_err(|_| "a tag's name is not UTF-8")?;
                self.tags.remove(&name);
            }
        }
        Ok(())
    }

    /// Whether another branch than this one has a name.
    pub fn is_taken(&self, name: &str, beside: BranchId) -> bool {
        self.branches().any(|(id, state)| state.name == name && id != beside)
    }

    /// False if the branch has been dropped.
    fn change_branch(&mut self, id: BranchId, change: impl FnOnce(&mut BranchState)) -> Result<bool, String> {
        self.know_branches_before(BranchId(id.0 + 1));
        let branch = self.branches.get_mut(id.0 as usize).ok_or(format!("there is no branch {id}"))?;
        let there = !branch.dropped;
        if there {
            change(branch);
        }
        Ok(there)
    }

    /// Where the log's beginning is gone, branches were made there: they have a number, and a name that tells it.
    fn know_branches_before(&mut self, id: BranchId) {
        while self.is_cut() && self.next_branch() < id {
            let name = format!("#{}", self.next_branch());
            self.branches.push(BranchState::new(name, None, self.start, 0));
        }
    }

    /// Whether it counts.
    fn apply_transaction(&mut self, entry: &EntryRef<'_>) -> Result<bool, String> {
        let header = &entry.header;
        self.know_branches_before(BranchId(header.branch.0 + 1));
        let (start, is_cut, has_checkpoint) = (self.start, self.is_cut(), self.has_checkpoint);
        let branch = self.branches.get_mut(header.branch.0 as usize);
        let branch = branch.ok_or_else(|| format!("there is no branch {}", header.branch))?;
        if is_cut && branch.commits.is_empty() && branch.fork == start && header.base < start {
            // Its last transaction is gone with the log's beginning.
            branch.fork = header.base;
        }
        // Two nodes of a cluster may each have made the first pages, on two branches.
        let fits = [0, header.page_size].contains(&self.page_size);
        if branch.dropped || !admit::counts(header.base, branch.head()) || !fits {
            return Ok(false);
        }
        // A note is hearsay until the whole entry has been checked, and few tell of a merge.
        let merged = match header.note_len as usize {
            0 | TransactionNote::IDENTITY => None,
            _ => {
                entry.check_body().map_err(|_| "a merge's note does not match its checksum")?;
                TransactionNote::decode(&note(entry)?).ok_or("a transaction's note is malformed")?.merged
            }
        };
        if merged.is_some_and(|(branch, version)| branch >= self.next_branch() || version > self.last()) {
            return Err("a merge of what is not there".into());
        }
        let ordinal = u32::try_from(self.entries.len()).map_err(|_| "more than 2^32 entries")?;
        let Index { frames, branches, .. } = self;
        let branch = &mut branches[header.branch.0 as usize];
        if !frames.has_room_for(header.frames) {
            return Err("more than 2^32 page images".into());
        }
        for frame in entry.frames() {
            let head = branch.heads.get(frame.page);
            let offset = u32::try_from(frame.offset / 8).map_err(|_| "an entry of more than 32 GiB")?;
            // Or to what the branch's pages were at the checkpoint.
            let has_older = has_checkpoint && branch.at_checkpoint.is_some();
            if head.is_none() && !frame.stored.is_image() && !has_older {
                if is_cut {
                    // What it is the difference to is gone with the log's beginning, and so is the page.
                    continue;
                }
                return Err(format!("page {} is stored as a difference to nothing", frame.page));
            }
            let id = frames.push(head, ordinal, offset, frame.stored);
            branch.heads.set(frame.page, id);
        }
        branch.commits.push(header.version);
        if let Some((from, version)) = merged {
            branch.merges.push((header.version, from, version));
        }
        self.page_size = header.page_size;
        Ok(true)
    }

    /// When what is in front of the index was committed, if there is a checkpoint.
    pub fn checkpoint_ms(&self) -> Option<i64> {
        self.has_checkpoint.then_some(self.start_ms)
    }

    /// The newest frame of the page that the branches, the first of a lineage, show; nothing for a page that was never
    /// written, or only in front of the index.
    pub fn find(&self, lineage: &[(BranchId, Version)], page: PageNo) -> Option<FrameId> {
        lineage.iter().find_map(|(branch, at)| {
            let head = self.branches[branch.0 as usize].heads.get(page)?;
            self.frames.newest(head, self.entries_to(*at))
        })
    }

    /// The newest frame that the branch itself has of the page.
    pub fn find_own(&self, branch: BranchId, page: PageNo) -> Option<FrameId> {
        self.branches[branch.0 as usize].heads.get(page)
    }

    pub fn location(&self, id: FrameId) -> Location {
        let frame = self.frames.get(id);
        let entry = &self.entries[frame.entry as usize];
        Location { segment: entry.segment, entry: entry.offset, offset: frame.offset, stored: frame.stored }
    }

    /// The same branch's frame of the page before this one.
    pub fn older(&self, id: FrameId) -> Option<FrameId> {
        self.frames.older(id)
    }

    /// How many differences a frame builds on, itself included.
    pub fn differences(&self, id: FrameId) -> usize {
        self.frames.differences(id)
    }

    /// What makes up the page that ends with this frame. Where the last piece is a difference, it is one to what lies
    /// behind the index.
    pub fn pieces(&self, id: FrameId) -> Pieces {
        let mut pieces = Pieces::new();
        let mut next = Some(id);
        while let Some(id) = next {
            let piece = self.location(id);
            pieces.push(piece);
            next = self.frames.older(id).filter(|_| !piece.stored.is_image());
        }
        pieces
    }
}
