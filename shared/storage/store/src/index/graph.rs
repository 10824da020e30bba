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
        points.sort_unstable_by_key(|&(branch, version)| (version, branch));
        points.dedup();
        let sources = FxHashMap::from_iter(index.all_merges());
        let mut nodes = Vec::new();
        let mut positions = FxHashMap::default();
        let mut newest = FxHashMap::default();
        for (n, point) in points.into_iter().enumerate() {
            let find = |point: Point| positions.get(&index.owner(point)).copied();
            let previous = newest
                .insert(point.0, n)
                .or_else(|| find(index.branches[point.0].fork_point()?));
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
    /// superseded by a child, for each pair of tips.
    fn junctions(&self, mut tips: Vec<Point>, ignored: &BTreeSet<Point>) -> Vec<Point> {
        // In this order, the tips that include a version of a shared branch are consecutive.
        tips.sort_by_cached_key(|&(branch, at)| {
            let state = &self.index.branches[branch];
            let merged = state
                .merges_up_to(at)
                .last()
                .map(|&(_, source, of)| (source, of));
            state
                .fork_point()
                .map_or((branch, at), |fork| merged.unwrap_or(fork))
        });
        let numbers = self.number(tips.into_iter());
        let mut reached = vec![(RangeSet::default(), 0); self.nodes.len()];
        let mut found = Vec::new();
        for (n, node) in self.nodes.iter().enumerate().rev() {
            let (mut tips, max_child_tips) = std::mem::take(&mut reached[n]);
            found.extend((tips.len() > max_child_tips).then_some(node.point));
            for number in numbers[n] {
                tips.insert(number);
            }
            for parent in node
                .previous
                .into_iter()
                .chain(node.source.filter(|_| !ignored.contains(&node.point)))
            {
                let (all, max) = &mut reached[parent];
                all.extend(&tips);
                *max = tips.len().max(*max);
            }
        }
        found
    }

    /// Returns the merges whose two sides include the same `anchors`.
    pub(crate) fn neutral_merges(&self, anchors: &BTreeSet<Point>) -> BTreeSet<Point> {
        let mut last_child = vec![None; self.nodes.len()];
        for (n, node) in self.nodes.iter().enumerate() {
            node.parents()
                .for_each(|parent| last_child[parent] = Some(n));
        }
        let numbers = self.number(
            anchors
                .iter()
                .copied()
                .filter(|at| last_child[self.position(*at)].is_some()),
        );
        let mut included = vec![RangeSet::default(); self.nodes.len()];
        let mut found = BTreeSet::new();
        for (n, node) in self.nodes.iter().enumerate() {
            let [mut own, merged] = [node.previous, node.source]
                .map(|parent| parent.map(|n| included[n].clone()).unwrap_or_default());
            found.extend((node.source.is_some() && own == merged).then_some(node.point));
            if last_child[n].is_some() {
                own.extend(&merged);
                for number in numbers[n] {
                    own.insert(number);
                }
                included[n] = own;
            }
            for parent in node
                .parents()
                .filter(|parent| last_child[*parent] == Some(n))
            {
                included[parent] = RangeSet::default();
            }
        }
        found
    }

    /// Gives consecutive numbers to the nodes of `points`, and returns them by position.
    fn number(&self, points: impl Iterator<Item = Point>) -> Vec<Option<usize>> {
        let mut numbers = vec![None; self.nodes.len()];
        let mut unused = 0..;
        for n in points.map(|point| self.position(point)) {
            numbers[n] = numbers[n].or_else(|| unused.next());
        }
        numbers
    }
}
