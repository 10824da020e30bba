//! Forgets dropped branches and their merges after the retention. See
//! docs/design/merges.md#merge-bases.
//!
//! A dropped branch has *expired* if it was dropped before the oldest checkpoint, and its last
//! commit precedes the retention. Its record, and the merges from it, are kept only while they
//! decide a [merge base](crate::MergeBases).
//!
//! The search starts from the tips: the versions through which anything that is still readable
//! reaches the expired history. It preserves the ancestry of the *anchors*, which are the tips and
//! their merge bases. A merge is *neutral* if both of its sides include the same anchors, so that
//! removing it changes no anchor's descendants.

use std::collections::BTreeSet;

use maniac_base::{BranchId, Version};

use super::graph::VersionGraph;
use super::{Index, Point};
use crate::manifests::manifest::Manifest;
use crate::refs::{RESERVED_PREFIX, STAGING_BRANCH};

impl Index {
    /// Removes the records that no merge can need from `manifest`, which is that of this index's
    /// last version. The local history starts at `oldest`.
    pub(crate) fn forget_expired(&self, manifest: &mut Manifest, oldest: &Manifest) {
        // Neither the disk nor a bucket retains history before this version.
        let horizon = self.horizon(oldest);
        let is_expired = |id: BranchId| {
            // The branch existed before the oldest checkpoint, and was dropped or forgotten by
            // then.
            id < oldest.next_branch
                && oldest.branches.get(&id).is_none_or(|record| record.dropped)
                && self.branches[id].head() <= horizon
        };
        let pins = Vec::from_iter(manifest.pins.iter().map(|pin| (pin.branch, pin.at)));
        let obsolete = self.obsolete_merges(horizon, &is_expired, &pins);

        // Keep the records that are reachable from an unexpired branch, a pin or a tag, through
        // parents and the remaining merges.
        let mut pending = Vec::from_iter(
            manifest
                .branches
                .keys()
                .copied()
                .filter(|id| !is_expired(*id)),
        );
        pending.extend(
            pins.iter()
                .map(|(branch, _)| *branch)
                .chain(manifest.tags.iter().map(|tag| tag.branch)),
        );
        let mut unreached = std::mem::take(&mut manifest.branches);
        while let Some(id) = pending.pop() {
            // The record has been visited already, or does not exist.
            let Some(mut record) = unreached.remove(&id) else {
                continue;
            };
            record
                .merges
                .retain(|(version, ..)| !obsolete.contains(&(id, *version)));
            pending.extend(
                record
                    .merges
                    .iter()
                    .map(|(_, source, _)| *source)
                    .chain(record.parent),
            );
            manifest.branches.insert(id, record);
        }
    }

    /// Returns a version before which neither the disk nor a bucket retains history.
    fn horizon(&self, oldest: &Manifest) -> Version {
        // A size limit prunes the disk early. Only the creation times of branches date the pruned
        // part, so use those as well as the oldest checkpoint.
        let dated = self
            .branches
            .iter()
            .map(|(_, state)| (state.fork, state.created_ms));
        let expired = dated
            .chain([(oldest.version, oldest.time_ms)])
            .filter(|at| {
                self.retention
                    .starts_after(*at, (self.last(), self.last_time_ms()))
            });
        expired
            .map(|(version, _)| version)
            .max()
            .unwrap_or_default()
            .min(oldest.version)
    }

    /// Returns merges of expired branches without which all readable versions keep their bases.
    fn obsolete_merges(
        &self,
        horizon: Version,
        is_expired: &dyn Fn(BranchId) -> bool,
        pins: &[Point],
    ) -> BTreeSet<Point> {
        // All paths from a readable version into the expired history lead through these tips.
        let mut tips = BTreeSet::from_iter(pins.iter().copied());
        for (id, state) in self.branches.iter().filter(|(id, _)| !is_expired(*id)) {
            if let Some(fork) = state.fork_point() {
                tips.insert(fork);
            }
            tips.insert((id, state.head().min(horizon)));
        }

        // A retained merge makes its source a tip. An older one may go if its source has expired.
        let mut candidates = BTreeSet::new();
        let mut anchors = BTreeSet::new();
        for (merge, source) in self.all_merges() {
            let (_, merge_version) = merge;
            let (source_branch, _) = source;
            if merge_version > horizon {
                tips.insert(source);
            } else if is_expired(source_branch) {
                candidates.insert(merge);
            }
            // A migration works on an internal branch, and later asks whether another branch has
            // merged that one, even after it was dropped. Keep the paths to the first commit of
            // such a branch.
            let state = &self.branches[source_branch];
            if state.name.starts_with(RESERVED_PREFIX) && state.name != STAGING_BRANCH {
                anchors.insert((source_branch, state.fork.next()));
            }
        }
        if candidates.is_empty() {
            return candidates;
        }

        anchors.extend(&tips);
        let graph = VersionGraph::new(self, &anchors);
        // The empty set ignores no merge, so these are the true bases.
        anchors.extend(graph.bases(&tips, &BTreeSet::new()));
        loop {
            let obsolete = &graph.neutral_merges(&anchors) & &candidates;
            // Without these merges, a common ancestor that a newer one includes may look like a
            // base. Make such versions anchors, and try again.
            let bases = graph.bases(&tips, &obsolete);
            if bases.is_subset(&anchors) {
                return obsolete;
            }
            anchors.extend(bases);
        }
    }
}
