//! Finds the [merge bases](crate::MergeBases) of two branches.
//!
//! The search follows forks and merges from both sides, newest version first, and marks each branch
//! with the sides that have reached it. A version that both have reached is a base. Its ancestors
//! are marked as superseded, and the search ends when a side has no other versions left.
//!
//! A merge is recorded as its own version, the source branch and the source's version.

use std::collections::{BTreeMap, BTreeSet, BinaryHeap};

use maniac_base::{BranchId, Version};
use rustc_hash::FxHashMap;

use super::graph::VersionGraph;
use super::{Index, Point};

/// The predecessors of a node in a graph of versions.
#[derive(Clone, Copy, Debug)]
pub enum Parents {
    /// The graph begins here.
    None,
    /// Commits of the node's branch, none of them a merge, lead here from this node.
    Commits((Version, BranchId)),
    /// The node is a merge: the branch before it, and the source. One may be outside the graph.
    Merge([(Version, BranchId); 2]),
}

impl Parents {
    /// Returns the predecessors.
    pub fn nodes(&self) -> &[(Version, BranchId)] {
        match self {
            Parents::None => &[],
            Parents::Commits(from) => std::slice::from_ref(from),
            Parents::Merge(both) => both,
        }
    }
}

/// The mark of the versions that the first side has reached.
const ONE: u8 = 1;
/// The mark of the versions that the second side has reached.
const OTHER: u8 = 2;
/// The mark of the ancestors of a base. It is the highest, so that it is processed first.
const SUPERSEDED: u8 = 4;

/// A step of the search on a branch. At one version, later variants are processed first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum SearchStep {
    /// Passes the branch's marks to the source of its merge with this index.
    Merge(usize),
    /// Adds these marks to the branch.
    Mark(u8),
    /// Passes the branch's marks to its parent.
    Fork,
}

impl Index {
    /// Returns the merge bases, newest first. There is at least one. There are several if both
    /// sides have merged the same independent branches. `others` stands for a merge of them all.
    pub(crate) fn merge_bases(&self, one: Point, others: &[Point]) -> Vec<Point> {
        let mark = |point, marks| {
            let (branch, version) = self.owner(point);
            (version, SearchStep::Mark(marks), branch)
        };
        let mut steps = BinaryHeap::from_iter(
            others
                .iter()
                .map(|other| mark(*other, OTHER))
                .chain([mark(one, ONE)]),
        );
        let mut marks = FxHashMap::<BranchId, u8>::default();
        let mut bases = Vec::new();
        loop {
            // Collect the sides that the queued steps still carry.
            let pending = steps.iter().map(|(_, step, branch)| match step {
                SearchStep::Mark(marks) => *marks,
                _ => marks[branch],
            });
            let sides = pending
                .filter(|marks| marks & SUPERSEDED == 0)
                .fold(0, |all, marks| all | marks);
            // A further base needs both sides to have versions left that are not superseded.
            if sides != ONE | OTHER {
                break;
            }
            let Some((version, step, branch)) = steps.pop() else {
                break;
            };

            let state = &self.branches[branch];
            // Returns the step for the branch's merge before the one with index `end`, if there is
            // one.
            let merge_before = |end: usize| {
                end.checked_sub(1)
                    .map(|n| (state.merges[n].0, SearchStep::Merge(n), branch))
            };
            match step {
                SearchStep::Mark(new) => {
                    if !marks.contains_key(&branch) {
                        // This is the first visit, so queue the branch's fork and its newest merge.
                        steps.push((state.fork, SearchStep::Fork, branch));
                        steps.extend(merge_before(
                            state.merges.partition_point(|(at, ..)| *at <= version),
                        ));
                    }
                    let branch_marks = marks.entry(branch).or_insert(0);
                    *branch_marks |= new;
                    // Both sides have reached this version, and no newer base includes it.
                    if *branch_marks == ONE | OTHER {
                        *branch_marks |= SUPERSEDED;
                        bases.push((branch, version));
                    }
                }
                SearchStep::Merge(n) => {
                    let (_, source, at) = state.merges[n];
                    steps.push(mark((source, at), marks[&branch]));
                    steps.extend(merge_before(n));
                }
                SearchStep::Fork => {
                    if let Some(parent) = state.parent {
                        steps.push(mark((parent, state.fork), marks[&branch]));
                    }
                }
            }
        }
        if bases.is_empty() {
            // All branches descend from the empty start of `main`.
            vec![(BranchId::MAIN, Version(0))]
        } else {
            bases
        }
    }

    /// Returns true if `point` includes the changes of `ancestor`, by forks or by merges.
    pub(crate) fn includes(&self, point: Point, ancestor: Point) -> bool {
        // An ancestor is the only merge base of itself and a descendant.
        self.merge_bases(point, &[ancestor]) == [self.owner(ancestor)]
    }

