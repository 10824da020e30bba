//! The in-memory index of an [epoch](crate::epoch::Epoch).
//!
//! - `frames` locates pages in the log.
//! - `branches` holds the state of each branch, and `branch_table` finds it.
//! - `lineage` follows a branch to its ancestors.
//! - `merge_base` finds the common ancestors of two branches, and `graph` those of all.
//! - `expiry` forgets dropped branches.
//!
//! An entry costs 32 bytes, and each page in it 24.

mod branch_table;
mod branches;
mod expiry;
mod frames;
mod graph;
mod lineage;
mod merge_base;
mod range_set;
#[cfg(test)]
mod tests;

use std::borrow::Cow;
use std::collections::BTreeMap;

use maniac_base::{BranchId, PageNo, Version};
use maniac_chunk::{Compression, Root};
use maniac_log::{BranchNote, Defect, EntryKind, EntryRef, TagNote, TransactionNote};
use rustc_hash::FxHashMap;

use crate::conflict;
use crate::manifests::manifest::{Manifest, Pin};
use crate::recoveries::Recoveries;
use crate::retention::{Retention, Tag};
use crate::size_limits::SizeLimits;
use branch_table::BranchTable;
use branches::FastForward;
use frames::Frames;

pub(crate) use branches::{BranchState, Point};
pub(crate) use frames::{FrameChain, FrameId, FrameLocation, OFFSET_UNIT};
pub use graph::MAX_BASE_DEPTH;
pub use lineage::MergedBranch;
pub(crate) use lineage::{Lineage, Origin};
pub use merge_base::Parents;

/// Returns the decrypted note of an entry.
fn note<'a>(entry: &EntryRef<'a>) -> Result<Cow<'a, [u8]>, String> {
    entry.note().map_err(|defect| match defect {
        Defect::Corrupt(reason) => reason.to_owned(),
        Defect::Newer(what, kind) => format!("{what} {kind}, which this build does not know"),
    })
}

/// One entry of the log.
pub(crate) struct EntryMeta {
    pub branch: BranchId,
    /// The index of the segment in the epoch's log reader.
    pub segment: u32,
    pub offset: u64,
    pub page_count: u32,
    /// True if the entry changed a branch; false after a conflict, and for tags, settings and
    /// others.
    pub takes_effect: bool,
    pub is_transaction: bool,
    pub time_ms: i64,
}

/// The branches, tags and settings of one epoch, and the location of each page in its entries.
pub(crate) struct Index {
    /// The version before the first entry.
    start: Version,
    /// True if there is a checkpoint at `start`.
    has_checkpoint: bool,
    /// True if an entry of an unknown kind was skipped.
    has_unknown: bool,
    /// The commit time of `start`.
    start_ms: i64,
    entries: Vec<EntryMeta>,
    frames: Frames,
    branches: BranchTable,
    page_size: u32,
    retention: Retention,
    size_limits: SizeLimits,
    /// `None` until an entry or a checkpoint sets it.
    compression: Option<Compression>,
    tags: BTreeMap<String, Tag>,
    /// The checkpoint's pins: from a branch and version to its newest commit then, and its pages.
    pins: FxHashMap<(BranchId, Version), (Version, Root)>,
    live_bytes: u64,
    last_pack: u32,
    recoveries: Recoveries,
    /// Bytes of its entries in the log.
    bytes: u64,
    fast_forwards: usize,
    /// The checkpoint's bulk tree, which one of the indexed entries may commit.
    bulk_root: Option<Root>,
}

impl Index {
    /// Creates an empty index that starts after `start`, without a checkpoint.
    pub(crate) fn new(start: Version, created_ms: i64) -> Index {
        Index {
            start,
            has_checkpoint: false,
            has_unknown: false,
            start_ms: 0,
            entries: Vec::new(),
            frames: Frames::default(),
            branches: BranchTable::new(
                [(
                    BranchId::MAIN,
                    BranchState::new("main".into(), None, start, created_ms),
                )],
                BranchId(1),
            ),
            page_size: 0,
            retention: Retention::default(),
            size_limits: SizeLimits::default(),
            compression: None,
            tags: BTreeMap::new(),
            pins: FxHashMap::default(),
            live_bytes: 0,
            last_pack: 0,
            recoveries: Recoveries::default(),
            bulk_root: None,
            bytes: 0,
            fast_forwards: 0,
        }
    }

