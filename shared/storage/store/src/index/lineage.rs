//! Follows a branch to its ancestors, and answers queries on the resulting [`Lineage`].

use maniac_base::{BranchId, PageNo, Version};
use maniac_chunk::Root;
use smallvec::SmallVec;

use super::Index;
use super::branches::FastForward;

/// The source of the pages for which the index has no frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Origin {
    /// There is none: the branch, or its remaining log, starts at this version.
    Nothing(Version),
    /// A checkpointed database, with its version.
    Checkpoint(Version, Root),
    /// An earlier epoch, in which the search continues with the last branch searched.
    Before,
}

/// A branch that was merged into a lineage. Sorts in the order of the merges.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub struct MergedBranch {
    /// The lineage's first commit that includes a commit of the branch.
    pub version: Version,
    /// The branch, which may have been dropped.
    pub id: BranchId,
    /// The branch that it was forked from.
    pub parent: BranchId,
    /// Its last name.
    pub name: String,
}

/// A branch and its ancestors, nearest first, each with the newest version that is included.
pub(crate) type Lineage = SmallVec<[(BranchId, Version); 2]>;

/// Returns the newest version of a branch that a lineage includes.
fn limit(lineage: &Lineage, id: BranchId) -> Option<Version> {
    lineage
        .iter()
        .find(|(branch, _)| *branch == id)
        .map(|(_, at)| *at)
}

/// Returns true if a lineage includes a version of a branch.
fn has(lineage: &Lineage, (branch, version): (BranchId, Version)) -> bool {
    limit(lineage, branch).is_some_and(|limit| version <= limit)
}

impl Index {
    /// Returns `branch` up to `at`, and its ancestors up to their fork points.
    pub(crate) fn lineage(&self, branch: BranchId, at: Version) -> Lineage {
        let mut lineage = Lineage::from_slice(&[(branch, at)]);
        let mut id = branch;
        let mut limit = at;
        while let Some(parent) = self.branches[id].parent {
            limit = limit.min(self.branches[id].fork);
            id = parent;
            lineage.push((id, limit));
        }
        lineage
    }

    /// Returns the branches and versions in which a snapshot's pages are, in the order of a lookup.
    ///
    /// At a fast-forward, this *page lineage* continues with the source of that merge instead of
    /// the parent, so it can name a branch several times.
    pub(crate) fn page_lineage(&self, branch: BranchId, at: Version) -> Lineage {
        let step = |&(id, limit): &(BranchId, Version)| {
            let state = &self.branches[id];
            match state.fast_forward_at(limit) {
                Some((_, FastForward::Merged(source, version))) => Some((source, version)),
                // A bulk transaction takes all its pages from the checkpoint, so the lookup ends
                // here.
                Some((_, FastForward::Bulk(_))) => None,
                None => Some((state.parent?, limit.min(state.fork))),
            }
        };
        std::iter::successors(Some((branch, at)), step).collect()
    }

    /// Returns the newest indexed commit up to `at` that has replaced all pages of a branch.
    pub(crate) fn last_fast_forward(&self, branch: BranchId, at: Version) -> Option<Version> {
        self.branches[branch]
            .fast_forward_at(at)
            .map(|(version, _)| version)
    }

    /// Returns the first commit of a lineage whose merge brought `ancestor` into it. Returns `None`
    /// if no merge did, or if the lineage has it without one.
    pub(crate) fn merge_of(
        &self,
        lineage: &Lineage,
        ancestor: (BranchId, Version),
    ) -> Option<Version> {
        if has(lineage, ancestor) {
            return None;
        }
        // Only a merge after the ancestor's version can include it.
        let mut merges: Vec<_> = self.merges(lineage, ancestor.1).collect();
        merges.sort_unstable();
        merges
            .into_iter()
            .find(|(_, from, of)| self.includes((*from, *of), ancestor))
            .map(|(version, ..)| version)
    }

