//! Compares the passes over all branches with a search for each pair, on random histories.

use std::collections::BTreeSet;

use proptest::prelude::*;

use super::*;
use crate::manifests::manifest::BranchRecord;

fn record(parent: Option<BranchId>, fork: Version) -> BranchRecord {
    let name = String::new();
    let merges = Vec::new();
    let root = Root {
        pages: 1,
        ..Root::EMPTY
    };
    BranchRecord {
        name,
        parent,
        fork,
        created_ms: 0,
        dropped: false,
        head: fork,
        commits: 0,
        merges,
        root,
    }
}

fn empty() -> Manifest {
    Manifest {
        version: Version(0),
        time_ms: 0,
        segment: Version(1),
        offset: 0,
        page_size: 512,
        branches: BTreeMap::from([(BranchId::MAIN, record(None, Version(0)))]),
        next_branch: BranchId(1),
        pins: Vec::new(),
        bulk_root: None,
        tags: Vec::new(),
        retention: Retention::Versions(0),
        size_limits: SizeLimits::default(),
        compression: Compression::new(maniac_chunk::Method::None),
        packs: Vec::new(),
        live_bytes: 0,
        last_pack: 0,
        recoveries: Recoveries::default(),
    }
}

/// Returns the head of each branch that has not been dropped.
fn heads(manifest: &Manifest) -> Vec<Point> {
    manifest
        .branches
        .iter()
        .filter(|(_, branch)| !branch.dropped)
        .map(|(id, branch)| (*id, branch.head))
        .collect()
}

/// Forks, drops, commits or merges, as `kind` selects. `one` and `other` select the branches.
fn apply(manifest: &mut Manifest, (kind, one, other): (u8, usize, usize)) {
    let heads = heads(manifest);
    let version = manifest.version.next();
    let [(id, head), (source, source_head)] = [one, other].map(|n| heads[n % heads.len()]);
    let has_child = heads
        .iter()
        .any(|(child, _)| manifest.branches[child].parent == Some(id));
    let branch = manifest.branches.get_mut(&id).unwrap();
    match kind {
        0..2 if heads.len() < 7 => {
            manifest
                .branches
                .insert(manifest.next_branch, record(Some(id), head));
            manifest.next_branch.0 += 1;
        }
        2..6 => branch.dropped = !has_child && id != BranchId::MAIN,
        _ => {
            branch.head = version;
            if kind > 6 && source != id {
                branch.merges.push((version, source, source_head));
            }
        }
    }
    manifest.version = version;
}

/// Returns the bases of two points, and the bases from which those are merged.
fn all_bases(index: &Index, one: Point, other: Point) -> BTreeSet<Vec<Point>> {
    let mut pending = vec![index.merge_bases(one, &[other])];
    let mut sets = BTreeSet::new();
    while let Some(set) = pending.pop() {
        if sets.insert(set.clone()) {
            pending.extend((1..set.len()).map(|n| index.merge_bases(set[n], &set[..n])));
        }
    }
    sets
}

proptest! {
    #[test]
    fn bases_are_pinned_and_survive_forgetting(steps in prop::collection::vec((0u8..13, 0usize..420, 0usize..420), 200)) {
        let mut full = empty();
        let mut reduced = empty();
        for steps in steps.chunks(10) {
            let oldest = reduced.clone();
            for step in steps {
                apply(&mut full, *step);
                apply(&mut reduced, *step);
            }

            // Only `reduced` pins its merge bases and forgets what has expired.
            let index = Index::from_checkpoint(&reduced);
            let heads = heads(&full);
            let pinned = index.ancestors();
            reduced.pins = pinned.iter().map(|&(branch, at)| Pin { branch, at, version: at, root: Root::EMPTY }).collect();
            index.forget_expired(&mut reduced, &oldest);

            // Both histories give the same bases for each pair of readable points.
            let expected = Index::from_checkpoint(&full);
            let actual = Index::from_checkpoint(&reduced);
            let readable = [heads.clone(), self::heads(&oldest)].concat();
            for (n, one) in readable.iter().enumerate() {
                for other in &readable[..n] {
                    let bases = all_bases(&expected, *one, *other);
                    prop_assert_eq!(&all_bases(&actual, *one, *other), &bases);
                    let is_kept = |base| pinned.contains(base) || heads.contains(base);
                    prop_assert!(n >= heads.len() || bases.iter().flatten().all(is_kept));
                }
            }
        }
    }
}
