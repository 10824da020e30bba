//! Removes every byte of the history before a version. See docs/design/checkpoints.md#erasing.
//!
//! ```text
//!   before   log  1 2 3 4 5 6 | 7 8      checkpoints at 2 and 7, in packs 1 and 2
//!   after    log          5 6 | 7 8 | 9  checkpoints at 4, 7 and 9, in new packs
//! ```
//!
//! Each step leaves a valid store that has all the kept versions, and only the last one removes
//! any.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use maniac_base::{BranchId, Version};
use maniac_chunk::{Packs, Writer};
use maniac_disk::replace_whole;
use maniac_log::{
    ClosedSegment, Defect, EntryKind, HEADER, LockFile, LockName, Log, SegmentInfo, TagNote,
    segment_path,
};

use crate::checkpoint::checkpointer::{Checkpointer, UnreferencedPacks};
use crate::checkpoint::dictionary::{PackSetup, with_dictionary};
use crate::checkpoint::pack_numbers::{check_pack_number, create_directories, next_pack};
use crate::checkpoint::pruner::Pruner;
use crate::checkpoint::references::referenced_by;
use crate::checkpoint::repack::Repacker;
use crate::checkpoint::trees::Update;
use crate::compression_scheduler::compress;
use crate::copied_store;
use crate::epoch::{Epoch, newest_checkpoint, pack_directory};
use crate::epoch_set::EpochSet;
use crate::erasure_marker::ErasureMarker;
use crate::error::StoreError;
use crate::followed_file::effective_compression;
use crate::free_space::maintenance_budget;
use crate::lock::{reload_keys, with_checkpoint_lock};
use crate::manifests::catalog;
use crate::manifests::manifest::{Manifest, ManifestFiles, Pin, packs_of};
use crate::manifests::repair::restore_catalog;
use crate::settings::Settings;
use crate::snapshot::Snapshot;
use crate::store::Store;

/// A branch or a tag through which older data outlives an erasure.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Holder {
    /// `branch` or `tag`.
    pub kind: &'static str,
    /// The name of the branch or tag.
    pub name: String,
    /// True if it no longer exists, but is a part of kept versions.
    pub is_dropped: bool,
}

/// The outcome of [`Eraser::plan`].
pub struct ErasurePlan {
    /// The commit time of the oldest kept version, in milliseconds since the Unix epoch.
    pub time_ms: i64,
    /// The branches and tags that keep older data.
    pub holders: BTreeSet<Holder>,
    /// The erased versions to which kept entries refer, each with the last such entry.
    references: BTreeMap<(BranchId, Version), Version>,
}

/// Erases a store's local history before a version, while other processes read and write.
pub struct Eraser<'a> {
    store: &'a Arc<Store>,
    log: &'a Arc<Log>,
    epochs: &'a EpochSet,
    /// The oldest version to keep. Its own entry is removed, since that holds the replaced values.
    first: Version,
}

impl<'a> Eraser<'a> {
    pub(crate) fn new(store: &'a Arc<Store>, first: Version) -> Self {
        Eraser {
            store,
            log: store.log(),
            epochs: store.epochs(),
            first,
        }
    }

    fn refuse<T>(&self, reason: impl Into<String>) -> Result<T, StoreError> {
        Err(StoreError::CannotErase {
            path: self.log.path().to_owned(),
            version: self.first,
            reason: reason.into(),
        })
    }