    /// Returns the branches, even dropped ones, that merges have brought into a lineage and whose
    /// names are `wanted`.
    pub(crate) fn merged_branches(
        &self,
        lineage: &Lineage,
        wanted: &dyn Fn(&str) -> bool,
    ) -> Vec<MergedBranch> {
        let named = self
            .branches
            .iter()
            .filter(|(_, state)| wanted(&state.name));
        let merged = named.filter_map(|(id, state)| {
            // Any commit of the branch includes the version just after its fork point.
            let version = self.merge_of(lineage, (id, state.fork.next()))?;
            Some(MergedBranch {
                version,
                id,
                parent: state.parent?,
                name: state.name.clone(),
            })
        });
        merged.collect()
    }

    /// Returns the branch and the version that a lineage's commit has merged, if it is a merge.
    pub(crate) fn merged_by(
        &self,
        lineage: &Lineage,
        commit: Version,
    ) -> Option<(BranchId, Version)> {
        let previous = Version(commit.0.checked_sub(1)?);
        self.merges(lineage, previous)
            .find(|(version, ..)| *version == commit)
            .map(|(_, branch, merged)| (branch, merged))
    }

    /// Returns the merge commits after a version, each with the branch and version that it merged.
    fn merges<'i>(
        &'i self,
        lineage: &'i Lineage,
        after: Version,
    ) -> impl Iterator<Item = (Version, BranchId, Version)> + 'i {
        lineage.iter().flat_map(move |&(branch, at)| {
            let merges = &self.branches[branch].merges;
            let first = merges.partition_point(|(version, ..)| *version <= after);
            merges[first..]
                .iter()
                .copied()
                .take_while(move |(version, ..)| *version <= at)
        })
    }

    /// Returns how many steps of a page lineage a lookup must search, and where it continues.
    pub(crate) fn origin(&self, lineage: &Lineage) -> (usize, Origin) {
        for (n, (branch, limit)) in lineage.iter().enumerate() {
            match self.branches[*branch].fast_forward_at(*limit) {
                // The pages come from the merged version, which is the next step.
                Some((_, FastForward::Merged(..))) => continue,
                Some((version, FastForward::Bulk(root))) => {
                    return (n + 1, Origin::Checkpoint(version, root));
                }
                None => (),
            }
            // The version precedes the index, but the checkpoint has a pin of it.
            if *limit < self.start
                && let Some((version, root)) = self.pin(*branch, *limit)
            {
                return (n + 1, Origin::Checkpoint(version, root));
            }
            match &self.branches[*branch].at_checkpoint {
                // The branch had no commit between the checkpoint's head and the version, apart
                // from indexed ones.
                Some(checkpoint) if *limit >= checkpoint.head => {
                    return (n + 1, Origin::Checkpoint(checkpoint.head, checkpoint.root));
                }
                // The branch had no commit of its own yet, so continue with its parent.
                Some(_) if lineage.get(n + 1).is_some_and(|(_, next)| next == limit) => (),
                // The version is older than the checkpoint's head, and is not pinned.
                Some(_) => return (n + 1, Origin::Before),
                // The branch was created after the checkpoint, so continue with its parent.
                None => (),
            }
        }
        let (last, _) = lineage.last().expect("a lineage has a branch");
        (lineage.len(), Origin::Nothing(self.branches[*last].fork))
    }

    /// Returns the pages whose frames differ between two page lineages, in ascending order. It
    /// examines only the frames written after their shared versions, and ignores pages from before
    /// the index.
    pub(crate) fn differing(&self, a: &Lineage, b: &Lineage) -> Vec<PageNo> {
        // The steps at the end that both lineages share give the same frames.
        let common = a
            .iter()
            .rev()
            .zip(b.iter().rev())
            .take_while(|(one, other)| one == other)
            .count();
        let distinct = [&a[..a.len() - common], &b[..b.len() - common]];
        let mut branches: SmallVec<[BranchId; 4]> = distinct
            .into_iter()
            .flatten()
            .map(|(branch, _)| *branch)
            .collect();
        branches.sort_unstable();
        branches.dedup();

        // Collect the pages that each branch has written after the version that both sides share.
        let mut pages: Vec<PageNo> = Vec::new();
        for branch in branches {
            let state = &self.branches[branch];
            let [one, other] = distinct.map(|steps| -> SmallVec<[Version; 2]> {
                steps
                    .iter()
                    .filter(|(id, _)| *id == branch)
                    .map(|(_, limit)| *limit)
                    .collect()
            });
            // Version 0 selects all frames of the branch. That is needed if only one side has the
            // branch, if a side has it twice, or if a fast-forward lies between the two.
            let shared = match (&one[..], &other[..]) {
                ([one], [other])
                    if state.fast_forward_at(*one) == state.fast_forward_at(*other) =>
                {
                    *one.min(other)
                }
                _ => Version(0),
            };
            // `newest_frames` has each page's newest frame. Frames are numbered in log order, so
            // this takes the pages that were written after `shared`.
            pages.extend(
                state
                    .newest_frames
                    .since(self.frames.first_after(self.entries_to(shared))),
            );
        }

        // Keep those for which the two lookups end at different frames.
        pages.sort_unstable();
        pages.dedup();
        let one = &a[..self.origin(a).0];
        let other = &b[..self.origin(b).0];
        pages.retain(|&page| self.find(one, page) != self.find(other, page));
        pages
    }

    /// Returns the newest commit of `branch` as of `at`, which may be an ancestor's.
    pub(crate) fn version_at(&self, branch: BranchId, at: Version) -> Version {
        let state = &self.branches[branch];
        match (state.commit_at(at), &state.at_checkpoint, state.parent) {
            (Some(version), ..) => version,
            // Before the checkpoint, this is only an upper bound.
            (None, Some(at_checkpoint), _) => at_checkpoint.head.min(at),
            (None, None, Some(parent)) => self.version_at(parent, at.min(state.fork)),
            (None, None, None) => state.fork,
        }
    }

    /// Returns the newest indexed commit of a lineage or its prefix.
    pub(crate) fn newest_commit(&self, lineage: &[(BranchId, Version)]) -> Option<Version> {
        lineage
            .iter()
            .find_map(|(branch, limit)| self.branches[*branch].commit_at(*limit))
    }

    /// Returns the versions before the index that forks, tags and merges reference and the
    /// checkpoint lacks.
    pub(crate) fn unpinned_references(&self) -> Vec<Version> {
        // A branch that the checkpoint knows has its fork point pinned there already.
        let forks = self
            .branches
            .iter()
            .filter(|(_, branch)| branch.at_checkpoint.is_none());
        let forks = forks.filter_map(|(_, branch)| branch.fork_point());
        let tags = self.tags.values().map(|tag| (tag.branch, tag.version));
        let merges = self
            .all_merges()
            .filter(|(merge, _)| merge.1 > self.start)
            .map(|(_, source)| source);
        let referred = forks.chain(tags).chain(merges);
        referred
            .filter_map(|(branch, at)| self.earlier_dependency(branch, at))
            .map(|(_, at)| at)
            .collect()
    }

    /// Returns the branch and version that a snapshot would have to read from an earlier epoch.
    pub(crate) fn earlier_dependency(
        &self,
        branch: BranchId,
        at: Version,
    ) -> Option<(BranchId, Version)> {
        let lineage = self.page_lineage(branch, at);
        match self.origin(&lineage) {
            (depth, Origin::Before) => Some(lineage[depth - 1]),
            _ => None,
        }
    }

    /// Returns the page count at a branch's head, or `None` if that needs an earlier epoch.
    pub(crate) fn pages_at_head(&self, branch: BranchId) -> Option<u32> {
        let head = self.branches[branch].head();
        if let Some(entry) = self.entry(head) {
            return Some(entry.page_count);
        }
        let (_, origin) = self.origin(&self.page_lineage(branch, head));
        match origin {
            Origin::Checkpoint(_, root) => Some(root.pages),
            Origin::Nothing(_) => Some(0),
            Origin::Before => None,
        }
    }

    /// Returns the pages for which any of these branches has a frame in the index.
    pub(crate) fn touched(&self, lineage: &[(BranchId, Version)]) -> Vec<PageNo> {
        lineage
            .iter()
            .flat_map(|(branch, _)| self.branches[*branch].newest_frames.pages())
            .collect()
    }
}
