//! Holds the inputs of a plan, apart from its snapshots.

use std::collections::HashSet;

use maniac_sql::Name;

use super::matching::renames::Rename;
use super::same_rows::SameRows;
use super::undo::scope::Scope;
use crate::conflict::Policy;
use crate::constraints::Constraints;
use crate::rules::Rules;

/// The choices that a merge is planned with.
#[derive(Clone, Copy)]
pub(crate) struct MergeOptions<'o> {
    /// The side that wins a conflict.
    pub policy: Policy,
    /// The renames that the user asserts.
    pub renames: &'o [Rename],
    /// A rebuilt table is normally filled with our rows first. These tables start from their rows
    /// instead, because our rows may violate the new constraints until their changes are applied.
    pub theirs_first: &'o HashSet<Name>,
    /// True if columns that both sides added come in their order, with ours last.
    pub has_their_order: bool,
    /// Our constraints, if rows that collide under an automatic id are to be renumbered.
    pub renumber: Option<&'o Constraints>,
    /// The ids under which both sides have inserted one and the same row.
    pub same_rows: &'o SameRows,
    /// The declared rules, with those of the call.
    pub rules: &'o Rules,
    /// True if their changes may include ours, as after a restore, so that a sum could count twice.
    pub may_repeat: bool,
    /// True if the base has been brought to the schema version of both sides.
    pub is_upgraded: bool,
    /// Present for an undo.
    pub scope: Option<&'o Scope>,
}
