//! The line of a branch: itself, what it was made from, and so on, each up to a version.

use maniac_base::{BranchId, PageNo, Version};
use maniac_chunk::Root;
use smallvec::SmallVec;

use super::Index;

/// What lies behind the pages that an index knows of.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Origin {
    /// Nothing: the branch, or what is left of its log, starts with this version.
    Nothing(Version),
    /// A database at rest, and the version that it shows.
    Checkpoint(Version, Root),
    /// The last of the branches that are looked through, in front of the checkpoint.
    Before,
}

/// The branches that a snapshot looks through, each with the newest version that counts there.
pub type Lineage = SmallVec<[(BranchId, Version); 2]>;

/// The newest version of a branch that counts in a lineage.
fn limit(lineage: &Lineage, id: BranchId) -> Option<Version> {
    lineage.iter().find(|(branch, _)| *branch == id).map(|(_, at)| *at)
}

/// Whether a version of a branch lies on a lineage.
fn has(lineage: &Lineage, (branch, version): (BranchId, Version)) -> bool {
    limit(lineage, branch).is_some_and(|limit| version <= limit)
}

impl Index {
    pub fn lineage(&self, branch: BranchId, at: Version) -> Lineage {
        let mut lineage = Lineage::from_slice(&[(branch, at)]);
        let (mut id, mut limit) = (branch, at);
        while let Some(parent) = self.branches[id.0 as usize].parent {
            limit = limit.min(self.branches[id.0 as usize].fork);
            id = parent;
            lineage.push((id, limit));
        }
        lineage
    }

    /// Where two lineages parted.
    fn parted(a: &Lineage, b: &Lineage) -> (BranchId, Version) {
        let parted = a.iter().find_map(|&(branch, at)| Some((branch, at.min(limit(b, branch)?))));
        parted.unwrap_or((BranchId::MAIN, Version(0)))
    }

    /// Where two lineages parted, or what one merged of the other since.
    fn direct(&self, a: &Lineage, b: &Lineage) -> (BranchId, Version) {
        let parted = Index::parted(a, b);
        let merged = |into| self.merges(into, parted.1).map(|(_, branch, version)| (branch, version));
        let direct = [(a, b), (b, a)].into_iter().flat_map(|(into, from)| merged(into).filter(|at| has(from, *at)));
        std::iter::once(parted).chain(direct).max_by_key(|(_, version)| *version).unwrap_or(parted)
    }

    /// The newest version whose changes both lineages have: their `direct` ancestor, or what both merged of a third branch that
    /// has all that.
    pub fn common(&self, a: &Lineage, b: &Lineage) -> (BranchId, Version) {
        let (parted, direct) = (Index::parted(a, b), self.direct(a, b));
        let merged = |into| self.merges(into, parted.1).map(|(_, branch, version)| (branch, version));
        let third = merged(a).flat_map(|(branch, one)| {
            let others = merged(b).filter(move |(other, _)| *other == branch);
            others.map(move |(_, other)| (branch, one.min(other)))
        });
        let is_better = |&(branch, at): &(BranchId, Version)| {
            let is_kept = || self.branch(branch).is_some() && self.only_before(branch, at).is_none();
            at > direct.1 && is_kept() && has(&self.lineage(branch, at), direct)
        };
        third.filter(is_better).max_by_key(|(_, version)| *version).unwrap_or(direct)
    }

    /// The first version of a lineage that merged a version of another branch, or a later one of it.
    pub fn merge_of(&self, lineage: &Lineage, (branch, at): (BranchId, Version)) -> Option<Version> {
        let merges = self.merges(lineage, at).filter(|(_, from, of)| *from == branch && *of >= at);
        merges.map(|(version, ..)| version).min().filter(|_| !has(lineage, (branch, at)))
    }