    /// Checks that the erasure is possible, and finds what it would leave. Nothing is changed.
    ///
    /// # Errors
    /// `CannotErase` with the reason, and `Log` if a file cannot be read.
    pub fn plan(&self) -> Result<ErasurePlan, StoreError> {
        let head = self.epochs.refresh()?;
        let first = self.first;
        if self.log.is_replica() {
            return self.refuse("it is a node of a cluster, and each node has that history. Stop the applications, make a backup with \
                 maniac_backup, erase the backup, and found the cluster again with it as the seed. The steps are in \
                 docs/guides/cluster.md, under \"Change the key, or erase history\"",);
        } else if first > head {
            return self.refuse(format!("the newest version is {head}"));
        }
        let first_epoch = self.epoch_to(first)?;
        let head_epoch = self.epochs.current();
        // The entries of a commit over several branches form a group, which must not be split.
        if first_epoch.is_inside_group(first)? {
            return self.refuse("it was committed together with the next version. Name that one");
        } else if first_epoch.index.read().page_size() == 0 {
            return self.refuse("no transaction precedes it");
        } else if head_epoch.index.read().has_unknown() {
            return self.refuse("its log has entries that need a newer Maniac");
        }

        // Scan the kept entries for references to versions that will be erased.
        let mut tags = Vec::from_iter(
            first_epoch
                .index
                .read()
                .tags()
                .map(|tag| (tag.name.clone(), tag.branch, tag.version)),
        );
        let mut references = BTreeMap::new();
        let mut cursor = *first_epoch.cursor.lock();
        // Continue at that epoch's end with a new reader. Only its segment is used, so the offset
        // 0 is arbitrary, and that segment is number 0 in the new reader.
        let (mut reader, _) = self
            .log
            .reader_at(first_epoch.log_reader.segment(cursor.segment).first, 0)?;
        cursor.segment = 0;
        for last in first.0..head.0 {
            let entry = reader.read(Version(last), &mut cursor)?;
            let header = entry.header;
            let corrupt = |defect: Defect| defect.at(self.log.path(), 0);
            // The pages of this kept transaction are in a checkpoint that would be erased.
            if entry
                .bulk_checkpoint()
                .is_some_and(|checkpoint| checkpoint < first)
            {
                return self.refuse(format!(
                    "a large transaction was being committed. Name version {}",
                    header.version
                ));
            }
            // Note each fork, tag or merge of an erased version, which the kept checkpoints must
            // pin.
            if let Some((branch, at)) = referenced_by(&entry)
                .map_err(corrupt)?
                .filter(|(_, at)| *at < first)
            {
                references.insert((branch, at), header.version);
                if header.kind == Some(EntryKind::Tagged) {
                    let note = TagNote::decode(&entry.note().map_err(corrupt)?);
                    tags.extend(note.map(|note| (note.name, branch, at)));
                }
            }
            cursor.offset += header.length;
            // A reader keeps all its segments open, so start a new reader for each segment.
            if cursor.segment > 0 {
                (reader, cursor) = self
                    .log
                    .reader_at(reader.segment(cursor.segment).first, cursor.offset)?;
            }
        }

        // List the tags and branches that keep data from before the first kept version.
        let at_first = first_epoch.index.read();
        let at_head = head_epoch.index.read();
        // Only `main`'s state at `first`, or a later one, is known to hold no erased data.
        let is_old =
            |branch, at| branch != BranchId::MAIN || at < at_first.version_at(branch, first);
        let mut holders = BTreeSet::new();
        for (name, _, at) in tags
            .into_iter()
            .filter(|(_, branch, at)| is_old(*branch, *at))
        {
            holders.insert(Holder {
                kind: "tag",
                is_dropped: at_head.tag(&name).is_none_or(|tag| tag.version != at),
                name,
            });
        }
        // The first branch is `main`, which is skipped.
        for (id, state) in at_head.branches_and_dropped().skip(1) {
            // The last step of a lineage is the version of `main` from which the branch descends.
            let (main, fork) = *at_head
                .lineage(id, head)
                .last()
                .expect("a lineage has a branch");
            // A branch that was dropped before `first` has no data in the kept history.
            if is_old(main, fork) && (id >= at_first.next_branch() || at_first.branch(id).is_some())
            {
                holders.insert(Holder {
                    kind: "branch",
                    name: state.name.clone(),
                    is_dropped: state.dropped,
                });
            }
        }
        Ok(ErasurePlan {
            time_ms: at_first.last_time_ms(),
            holders,
            references,
        })
    }

