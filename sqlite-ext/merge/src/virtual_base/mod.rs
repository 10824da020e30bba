//! Merges several merge bases into a virtual one, as Git's recursive merge does.
//!
//! The result is a draft, so nothing is committed. If the bases conflict, they are merged under
//! both policies, and `disputes` handles the values in which the two results differ. See
//! docs/design/merges.md#row-identity.

pub(crate) mod disputes;

use std::collections::HashMap;

use maniac_base::{Kind, Version};
use maniac_changeset::Op;
use maniac_store::{MAX_BASE_DEPTH, MergeBases, Snapshot, StoreError};

use self::disputes::{Collisions, Disputes};
use crate::conflict::{Conflict, Policy};
use crate::error::Result;
use crate::identity::trace::Node;
use crate::three_way::Pair;

/// A stored or a virtual merge base.
#[derive(Clone)]
pub(crate) struct MergeBase {
    pub node: Node,
    /// The result under the other policy, if the bases conflict.
    pub rival: Option<Node>,
    pub collisions: Collisions,
}

impl MergeBase {
    pub(crate) fn stored(snapshot: &Snapshot) -> MergeBase {
        MergeBase {
            node: Node::stored(snapshot),
            rival: None,
            collisions: Collisions::new(),
        }
    }
}

/// Merges two nodes into a draft, and also returns their conflicts.
pub(crate) type MergeDrafts<'m> =
    &'m dyn Fn(&MergeBase, Pair<&Node>, Policy) -> Result<(Node, Vec<Conflict>)>;

/// Returns the one base for a merge. Returns `None` if a needed version is pruned, or if the bases
/// cannot be merged without the user or without the application's functions.
pub(crate) fn build(bases: &MergeBases, merge: MergeDrafts<'_>) -> Result<Option<MergeBase>> {
    let mut builder = Builder {
        merge,
        built: HashMap::new(),
    };
    // The recursion starts at depth 0.
    match builder.build(bases, 0) {
        // This kind covers unresolved conflicts, and tables that need the application's functions.
        Err(error) if error.kind() == Kind::Input => {
            tracing::debug!("the merge bases cannot be merged; planning from each");
            Ok(None)
        }
        built => built,
    }
}

struct Builder<'m> {
    merge: MergeDrafts<'m>,
    /// The virtual bases so far, by the versions that they were merged from.
    built: HashMap<Vec<Version>, MergeBase>,
}

impl Builder<'_> {
    /// Merges `bases` into one, or returns `None` as [`build`] does. `depth` counts the recursion.
    fn build(&mut self, bases: &MergeBases, depth: usize) -> Result<Option<MergeBase>> {
        if !bases.pruned.is_empty() || depth > MAX_BASE_DEPTH {
            return Ok(None);
        }
        let all = Vec::from_iter([&bases.newest].into_iter().chain(&bases.others).cloned());
        let versions = Vec::from_iter(all.iter().map(Snapshot::version));
        if let Some(base) = self.built.get(&versions) {
            return Ok(Some(base.clone()));
        }

        // Merge the bases in the order of the list. Checkpoints keep the bases that this order
        // needs.
        let mut merged = MergeBase::stored(&bases.newest);
        for (n, next) in all.iter().enumerate().skip(1) {
            // Merging two bases needs their own merge bases, which may be several again.
            let below = match next.merge_bases_with(&all[..n]) {
                Err(StoreError::HistoryPruned { .. }) => return Ok(None),
                below => below?,
            };
            let Some(below) = self.build(&below, depth + 1)? else {
                return Ok(None);
            };
            merged = self.add_base(merged, &Node::stored(next), &below)?;
        }

        if let Some(rival) = &mut merged.rival {
            let rival = &mut rival.snapshot;
            // `None` means that the two results differ in ways that cannot be listed as values.
            let Some(disputes) = Disputes::between(&merged.node.snapshot, rival)? else {
                return Ok(None);
            };
            [merged.node.snapshot, *rival] = disputes.gather_rows(&merged.node.snapshot, rival)?;
        }
        self.built.insert(versions, merged.clone());
        Ok(Some(merged))
    }

    /// Merges one more base into `merged`. `below` is the base of that merge.
    fn add_base(&self, merged: MergeBase, next: &Node, below: &MergeBase) -> Result<MergeBase> {
        let merge = self.merge;
        let sides = Pair {
            ours: &merged.node,
            theirs: next,
        };
        let (node, conflicts) = merge(below, sides, Policy::Ours)?;

        // From the first conflict on, also follow the other policy.
        let earlier_rival = match merged.rival {
            Some(rival) => Some(rival),
            None if conflicts.is_empty() => None,
            None => Some(merged.node),
        };
        let mut rival = None;
        if let Some(earlier) = earlier_rival {
            let sides = Pair {
                ours: &earlier,
                theirs: next,
            };
            let (node, _) = merge(below, sides, Policy::Theirs)?;
            rival = Some(node);
        }

        let mut collisions = merged.collisions;
        for conflict in conflicts {
            // Such a conflict means that two bases have inserted different rows under one key.
            if conflict.op == Some(Op::Insert) {
                collisions.insert((conflict.table, conflict.key));
            }
        }
        Ok(MergeBase {
            node,
            rival,
            collisions,
        })
    }
}
