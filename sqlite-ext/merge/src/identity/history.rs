//! Reads the commits, merges, undos and resets between two versions.
//!
//! A row that was deleted can come back through an undo or a reset, which *restores* an earlier
//! version, or through a merge of a version that still has it.

use std::collections::BTreeSet;

use maniac_base::{BranchId, Version};
use maniac_store::{Entry, Parents, Snapshot, StoreError};

use crate::error::Result;

/// A version with its branch, in the order of commits.
pub(crate) type Point = (Version, BranchId);

/// Returns true for the branch that has the commits of the origin.
pub(crate) fn is_origin(any_snapshot: &Snapshot, branch: BranchId) -> bool {
    any_snapshot
        .store()
        .refs()
        .branch(maniac_sync::TRACKING_BRANCH)
        .is_ok_and(|origin| origin.id == branch)
}

/// Passes `visit` the transactions of a branch after one version up to another. Stops without an
/// error where the log is pruned, or the branch dropped.
pub(crate) fn read_log(
    any_snapshot: &Snapshot,
    after: Version,
    (until, branch): Point,
    visit: &mut dyn FnMut(Entry) -> Result<()>,
) -> Result<()> {
    let entries = match any_snapshot.store().entries(branch, after) {
        Err(StoreError::HistoryPruned { .. } | StoreError::BranchDropped { .. }) => return Ok(()),
        entries => entries?,
    };
    // `local` does not fetch pruned entries from the store's bucket.
    for entry in entries.local().up_to(until).transactions() {
        match entry {
            Err(StoreError::HistoryPruned { .. } | StoreError::BranchDropped { .. }) => break,
            entry => visit(entry?)?,
        }
    }
    Ok(())
}

/// Returns true if the log no longer has a branch's transactions after one version up to another.
pub(crate) fn is_pruned(
    any_snapshot: &Snapshot,
    after: Version,
    (until, branch): Point,
) -> Result<bool> {
    let store = any_snapshot.store();
    // The log is pruned from its beginning, so it suffices to read the first transaction.
    let first = match store.entries(branch, after) {
        Ok(entries) => entries.local().up_to(until).transactions().next(),
        Err(error) => Some(Err(error)),
    };
    match first {
        Some(Err(StoreError::HistoryPruned { .. })) => Ok(true),
        Some(Err(StoreError::BranchDropped { .. })) => {
            Ok(after < store.replication_source().log_start()?)
        }
        Some(Err(error)) => Err(error.into()),
        Some(Ok(_)) | None => Ok(false),
    }
}

/// The way in which a merge has taken its source.
#[derive(PartialEq)]
pub(crate) enum MergeKind {
    FastForward,
    ByRows,
}

/// Returns `None` if the merge is no longer in the log.
pub(crate) fn merge_kind(any_snapshot: &Snapshot, merge: Point) -> Result<Option<MergeKind>> {
    let mut kind = None;
    let (version, _) = merge;
    // Read only the merge's own entry.
    read_log(any_snapshot, Version(version.0 - 1), merge, &mut |entry| {
        kind = Some(if entry.fast_forward {
            MergeKind::FastForward
        } else {
            MergeKind::ByRows
        });
        Ok(())
    })?;
    Ok(kind)
}

/// Returns the merge bases of two versions, or `None` if one is no longer stored.
pub(crate) fn stored_bases(one: &Snapshot, other: &Snapshot) -> Result<Option<Vec<Snapshot>>> {
    match one.merge_bases(other) {
        Err(StoreError::HistoryPruned { .. }) => Ok(None),
        Ok(bases) if !bases.pruned.is_empty() => Ok(None),
        Ok(bases) => Ok(Some(
            bases.others.into_iter().chain([bases.newest]).collect(),
        )),
        Err(error) => Err(error.into()),
    }
}

/// Returns the versions whose rows undos and resets have brought back between `base` and `side`.
/// A version that is no longer stored is `None`.
pub(crate) fn restored_versions(base: &Snapshot, side: &Snapshot) -> Result<Vec<Option<Snapshot>>> {
    let mut points = branches_reset_to(base, side)?;
    for (at, parents) in side.paths_from(base) {
        if let Parents::Commits((after, _)) = parents {
            read_log(side, after, at, &mut |entry| {
                if let Some(version) = entry.restored {
                    points.insert((version, entry.branch));
                }
                Ok(())
            })?;
        }
    }
    let snapshot = |(version, branch)| Ok(side.ancestor((branch, version))?);
    points.into_iter().map(snapshot).collect()
}

/// Returns the versions without `base` to which a branch was reset between `base` and `side`.
pub(crate) fn branches_reset_to(base: &Snapshot, side: &Snapshot) -> Result<BTreeSet<Point>> {
    let graph = side.paths_from(base);
    let mut points = BTreeSet::new();
    for (&at, parents) in &graph {
        // A reset to another branch is recorded as a fast-forward. Its source is outside the graph
        // if it does not descend from `base`.
        if let Parents::Merge([_, source]) = *parents
            && !graph.contains_key(&source)
            && merge_kind(side, at)? == Some(MergeKind::FastForward)
        {
            points.insert(source);
        }
    }
    Ok(points)
}

/// Returns the stored versions that lack `base`, and that were merged between `base` and `side`.
/// A row that the base has deleted can return from them, if a policy keeps it.
pub(crate) fn merged_versions(base: &Snapshot, side: &Snapshot) -> Result<Vec<Snapshot>> {
    let graph = side.paths_from(base);
    let mut versions = Vec::new();
    for parent in graph.values().flat_map(Parents::nodes) {
        if !graph.contains_key(parent) {
            let &(version, branch) = parent;
            versions.extend(side.ancestor((branch, version))?);
        }
    }
    Ok(versions)
}

/// Returns the stored versions from which `side` may have got rows back that none of `bases` has.
/// Those are its merge bases with `other`.
pub(crate) fn sources_of_rows(
    bases: &[Snapshot],
    side: &Snapshot,
    other: &Snapshot,
) -> Result<Vec<Snapshot>> {
    let mut sources = Vec::new();
    for base in bases {
        sources.extend(merged_versions(base, side)?);
        sources.extend(restored_versions(base, side)?.into_iter().flatten());
    }

    // The branch may also have had undos and resets before it merged a base, so add the versions
    // that those restored.
    // This is the last version of the branch's own history that `other` has too.
    let shared = if side.branch() == BranchId::MAIN {
        other.newest_of_main()
    } else {
        side.fork_point(other)
    };
    // The origin's branch only receives fetched commits, so it has no undos or resets.
    if !is_origin(side, side.branch()) {
        read_log(
            side,
            shared,
            (side.version(), side.branch()),
            &mut |entry| {
                if let Some(version) = entry.restored {
                    sources.extend(side.ancestor((entry.branch, version))?);
                }
                Ok(())
            },
        )?;
    }
    sources.sort_by_key(Snapshot::version);
    sources.dedup_by_key(|source| source.version());
    Ok(sources)
}