    pub(crate) fn from_checkpoint(manifest: &Manifest) -> Index {
        Index {
            has_checkpoint: true,
            start_ms: manifest.time_ms,
            branches: BranchTable::new(
                manifest
                    .branches
                    .iter()
                    .map(|(id, record)| (*id, BranchState::at_checkpoint(record))),
                manifest.next_branch,
            ),
            page_size: manifest.page_size,
            retention: manifest.retention,
            size_limits: manifest.size_limits,
            compression: Some(manifest.compression),
            tags: manifest
                .tags
                .iter()
                .map(|tag| (tag.name.clone(), tag.clone()))
                .collect(),
            pins: manifest
                .pins
                .iter()
                .map(|pin| ((pin.branch, pin.at), (pin.version, pin.root)))
                .collect(),
            live_bytes: manifest.live_bytes,
            last_pack: manifest.last_pack,
            recoveries: manifest.recoveries.clone(),
            bulk_root: manifest.bulk_root,
            ..Index::new(manifest.version, 0)
        }
    }

    /// Begins the manifest of the last version. It has no trees, packs or position in the log yet.
    pub(crate) fn manifest_without_pages(&self, compression: Compression) -> Manifest {
        Manifest {
            version: self.last(),
            time_ms: self.last_time_ms(),
            segment: Version(0),
            offset: 0,
            page_size: self.page_size,
            branches: BTreeMap::new(),
            next_branch: self.next_branch(),
            pins: Vec::new(),
            bulk_root: None,
            tags: self.tags().cloned().collect(),
            retention: self.retention,
            size_limits: self.size_limits,
            compression,
            packs: Vec::new(),
            live_bytes: self.live_bytes,
            last_pack: self.last_pack,
            recoveries: self.recoveries.clone(),
        }
    }

    /// Returns true if a newer build wrote an entry that a checkpoint by this build would lose.
    pub(crate) fn has_unknown(&self) -> bool {
        self.has_unknown
    }

    pub(crate) fn recoveries(&self) -> &Recoveries {
        &self.recoveries
    }

    pub(crate) fn retention(&self) -> Retention {
        self.retention
    }

    pub(crate) fn size_limits(&self) -> SizeLimits {
        self.size_limits
    }

    pub(crate) fn compression(&self) -> Option<Compression> {
        self.compression
    }

    /// Returns the tags, sorted by name.
    pub(crate) fn tags(&self) -> impl Iterator<Item = &Tag> {
        self.tags.values()
    }

    pub(crate) fn tag(&self, name: &str) -> Option<&Tag> {
        self.tags.get(name)
    }

    /// Returns the live bytes of the checkpoint's packs, as last measured.
    pub(crate) fn live_bytes(&self) -> u64 {
        self.live_bytes
    }

    /// Returns the highest pack number used up to the checkpoint.
    pub(crate) fn last_pack(&self) -> u32 {
        self.last_pack
    }

    /// Returns the number of indexed entries and their size in bytes.
    pub(crate) fn length(&self) -> (u64, u64) {
        (self.entries.len() as u64, self.bytes)
    }

    /// Returns the number of indexed fast-forwards. Each may add a step to a page lookup.
    pub(crate) fn fast_forward_count(&self) -> usize {
        self.fast_forwards
    }

    /// Returns true if a bulk transaction may have replaced pages, which the next checkpoint
    /// releases.
    pub(crate) fn has_replaced_tree(&self) -> bool {
        let is_replaced = |branch: &BranchState| {
            branch.fast_forward_count() > 0 && branch.root().is_some_and(|root| root.pages > 0)
        };
        self.bulk_root.is_some() && self.branches.iter().any(|(_, branch)| is_replaced(branch))
    }