    /// The merges of a lineage after a version: the version of each, and what it merged.
    fn merges<'i>(
        &'i self,
        lineage: &'i Lineage,
        after: Version,
    ) -> impl Iterator<Item = (Version, BranchId, Version)> + 'i {
        lineage.iter().flat_map(move |&(branch, at)| {
            let merges = &self.branches[branch.0 as usize].merges;
            let first = merges.partition_point(|(version, ..)| *version <= after);
            merges[first..].iter().copied().take_while(move |(version, ..)| *version <= at)
        })
    }

    /// Which branches of a lineage have to be looked through, the first ones, and what lies behind them.
    pub fn origin(&self, lineage: &Lineage) -> (usize, Origin) {
        for (n, (branch, limit)) in lineage.iter().enumerate() {
            if *limit < self.start
                && let Some((version, root)) = self.pin(*branch, *limit)
            {
                return (n + 1, Origin::Checkpoint(version, root));
            }
            match &self.branches[branch.0 as usize].at_checkpoint {
                Some(at) if *limit >= at.head => return (n + 1, Origin::Checkpoint(at.head, at.root)),
                // It had nothing of its own then, and showed what the next one did.
                Some(_) if lineage.get(n + 1).is_some_and(|(_, next)| next == limit) => (),
                Some(_) => return (n + 1, Origin::Before),
                None => (),
            }
        }
        let (last, _) = lineage.last().expect("a lineage has a branch");
        (lineage.len(), Origin::Nothing(self.branches[last.0 as usize].fork))
    }

    /// The pages that the two lineages show different frames of, in ascending order, found without reading a page: only
    /// what a branch wrote after the version that both share is looked at.
    ///
    /// What they have from in front of the index is not looked at.
    pub fn differing(&self, a: &Lineage, b: &Lineage) -> Vec<PageNo> {
        let limit = |lineage, id| limit(lineage, id).unwrap_or(Version(0));
        let mut pages: Vec<PageNo> = Vec::new();
        for &(branch, _) in a.iter().chain(b) {
            let (one, other) = (limit(a, branch), limit(b, branch));
            if one != other {
                let shared = one.min(other);
                let first = self.frames.behind(self.entries_to(shared));
                pages.extend(self.branches[branch.0 as usize].heads.since(first));
            }
        }
        pages.sort_unstable();
        pages.dedup();
        let (one, other) = (&a[..self.origin(a).0], &b[..self.origin(b).0]);
        pages.retain(|&page| self.find(one, page) != self.find(other, page));
        pages
    }

    /// The newest version that `branch` shows at `at`: its own, or its ancestors' up to the fork.
    pub fn version_at(&self, branch: BranchId, at: Version) -> Version {
        let state = &self.branches[branch.0 as usize];
        match (state.commit_at(at), &state.at_checkpoint, state.parent) {
            (Some(version), ..) => version,
            // In front of the checkpoint whoever asks goes on elsewhere.
            (None, Some(at_checkpoint), _) => at_checkpoint.head.min(at),
            (None, None, Some(parent)) => self.version_at(parent, at.min(state.fork)),
            (None, None, None) => state.fork,
        }
    }

    /// The newest transaction that the branches, the first ones of a lineage, have in the index.
    pub fn newest_commit(&self, lineage: &[(BranchId, Version)]) -> Option<Version> {
        lineage.iter().find_map(|(branch, limit)| self.branches[branch.0 as usize].commit_at(*limit))
    }

    /// The versions that branches are merged by: where the line of one leaves another's, and what was merged. Nothing that
    /// two heads have in common is newer.
    pub fn ancestors(&self) -> Vec<(BranchId, Version)> {
        let lines: Vec<Lineage> = self.branches().map(|(id, state)| self.lineage(id, state.head())).collect();
        let mut ancestors: Vec<(BranchId, Version)> = lines.iter().flat_map(|line| line[1..].iter().copied()).collect();
        if self.branches.iter().any(|branch| !branch.merges.is_empty()) {
            for (n, one) in lines.iter().enumerate() {
                // A third branch may be dropped.
                ancestors
                    .extend(lines[..n].iter().flat_map(|other| [self.direct(one, other), self.common(one, other)]));
            }
        }
        // Heads are there in any case.
        ancestors.retain(|(branch, at)| self.branch(*branch).is_none_or(|state| *at < state.head()));
        ancestors
    }

    /// What branches, tags and merges of the index refer to in front of it, and the checkpoint does not have.
    pub fn referred_before(&self) -> Vec<Version> {
        let forks = self.branches.iter().filter(|branch| branch.at_checkpoint.is_none());
        let forks = forks.filter_map(|branch| Some((branch.parent?, branch.fork)));
        let tags = self.tags.values().map(|tag| (tag.branch, tag.version));
        let merges = self.branches.iter().flat_map(|branch| &branch.merges);
        let merges =
            merges.filter(|(version, ..)| *version > self.start).map(|(_, branch, version)| (*branch, *version));
        let referred = forks.chain(tags).chain(merges);
        referred.filter_map(|(branch, at)| self.only_before(branch, at)).map(|(_, at)| at).collect()
    }

    /// The branch and version that a branch would have to be looked up at in front of the index, if it is not here.
    pub fn only_before(&self, branch: BranchId, at: Version) -> Option<(BranchId, Version)> {
        let lineage = self.lineage(branch, at);
        match self.origin(&lineage) {
            (depth, Origin::Before) => Some(lineage[depth - 1]),
            _ => None,
        }
    }

    /// Pages of the database at a branch's head; nothing if that is in front of the checkpoint.
    pub fn pages_at_head(&self, branch: BranchId) -> Option<u32> {
        let head = self.branches[branch.0 as usize].head();
        match (self.entry(head), self.origin(&self.lineage(branch, head)).1) {
            (Some(entry), _) => Some(entry.page_count),
            (None, Origin::Checkpoint(_, root)) => Some(root.pages),
            (None, Origin::Nothing(_)) => Some(0),
            (None, Origin::Before) => None,
        }
    }

    /// The pages that the branches, the first ones of a lineage, have written in the index.
    pub fn touched(&self, lineage: &[(BranchId, Version)]) -> Vec<PageNo> {
        lineage.iter().flat_map(|(branch, _)| self.branches[branch.0 as usize].heads.pages()).collect()
    }
}