    /// Erases the local history. If the store has a bucket, the caller must hold the upload lock,
    /// and must have uploaded the whole segment of the oldest kept version.
    ///
    /// # Errors
    /// As for [`Eraser::plan`], or `Interrupted`. After any failure, all versions that were to be
    /// kept are intact, and another call completes the erasure.
    pub fn erase(&self, should_continue: &dyn Fn() -> bool) -> Result<ErasurePlan, StoreError> {
        // Refuse an impossible erasure before anything is changed. The plan is made again below,
        // under the lock.
        self.plan()?;
        let disk = &**self.log.disk();
        let settings = Settings::new(self.store);
        // A running compression holds a copy of its segment, so wait for it and block new ones.
        let compression = LockFile::open(disk, self.log.path())?;
        compression.lock(LockName::Compress)?;
        let plan = with_checkpoint_lock(self.log, || {
            // Pick up a key rotation by another process, and restore lost manifests from their
            // copies.
            reload_keys(self.log)?;
            restore_catalog(self.log)?;
            // Close the active segment, so that it can be split. The empty entry gives the final
            // checkpoint a version in the new segment.
            self.log.end_segment(Log::ANY_SIZE)?;
            settings.append_noop()?;
            let head = self.epochs.last_complete_version()?;
            self.log.durable_to(head, self.log.truncations())?;
            let plan = self.plan()?;
            self.replace_checkpoints(&plan, head, should_continue)?;
            self.epochs.switch_to_newest()?;
            if !Pruner::new(self.epochs, self.store.limits()).prune_before(self.first)? {
                return self.refuse("a new branch or tag refers to an older version. Erase again");
            }
            // Cached epochs and temporary branches would keep the erased files open and readable.
            self.epochs.clear_past();
            ErasureMarker::write(self.log, head)?;
            self.epochs.release_outdated();
            copied_store::remove_tails(self.log)?;
            self.remove_temporary_segments()?;
            Ok(plan)
        })?;
        compression.unlock(LockName::Compress);

        // A new segment makes the other processes look for a checkpoint, and close the old files.
        self.log.end_segment(Log::ANY_SIZE)?;
        settings.append_noop()?;
        // Background compression does not look before the newest compressed segment, so compress
        // the first segment here if its successor is compressed.
        if let [first, second, ..] = self.log.list()?[..]
            && let Some(next) =
                SegmentInfo::read(disk, self.log.path(), second)?.filter(|next| next.is_compressed)
        {
            compress(
                &self.log.compressor(),
                ClosedSegment {
                    first,
                    closed_ms: next.created_ms,
                },
                should_continue,
            )?;
        }
        Ok(plan)
    }

    /// Returns a private epoch that ends at `version`.
    fn epoch_to(&self, version: Version) -> Result<Arc<Epoch>, StoreError> {
        // The filter accepts every checkpoint up to `version`.
        let epoch = match newest_checkpoint(self.log, version, &|_| true)? {
            Some((epoch, _)) => epoch,
            // No checkpoint is that old, but the log is complete and can be read from its start.
            None if self.log.start()? == Version(0) => Epoch::from_log_start(self.log)?,
            None => {
                let oldest = catalog::versions(self.log)?
                    .first()
                    .copied()
                    .unwrap_or_default();
                return self.refuse(format!(
                    "the local history starts at version {oldest}. Name that or a later one"
                ));
            }
        };
        epoch.read_to(version)?;
        Ok(Arc::new(epoch))
    }