    /// Returns true if the entries span a [retention step](Retention::step_ms) of at least
    /// `min_ms`.
    pub(crate) fn spans_step(&self, min_ms: u64) -> bool {
        let span = self
            .entries
            .first()
            .map_or(0, |first| self.last_time_ms().abs_diff(first.time_ms));
        span >= self.retention.step_ms(min_ms)
    }

    /// Returns an older version of a branch, if the checkpoint pins it.
    pub(crate) fn pin(&self, branch: BranchId, at: Version) -> Option<(Version, Root)> {
        self.pins.get(&(branch, at)).copied()
    }

    /// Returns the checkpoint's trees: its pins, and its heads that have pages.
    pub(crate) fn checkpoint_trees(&self) -> impl Iterator<Item = Pin> {
        let heads = self.branches.iter().filter_map(|(branch, state)| {
            let at = state.checkpoint_head()?;
            let root = state.root()?;
            (root.pages > 0).then_some(Pin {
                branch,
                at,
                version: at,
                root,
            })
        });
        self.pins
            .iter()
            .map(|(&(branch, at), &(version, root))| Pin {
                branch,
                at,
                version,
                root,
            })
            .chain(heads)
    }

    pub(crate) fn last(&self) -> Version {
        Version(self.start.0 + self.entries.len() as u64)
    }

    /// Returns the version before the first entry.
    pub(crate) fn start(&self) -> Version {
        self.start
    }

    /// Returns true if the start of the log is missing and no checkpoint replaces it.
    pub(crate) fn lacks_base(&self) -> bool {
        self.start > Version(0) && !self.has_checkpoint
    }

    /// Returns the number of entries from the start of the index up to `version`.
    fn entries_to(&self, version: Version) -> u64 {
        version.0.saturating_sub(self.start.0)
    }

    /// Returns the number of indexed frames, including differences.
    pub(crate) fn page_images(&self) -> usize {
        self.frames.len()
    }

    /// Returns the memory used, in bytes.
    pub(crate) fn memory(&self) -> usize {
        let branch =
            |state: &BranchState| state.newest_frames.memory() + state.commits.capacity() * 8;
        self.entries.capacity() * size_of::<EntryMeta>()
            + self.frames.memory()
            + self
                .branches
                .iter()
                .map(|(_, state)| branch(state))
                .sum::<usize>()
    }

    pub(crate) fn last_time_ms(&self) -> i64 {
        self.entries
            .last()
            .map_or(self.start_ms, |entry| entry.time_ms)
    }

    /// Returns the page size in bytes, or 0 before the first transaction.
    pub(crate) fn page_size(&self) -> u32 {
        self.page_size
    }

    /// Returns the entry with this version, or `None` if it is outside the index.
    pub(crate) fn entry(&self, version: Version) -> Option<&EntryMeta> {
        self.entries
            .get((self.entries_to(version) as usize).checked_sub(1)?)
    }

    pub(crate) fn branches(&self) -> impl Iterator<Item = (BranchId, &BranchState)> {
        self.branches.iter().filter(|(_, state)| !state.dropped)
    }

    pub(crate) fn branches_and_dropped(&self) -> impl Iterator<Item = (BranchId, &BranchState)> {
        self.branches.iter()
    }

    pub(crate) fn branch_named(&self, name: &str) -> Option<BranchId> {
        self.branches.named(name)
    }

    /// Returns true if a branch was dropped so long ago that only its id is left.
    pub(crate) fn is_forgotten(&self, id: BranchId) -> bool {
        id < self.next_branch() && self.branches.get(id).is_none()
    }

    pub(crate) fn branch(&self, id: BranchId) -> Option<&BranchState> {
        self.branches.get(id).filter(|state| !state.dropped)
    }

    pub(crate) fn branch_or_dropped(&self, id: BranchId) -> Option<&BranchState> {
        self.branches.get(id)
    }

    pub(crate) fn next_branch(&self) -> BranchId {
        self.branches.next_id()
    }