    /// Returns the newest version of `main` that `point` includes, by forks or by merges.
    pub(crate) fn newest_of_main(&self, point: Point) -> Version {
        let newest_first = |point| {
            let (branch, version) = self.owner(point);
            (version, branch)
        };
        let mut pending = BinaryHeap::from([newest_first(point)]);
        let mut visited = BTreeSet::new();
        while let Some((version, branch)) = pending.pop() {
            if branch == BranchId::MAIN {
                return version;
            }
            // The first visit of a branch has its newest version, which includes the older ones.
            if visited.insert(branch) {
                let state = &self.branches[branch];
                pending.extend(state.fork_point().map(newest_first));
                for &(_, source, at) in state.merges_up_to(version) {
                    pending.push(newest_first((source, at)));
                }
            }
        }
        Version(0)
    }

    /// Returns true if `point` includes `other`, or both versions that `other` has merged.
    pub(crate) fn is_up_to_date(&self, point: Point, other: Point) -> bool {
        let (branch, version) = self.owner(other);
        // This is `Some` if `other` is itself a merge commit.
        let merge = self.branches[branch]
            .merges_up_to(version)
            .last()
            .filter(|(at, ..)| *at == version);
        if self.includes(point, other) {
            return true;
        }
        let Some(&(_, source, at)) = merge else {
            return false;
        };
        let previous = self.version_at(branch, Version(version.0 - 1));
        self.includes(point, (source, at)) && self.includes(point, (branch, previous))
    }

    /// Returns the graph of all paths from `ancestor` to `point`.
    pub(crate) fn paths(
        &self,
        ancestor: Point,
        point: Point,
    ) -> BTreeMap<(Version, BranchId), Parents> {
        // A node has its version first, so that nodes sort by age.
        let node = |point: Point| (point.1, self.owner(point).0);
        let start = node(ancestor);

        // Walk back from `point`, newest first, down to the ancestor's version.
        let mut pending = BTreeSet::from([node(point)]);
        let mut visited = Vec::new();
        while let Some(at @ (version, branch)) = pending.pop_last()
            && version > start.0
        {
            let state = &self.branches[branch];
            let parents = match state.merges_up_to(version).last() {
                Some(&(merge, source, of)) if merge == version => {
                    Parents::Merge([node((branch, Version(version.0 - 1))), node((source, of))])
                }
                // Skip the ordinary commits back to the last merge or the fork, but not beyond the
                // ancestor.
                merge => Parents::Commits(node((
                    branch,
                    merge.map_or(state.fork, |merge| merge.0).max(start.0),
                ))),
            };
            pending.extend(parents.nodes());
            visited.push((at, parents));
        }

        // Keep the nodes that descend from the ancestor.
        let mut graph = BTreeMap::from([(start, Parents::None)]);
        for (at, parents) in visited.into_iter().rev() {
            if parents
                .nodes()
                .iter()
                .any(|parent| graph.contains_key(parent))
            {
                graph.insert(at, parents);
            }
        }
        if graph.contains_key(&node(point)) {
            graph
        } else {
            BTreeMap::new()
        }
    }

    /// Returns the same version on the branch that committed it.
    pub(crate) fn owner(&self, (mut branch, version): Point) -> Point {
        while let Some((parent, fork)) = self.branches[branch].fork_point()
            && version <= fork
        {
            branch = parent;
        }
        (branch, version)
    }

    /// Returns true if a version belongs to a dropped branch whose pages the checkpoint has
    /// discarded.
    pub(crate) fn is_discarded(&self, (branch, version): Point) -> bool {
        let state = &self.branches[branch];
        state.dropped
            && state.root() == Some(maniac_chunk::Root::EMPTY)
            && self.pin(branch, version).is_none()
    }

    /// Returns each merge commit with its source.
    pub(super) fn all_merges(&self) -> impl Iterator<Item = (Point, Point)> {
        self.branches.iter().flat_map(|(id, state)| {
            state
                .merges
                .iter()
                .map(move |&(at, source, of)| ((id, at), (source, of)))
        })
    }

    /// Returns the versions that future merges may need as a base: the fork points, and the merge
    /// bases of all pairs of branches, with those from which several bases are merged.
    pub(crate) fn ancestors(&self) -> Vec<Point> {
        let mut ancestors =
            Vec::from_iter(self.branches().filter_map(|(_, state)| state.fork_point()));
        let heads = self
            .branches()
            .map(|(id, state)| (id, state.head()))
            .collect();
        // The empty set ignores no merge.
        let bases = VersionGraph::new(self, &heads).bases(&heads, &BTreeSet::new());
        ancestors.extend(bases.into_iter().filter(|base| !self.is_discarded(*base)));
        // A fork point that precedes the parent's own commits is also one of the grandparent.
        ancestors.extend(ancestors.clone().into_iter().map(|point| self.owner(point)));
        // A checkpoint contains the heads anyway, so leave them out.
        ancestors
            .retain(|(branch, at)| self.branch(*branch).is_none_or(|state| *at < state.head()));
        ancestors
    }
}