    /// Makes checkpoints at both ends of the kept history, and moves all of its checkpoints to new
    /// packs.
    fn replace_checkpoints(
        &self,
        plan: &ErasurePlan,
        head: Version,
        should_continue: &dyn Fn() -> bool,
    ) -> Result<(), StoreError> {
        let base = self.epoch_to(self.first)?;
        let newest = self.epoch_to(head)?;
        let mut kept = BTreeMap::from_iter(
            Manifest::read_all(self.log)?
                .into_iter()
                .map(|manifest| (manifest.version, manifest)),
        );
        // The checkpoint that `base` starts from is erased too, but its packs are read for the
        // copy.
        kept.retain(|version, _| *version >= base.index.read().start());
        let numbers = BTreeSet::from_iter(
            kept.values()
                .flat_map(|manifest| manifest.packs.iter().copied()),
        );
        let old = packs_of(self.log, self.store.page_size(), numbers);
        self.check_space(&old)?;
        kept.retain(|version, _| *version >= self.first);
        create_directories(self.log)?;
        let scratch = next_pack(self.log, newest.index.read().last_pack())?;
        // A dictionary and the two new checkpoints may need a pack each.
        let last_pack = scratch + kept.len() as u32 + 3;
        check_pack_number(last_pack, old.directory())?;
        // This guard removes the listed packs when it is dropped, as after a failure.
        let mut unreferenced = UnreferencedPacks {
            log: self.log,
            numbers: (scratch..=last_pack).collect(),
        };

        // Write the missing checkpoints and the pinned versions into a scratch pack.
        let compression = effective_compression(self.log, &newest.index.read());
        let mut writer = Writer::begin(&old, scratch, compression, None)?;
        for (version, epoch) in [(self.first, &base), (head, &newest)] {
            if let Entry::Vacant(vacant) = kept.entry(version) {
                vacant
                    .insert(Checkpointer::new(self.store).manifest_with_trees(epoch, &mut writer)?);
            }
        }
        self.pin_references(plan, &mut kept, &mut writer)?;
        writer.finish()?;
        let old = old.with(old.numbers().chain([scratch]));

        // Copy the live pages of each kept checkpoint into a new pack.
        // Start from an empty set of packs, so that no old dictionary survives: it contains old
        // data.
        let PackSetup {
            packs: new,
            dictionary_pack,
            number,
        } = with_dictionary(self.store, &newest, head, &old.with([]), scratch + 1)?;
        let page_size = self.store.page_size() as usize;
        let mut repacker = Repacker {
            old: &old,
            new,
            page_size,
            compression,
            dictionary_pack,
            copies: Default::default(),
            originals: Default::default(),
            should_continue,
        };
        for (manifest, number) in kept.values_mut().zip(number..) {
            repacker.repack(manifest, number)?;
            manifest.last_pack = last_pack;
        }
        self.split_segment(&base, &mut kept)?;

        // Keep the new packs from here on. Only the scratch pack is still removed.
        unreferenced.numbers.truncate(1);
        // Write the newest first, so that no base is followed by a checkpoint in the old segment.
        for manifest in kept.values().rev() {
            ManifestFiles::of(self.log).write(manifest)?;
            catalog::copy(&**self.log.disk(), self.log.path(), manifest.version)?;
        }
        Ok(())
    }

    /// Fails unless the disk has space for a copy of `packs`, and for the pages since the last
    /// checkpoint, which are written twice: to the scratch pack and to their final one.
    fn check_space(&self, packs: &Packs) -> Result<(), StoreError> {
        let copied = packs
            .numbers()
            .map(|number| packs.length(number))
            .sum::<Result<u64, _>>()?;
        let needed = copied + 2 * Checkpointer::new(self.store).pending_bytes()?;
        if needed > maintenance_budget(self.log, Settings::new(self.store).size_limits()?)? {
            return self.refuse(format!(
                "the disk has no room for a copy of {} MB",
                needed.div_ceil(1_000_000)
            ));
        }
        Ok(())
    }