    /// Adds the next entry, or returns the reason why it is invalid.
    pub(crate) fn apply(
        &mut self,
        entry: &EntryRef<'_>,
        segment: u32,
        offset: u64,
    ) -> Result<(), String> {
        let header = &entry.header;
        if header.version != self.last().next() {
            return Err(format!(
                "version {} follows version {}",
                header.version,
                self.last()
            ));
        }
        let takes_effect = match header.kind {
            // A newer build wrote an entry that may be skipped.
            None => {
                self.has_unknown = true;
                false
            }
            // These entries concern only Raft.
            Some(EntryKind::Membership | EntryKind::Blank) => false,
            Some(EntryKind::Transaction) => self.apply_transaction(entry)?,
            Some(EntryKind::BranchCreated) => self.apply_branch_creation(entry)?,
            Some(EntryKind::BranchDropped) => {
                self.check_branch(header.branch)?;
                // In a cluster, another node may have forked the branch meanwhile. The drop then
                // has no effect.
                let has_children = self.branches.children(header.branch).next().is_some();
                !has_children && self.branches.mark_dropped(header.branch)
            }
            Some(EntryKind::BranchRenamed) => {
                let name = String::from_utf8(note(entry)?.into_owned())
                    .map_err(|_| "a branch's name is not UTF-8")?;
                self.check_branch(header.branch)?;
                !self.is_taken(&name, header.branch) && self.branches.rename(header.branch, name)
            }
            Some(
                EntryKind::Retention
                | EntryKind::SizeLimits
                | EntryKind::Tagged
                | EntryKind::Untagged
                | EntryKind::Compression,
            ) => {
                self.apply_setting(entry)?;
                false
            }
        };
        self.entries.push(EntryMeta {
            branch: header.branch,
            segment,
            offset,
            page_count: header.page_count,
            takes_effect,
            is_transaction: header.kind == Some(EntryKind::Transaction),
            time_ms: header.time_ms,
        });
        self.bytes += header.length;
        self.recoveries.observe(header);
        Ok(())
    }

    /// Adds a branch, or returns false if the entry has lost a conflict.
    fn apply_branch_creation(&mut self, entry: &EntryRef<'_>) -> Result<bool, String> {
        let header = &entry.header;
        let note = BranchNote::decode(&note(entry)?).ok_or("a branch's note is malformed")?;
        self.add_placeholder_branches(header.branch);
        // Ids are given in order, the highest one is reserved, and a parent precedes its children.
        if header.branch > self.next_branch()
            || header.branch.0 == u32::MAX
            || note.parent.0 >= header.branch.0
        {
            return Err(format!(
                "branch {} cannot be created from branch {}",
                header.branch, note.parent
            ));
        }
        // In a cluster, another node's entry may have taken the id or the name, or dropped the
        // parent, since this one was built. The entry then has no effect.
        let takes_effect = header.branch == self.next_branch()
            && self.branch(note.parent).is_some()
            && !self.is_taken(&note.name, header.branch);
        if takes_effect {
            self.branches.push(BranchState::new(
                note.name,
                Some(note.parent),
                note.fork,
                header.time_ms,
            ));
        }
        Ok(takes_effect)
    }

    /// Applies a change to the retention, the compression or the tags.
    fn apply_setting(&mut self, entry: &EntryRef<'_>) -> Result<(), String> {
        // The note cannot be trusted until the body is verified.
        entry
            .check_body()
            .map_err(|_| "a setting does not match its checksum")?;
        let header = &entry.header;
        match header.kind {
            Some(EntryKind::Retention) => {
                self.retention =
                    Retention::decode(&note(entry)?).ok_or("a retention is malformed")?;
            }
            Some(EntryKind::SizeLimits) => {
                self.size_limits =
                    SizeLimits::decode(&note(entry)?).ok_or("the size limits are malformed")?;
            }
            Some(EntryKind::Compression) => {
                self.compression =
                    Some(Compression::decode(&note(entry)?).ok_or("a compression is malformed")?);
            }
            Some(EntryKind::Tagged) => {
                let note = TagNote::decode(&note(entry)?).ok_or("a tag's note is malformed")?;
                // The tagged branch may have been created in a part of the log that is missing.
                self.add_placeholder_branches(BranchId(header.branch.0 + 1));
                if header.branch >= self.next_branch() || note.version >= header.version {
                    return Err(format!(
                        "tag \"{}\" refers to a branch or version that does not exist",
                        note.name
                    ));
                }
                let TagNote { version, name } = note;
                let tag = Tag {
                    name: name.clone(),
                    branch: header.branch,
                    version,
                    created_ms: header.time_ms,
                };
                // The first of two concurrent tags wins. If another node has dropped the branch,
                // the tag has no effect.
                if self.branch(header.branch).is_some() {
                    self.tags.entry(name).or_insert(tag);
                }
            }
            // The remaining kind is `Untagged`.
            _ => {
                let name = String::from_utf8(note(entry)?.into_owned())
                    .map_err(|_| "a tag's name is not UTF-8")?;
                self.tags.remove(&name);
            }
        }
        Ok(())
    }

