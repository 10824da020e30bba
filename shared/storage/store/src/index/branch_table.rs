//! The branches of an index, by id and by name.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use maniac_base::BranchId;

use super::BranchState;

/// The states of an index's branches, by id.
///
/// Ids are given in order, and never reused. A lower id than the next one that has no state belongs
/// to a *forgotten* branch, which was dropped before the retention began.
pub(crate) struct BranchTable {
    states: BTreeMap<BranchId, BranchState>,
    next: BranchId,
    /// The live branches by name.
    names: HashMap<String, BranchId>,
    /// The parent and the id of each live branch.
    children: BTreeSet<(BranchId, BranchId)>,
    /// The placeholder that indexing returns for a forgotten branch.
    forgotten: BranchState,
}

impl BranchTable {
    pub(crate) fn new(
        states: impl IntoIterator<Item = (BranchId, BranchState)>,
        next: BranchId,
    ) -> Self {
        let states = BTreeMap::from_iter(states);
        let live = || states.iter().filter(|(_, state)| !state.dropped);
        let names = live()
            .map(|(id, state)| (state.name.clone(), *id))
            .collect();
        let children = live()
            .filter_map(|(id, state)| Some((state.parent?, *id)))
            .collect();
        BranchTable {
            states,
            next,
            names,
            children,
            forgotten: BranchState::forgotten(),
        }
    }

    pub(crate) fn next_id(&self) -> BranchId {
        self.next
    }

    /// Returns the live and the dropped branches, in the order of their ids.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (BranchId, &BranchState)> {
        self.states.iter().map(|(id, state)| (*id, state))
    }

    pub(crate) fn get(&self, id: BranchId) -> Option<&BranchState> {
        self.states.get(&id)
    }

    /// Returns a branch for a commit. The caller must neither rename nor drop it.
    pub(crate) fn get_mut(&mut self, id: BranchId) -> Option<&mut BranchState> {
        self.states.get_mut(&id)
    }

    pub(crate) fn named(&self, name: &str) -> Option<BranchId> {
        self.names.get(name).copied()
    }

    pub(crate) fn children(&self, id: BranchId) -> impl Iterator<Item = BranchId> {
        self.children
            .range((id, BranchId(0))..=(id, BranchId(u32::MAX)))
            .map(|(_, child)| *child)
    }

    /// Adds a live branch under the next id.
    pub(crate) fn push(&mut self, state: BranchState) {
        self.names.insert(state.name.clone(), self.next);
        if let Some(parent) = state.parent {
            self.children.insert((parent, self.next));
        }
        self.states.insert(self.next, state);
        self.next.0 += 1;
    }

    /// Renames a branch, or returns false if it is not live.
    pub(crate) fn rename(&mut self, id: BranchId, name: String) -> bool {
        let Some(state) = self.states.get_mut(&id).filter(|state| !state.dropped) else {
            return false;
        };
        let old_name = std::mem::replace(&mut state.name, name.clone());
        self.names.remove(&old_name);
        self.names.insert(name, id);
        true
    }

    /// Drops a branch, or returns false if it is not live.
    pub(crate) fn mark_dropped(&mut self, id: BranchId) -> bool {
        let Some(state) = self.states.get_mut(&id).filter(|state| !state.dropped) else {
            return false;
        };
        state.dropped = true;
        self.names.remove(&state.name);
        if let Some(parent) = state.parent {
            self.children.remove(&(parent, id));
        }
        true
    }
}

/// An open snapshot may name a forgotten branch. It has no pages and no ancestors.
impl std::ops::Index<BranchId> for BranchTable {
    type Output = BranchState;

    fn index(&self, id: BranchId) -> &BranchState {
        self.get(id).unwrap_or(&self.forgotten)
    }
}