    /// Adds each erased version that a kept entry builds on to the checkpoints before that entry.
    fn pin_references(
        &self,
        plan: &ErasurePlan,
        kept: &mut BTreeMap<Version, Manifest>,
        writer: &mut Writer,
    ) -> Result<(), StoreError> {
        for (&(branch, at), &entry) in &plan.references {
            // Read the version as it was available just before the entry that refers to it.
            let epoch = self
                .epochs
                .containing(&self.epochs.current(), Version(entry.0 - 1))?;
            let snapshot = match Snapshot::from_epoch(self.store, &epoch, branch, at) {
                // The version is already gone, so there is nothing to keep.
                Err(StoreError::HistoryPruned { .. }) => continue,
                snapshot => snapshot?,
            };
            // Share the unchanged pages with `main` as of the first kept version.
            let main = kept[&self.first].branches[&BranchId::MAIN].root;
            let root = Update::of_all_pages(&snapshot, vec![main]).write(&snapshot, writer)?;
            let lineage = epoch.index.read().lineage(branch, at);
            for (_, manifest) in kept.range_mut(..entry) {
                // The branch may be younger than this checkpoint. Its nearest ancestor that exists
                // there has the same content at that version.
                let existing_ancestor = lineage
                    .iter()
                    .find(|(id, _)| manifest.branches.contains_key(id));
                let (branch, at) = *existing_ancestor.expect("main is there from the start");
                if !manifest
                    .pins
                    .iter()
                    .any(|pin| (pin.branch, pin.at) == (branch, at))
                {
                    manifest.pins.push(Pin {
                        branch,
                        at,
                        version: snapshot.version(),
                        root,
                    });
                }
            }
        }
        Ok(())
    }

    /// Makes a segment start with the first kept entry, and points the checkpoints to it. Until the
    /// old segment is removed, both lead to the same successor.
    fn split_segment(
        &self,
        base: &Epoch,
        kept: &mut BTreeMap<Version, Manifest>,
    ) -> Result<(), StoreError> {
        let start = self.first.next();
        let mut cursor = *base.cursor.lock();
        let mut set_log_position = |version, segment, offset| {
            if let Some(manifest) = kept.get_mut(&version) {
                manifest.segment = segment;
                manifest.offset = offset;
            }
        };
        set_log_position(self.first, start, HEADER);
        // This moves the cursor to the first kept entry, which may be in the next segment.
        base.log_reader.read(self.first, &mut cursor)?;
        let disk = &**self.log.disk();
        let old = base.log_reader.segment(cursor.segment);
        // A segment already starts there.
        if old.first == start {
            return Ok(());
        }

        // Copy the rest of the old segment into the new one.
        let path = segment_path(self.log.path(), start);
        let shipping = self.log.shipping();
        // An excerpt is a range of entries with a new segment header.
        let bytes = shipping.excerpt(old.first, cursor.offset..old.file_length()?)?;
        replace_whole(disk, &path, |file| {
            file.write_all_at(&bytes, 0)?;
            file.sync_all()
        })
        .map_err(StoreError::io(&path, "write"))?;
        disk.sync_directory(&self.log.path().join("log"))
            .map_err(StoreError::io(&path, "write"))?;

        // Check the copied entries, and give the checkpoints among them their new positions.
        let new = shipping.segment(start)?;
        let mut offset = HEADER;
        while offset < bytes.len() as u64 {
            let entry = new.entry(offset)?;
            entry
                .check_all()
                .map_err(|defect| defect.at(&path, offset))?;
            offset += entry.header.length;
            set_log_position(entry.header.version, start, offset);
        }
        Ok(())
    }

    /// Removes what a killed compression or erasure has left. Keeps `segment-*.new`, because a
    /// writer may be using it.
    fn remove_temporary_segments(&self) -> Result<(), StoreError> {
        let disk = &**self.log.disk();
        let directory = self.log.path().join("log");
        for name in catalog::names_in(disk, &directory)? {
            if name
                .to_str()
                .is_some_and(|name| name.ends_with(".new") && !name.starts_with("segment-"))
            {
                let path = directory.join(name);
                disk.remove(&path)
                    .map_err(StoreError::io(&path, "remove"))?;
            }
        }
        for path in [directory, pack_directory(self.log)] {
            disk.sync_directory(&path)
                .map_err(StoreError::io(&path, "fsync"))?;
        }
        Ok(())
    }
}