    /// Returns true if a branch other than `beside` has this name.
    pub(crate) fn is_taken(&self, name: &str, beside: BranchId) -> bool {
        self.branch_named(name).is_some_and(|id| id != beside)
    }

    /// Fails if an entry names a branch that has never existed.
    fn check_branch(&mut self, id: BranchId) -> Result<(), String> {
        self.add_placeholder_branches(BranchId(id.0.saturating_add(1)));
        if id < self.next_branch() {
            Ok(())
        } else {
            Err(format!("there is no branch {id}"))
        }
    }

    /// Adds the branches before `id` that were created in the missing start of the log, named after
    /// their ids. It does nothing if a checkpoint or the log's start is there.
    fn add_placeholder_branches(&mut self, id: BranchId) {
        while self.lacks_base() && self.next_branch() < id {
            let name = format!("#{}", self.next_branch());
            self.branches
                .push(BranchState::new(name, None, self.start, 0));
        }
    }

    /// Indexes a transaction, or returns false if it conflicts.
    fn apply_transaction(&mut self, entry: &EntryRef<'_>) -> Result<bool, String> {
        let header = &entry.header;
        self.check_branch(header.branch)?;
        let start = self.start;
        // This is true if the start of the log is missing, and no checkpoint replaces it.
        let lacks_base = self.lacks_base();
        let has_checkpoint = self.has_checkpoint;
        // The branch is forgotten, so the transaction has no effect.
        let Some(branch) = self.branches.get_mut(header.branch) else {
            return Ok(false);
        };
        if lacks_base && branch.commits.is_empty() && branch.fork == start && header.base < start {
            // The branch's last transaction is gone with the start of the log, so take this
            // entry's base as its head.
            branch.fork = header.base;
        }
        // Two nodes may have written the first pages of a store concurrently, with different sizes.
        // The first one wins.
        let has_store_page_size = [0, header.page_size].contains(&self.page_size);
        if branch.dropped
            || !conflict::takes_effect(header.base, branch.head())
            || !has_store_page_size
        {
            return Ok(false);
        }

        // Verify the body before trusting a merge note. Other notes are not needed here.
        let TransactionNote {
            merged, checkpoint, ..
        } = match header.note_len as usize {
            // A note that is empty, or has only a cluster's proposal id, names no merge or
            // checkpoint.
            0 | TransactionNote::IDENTITY => TransactionNote::default(),
            _ => {
                entry
                    .check_body()
                    .map_err(|_| "a merge's note does not match its checksum")?;
                TransactionNote::decode(&note(entry)?).ok_or("a transaction's note is malformed")?
            }
        };
        if merged
            .is_some_and(|(branch, version)| branch >= self.next_branch() || version > self.last())
        {
            return Err("a merge refers to a branch or version that does not exist".into());
        }
        // Find the pages that a fast-forward takes: the checkpoint's bulk tree, or a merged
        // version.
        let source = match (checkpoint, merged) {
            _ if !header.fast_forward => None,
            (Some(checkpoint), _) => match self.bulk_root {
                Some(root) if checkpoint == start && root.pages == header.page_count => {
                    Some(FastForward::Bulk(root))
                }
                _ => return Err("a bulk transaction does not match its checkpoint".into()),
            },
            (None, None) => return Err("a fast-forward has no source".into()),
            // Another node may have dropped the source, whose pages a checkpoint then discards.
            // The fast-forward then has no effect.
            (None, Some((source, _))) if self.branch(source).is_none() => return Ok(false),
            (None, Some((source, version))) => Some(FastForward::Merged(source, version)),
        };

        // The transaction takes effect: index its frames, and record it on its branch.
        self.fast_forwards += usize::from(header.fast_forward);
        let ordinal = u32::try_from(self.entries.len()).map_err(|_| "more than 2^32 entries")?;
        // A forgotten source has no record that the merge could refer to.
        let merged = merged.filter(|(source, _)| !self.is_forgotten(*source));
        let Index {
            frames, branches, ..
        } = self;
        let branch = branches.get_mut(header.branch).expect("it was found above");
        if !frames.has_capacity_for(header.frames) {
            return Err("more than 2^32 page images".into());
        }
        for frame in entry.frames() {
            let head = branch.newest_frames.get(frame.page);
            let offset = u32::try_from(frame.offset / OFFSET_UNIT)
                .map_err(|_| "an entry of more than 32 GiB")?;
            // A difference can also apply to the branch's page in the checkpoint.
            let has_older = has_checkpoint && branch.at_checkpoint.is_some();
            if head.is_none() && !frame.stored.is_image() && !has_older {
                if lacks_base {
                    // The older image was lost with the start of the log, so the page is lost too.
                    continue;
                }
                return Err(format!(
                    "page {} is stored as a difference to nothing",
                    frame.page
                ));
            }
            let id = frames.push(head, ordinal, offset, frame.stored);
            branch.newest_frames.set(frame.page, id);
        }
        branch.commits.push(header.version);
        if let Some((from, version)) = merged {
            branch.merges.push((header.version, from, version));
        }
        if let Some(source) = source {
            branch.fast_forwards.push((header.version, source));
        }
        self.page_size = header.page_size;
        Ok(true)
    }

