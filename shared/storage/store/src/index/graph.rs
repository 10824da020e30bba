//! Answers questions about all branches at once, by passes over their forks and merges. See
//! docs/design/merges.md#merge-bases.

use std::collections::BTreeSet;

use rustc_hash::FxHashMap;

use super::range_set::RangeSet;
use super::{Index, Point};

/// Several merge bases are merged from their own bases, which are kept to this many levels.
pub const MAX_BASE_DEPTH: usize = 64;

struct Node {
    point: Point,
    /// The node before it on its branch, or else its fork point.
    previous: Option<usize>,
    /// The node that it has merged.
    source: Option<usize>,
}

impl Node {
    fn parents(&self) -> impl Iterator<Item = usize> {
        self.previous.into_iter().chain(self.source)
    }
}

/// The fork points, the merges and their sources, and some given points. Parents come first.
///
/// A version *includes* all its ancestors, through forks and merges. A *tip* is a version whose
/// merge bases with the other tips are wanted.
pub(crate) struct VersionGraph<'i> {
    index: &'i Index,
    nodes: Vec<Node>,
    positions: FxHashMap<Point, usize>,
}

impl<'i> VersionGraph<'i> {
    /// Builds the graph. Later calls may name only `points`, and the results of other calls.
    pub(crate) fn new(index: &'i Index, points: &BTreeSet<Point>) -> Self {
        let forks = index
            .branches
            .iter()
            .filter_map(|(_, state)| state.fork_point());
        let merges = index
            .all_merges()
            .flat_map(|(merge, source)| [merge, source]);
        let mut points = Vec::from_iter(
            points
                .iter()
                .copied()
                .chain(forks)
                .chain(merges)
                .map(|at| index.owner(at)),
        );
        // A parent has a lower version than its children, so this order puts parents first.
        points.sort_unstable_by_key(|&(branch, version)| (version, branch));
        points.dedup();

        let sources = FxHashMap::from_iter(index.all_merges());
        let mut nodes = Vec::new();
        let mut positions = FxHashMap::default();
        // The last node that was created on each branch.
        let mut newest = FxHashMap::default();
        for (n, point) in points.into_iter().enumerate() {
            let find = |point: Point| positions.get(&index.owner(point)).copied();
            let (branch, _) = point;
            let previous = match newest.insert(branch, n) {
                Some(previous) => Some(previous),
                None => index.branches[branch].fork_point().and_then(find),
            };
            nodes.push(Node {
                point,
                previous,
                source: sources.get(&point).copied().and_then(find),
            });
            positions.insert(point, n);
        }
        VersionGraph {
            index,
            nodes,
            positions,
        }
    }

    fn position(&self, point: Point) -> usize {
        self.positions[&self.index.owner(point)]
    }

    /// Returns points that, together with `tips`, include the merge bases of all pairs of `tips`
    /// and the bases of those bases. The merges in `ignored` count as ordinary commits.
    pub(crate) fn bases(
        &self,
        tips: &BTreeSet<Point>,
        ignored: &BTreeSet<Point>,
    ) -> BTreeSet<Point> {
        let mut level = Vec::from_iter(tips.iter().copied());
        let mut bases = BTreeSet::new();
        // Each round finds the bases of the previous round's points. A single point has no pairs.
        for _ in 0..=MAX_BASE_DEPTH {
            if level.len() < 2 {
                break;
            }
            level = self.junctions(level, ignored);
            bases.extend(&level);
        }
        bases
    }

    /// Returns the nodes that more tips include than any one of their children. Any other node is
    /// no merge base, because a child is a newer common ancestor of the same tips.
    fn junctions(&self, mut tips: Vec<Point>, ignored: &BTreeSet<Point>) -> Vec<Point> {
        // In this order, the tips that include a version of a shared branch are consecutive.
        tips.sort_by_cached_key(|&(branch, at)| {
            let state = &self.index.branches[branch];
            let merged = state
                .merges_up_to(at)
                .last()
                .map(|&(_, source, of)| (source, of));
            match state.fork_point() {
                Some(fork) => merged.unwrap_or(fork),
                None => (branch, at),
            }
        });
        let numbers = self.number(tips.into_iter());

        // Pass the tips from children to parents. For each node, `reached` has the tips that
        // include it, and the most tips that include one of its children.
        let mut reached = vec![(RangeSet::default(), 0); self.nodes.len()];
        let mut junctions = Vec::new();
        for (n, node) in self.nodes.iter().enumerate().rev() {
            let (mut tips, max_child_tips) = std::mem::take(&mut reached[n]);
            if tips.len() > max_child_tips {
                junctions.push(node.point);
            }
            if let Some(number) = numbers[n] {
                tips.insert(number);
            }
            let source = match node.source {
                Some(source) if !ignored.contains(&node.point) => Some(source),
                _ => None,
            };
            for parent in node.previous.into_iter().chain(source) {
                let (parent_tips, parent_max) = &mut reached[parent];
                parent_tips.extend(&tips);
                *parent_max = tips.len().max(*parent_max);
            }
        }
        junctions
    }

    /// Returns the merges whose two sides include the same `anchors`. Removing such a merge does
    /// not change which of these points any version includes.
    pub(crate) fn neutral_merges(&self, anchors: &BTreeSet<Point>) -> BTreeSet<Point> {
        let mut last_child = vec![None; self.nodes.len()];
        for (n, node) in self.nodes.iter().enumerate() {
            for parent in node.parents() {
                last_child[parent] = Some(n);
            }
        }
        // An anchor without a child is included by no other node, and needs no number.
        let numbers = self.number(
            anchors
                .iter()
                .copied()
                .filter(|at| last_child[self.position(*at)].is_some()),
        );

        // Pass the sets of included anchors from parents to children.
        let mut included = vec![RangeSet::default(); self.nodes.len()];
        let mut neutral = BTreeSet::new();
        for (n, node) in self.nodes.iter().enumerate() {
            let anchors_of =
                |parent: Option<usize>| parent.map(|n| included[n].clone()).unwrap_or_default();
            let mut on_branch = anchors_of(node.previous);
            let in_source = anchors_of(node.source);
            if node.source.is_some() && on_branch == in_source {
                neutral.insert(node.point);
            }
            if last_child[n].is_some() {
                on_branch.extend(&in_source);
                if let Some(number) = numbers[n] {
                    on_branch.insert(number);
                }
                included[n] = on_branch;
            }
            // Free the sets that no later node reads.
            for parent in node.parents() {
                if last_child[parent] == Some(n) {
                    included[parent] = RangeSet::default();
                }
            }
        }
        neutral
    }

    /// Gives consecutive numbers to the nodes of `points`, and returns them by position.
    fn number(&self, points: impl Iterator<Item = Point>) -> Vec<Option<usize>> {
        let mut numbers = vec![None; self.nodes.len()];
        let mut next_number = 0;
        for point in points {
            let n = self.position(point);
            if numbers[n].is_none() {
                numbers[n] = Some(next_number);
                next_number += 1;
            }
        }
        numbers
    }
}