    /// Returns the commit time of the checkpoint's version, if there is a checkpoint.
    pub(crate) fn checkpoint_ms(&self) -> Option<i64> {
        self.has_checkpoint.then_some(self.start_ms)
    }

    /// Returns the newest frame of a page in a page lineage or its prefix, if the index has one.
    pub(crate) fn find(&self, lineage: &[(BranchId, Version)], page: PageNo) -> Option<FrameId> {
        lineage.iter().find_map(|(branch, at)| {
            let state = &self.branches[*branch];
            let frame = self
                .frames
                .newest(state.newest_frames.get(page)?, self.entries_to(*at))?;
            // A fast-forward replaces all pages, so a frame from before it does not count.
            if let Some((since, _)) = state.fast_forward_at(*at)
                && u64::from(self.frames.get(frame).entry) + 1 < self.entries_to(since)
            {
                return None;
            }
            Some(frame)
        })
    }

    /// Returns the newest frame of a page on the branch itself.
    pub(crate) fn find_own(&self, branch: BranchId, page: PageNo) -> Option<FrameId> {
        self.branches[branch].newest_frames.get(page)
    }

    pub(crate) fn location(&self, id: FrameId) -> FrameLocation {
        let frame = self.frames.get(id);
        let entry = &self.entries[frame.entry as usize];
        FrameLocation {
            segment: entry.segment,
            entry: entry.offset,
            offset: frame.offset,
            stored: frame.stored,
        }
    }

    /// Returns the previous frame of the same page and branch.
    pub(crate) fn older(&self, id: FrameId) -> Option<FrameId> {
        self.frames.older(id)
    }

    /// Counts the differences since the last full image, including this frame.
    pub(crate) fn differences(&self, id: FrameId) -> usize {
        self.frames.differences(id)
    }

    /// Returns the frames that make up a page, newest first. If the last one is a difference, it
    /// applies to the page from before the index.
    pub(crate) fn chain(&self, id: FrameId) -> FrameChain {
        let mut chain = FrameChain::new();
        let mut next = Some(id);
        while let Some(id) = next {
            let location = self.location(id);
            chain.push(location);
            if location.stored.is_image() {
                break;
            }
            next = self.frames.older(id);
        }
        chain
    }
}
