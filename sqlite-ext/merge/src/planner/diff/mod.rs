//! Runs the first stage of a merge, which reads the changes of both sides.

pub(crate) mod scan;
pub(crate) mod settings;

use std::collections::HashSet;
use std::sync::Arc;

use maniac_sqlite_format::Schema;
use maniac_store::Snapshot;

use super::plan::MergePlan;
use crate::error::Result;
use crate::rules::Rules;
use crate::schema_cache::schema_of;
use crate::spool::Spool;

/// Stage 1: the changes of both sides since the base.
pub(crate) struct Diff<'s> {
    /// The base, our side and their side.
    pub snapshots: [&'s Snapshot; 3],
    pub schemas: Schemas,
    pub ours: Spool,
    pub theirs: Spool,
    /// True if their schema differs from that of the base.
    pub has_schema_changes: bool,
    /// The lower-case names of tables that count as changed by them, although `theirs` lacks them.
    pub also_changed: HashSet<String>,
    pub settings: settings::Sides,
}

impl<'s> Diff<'s> {
    /// Returns `None` if their side has no changes.
    /// `changes` returns the row changes between two snapshots, and true if their schemas differ.
    pub(crate) fn read(
        snapshots @ [base, ours, theirs]: [&'s Snapshot; 3],
        changes: fn(&Snapshot, &Snapshot) -> Result<(Spool, bool)>,
    ) -> Result<Option<Diff<'s>>> {
        let (their_changes, has_schema_changes) = changes(base, theirs)?;
        let settings = settings::Sides::read(base, ours, theirs)?;
        if their_changes.rows() == 0 && !has_schema_changes && !settings.changed_there() {
            return Ok(None);
        }
        let (our_changes, _) = changes(base, ours)?;
        let also_changed = HashSet::new();
        let schemas = Schemas {
            base: schema_of(base)?,
            ours: schema_of(ours)?,
            theirs: schema_of(theirs)?,
        };
        Ok(Some(Diff {
            snapshots,
            schemas,
            ours: our_changes,
            theirs: their_changes,
            has_schema_changes,
            also_changed,
            settings,
        }))
    }

    /// Returns a plan without changes, which the later stages fill.
    pub(crate) fn empty_plan(&self, rules: &Rules, is_undo: bool) -> MergePlan {
        let rules = rules.clone();
        // A sibling is an empty spool that keeps its data in the same place.
        let by_hidden_rowid = self.theirs.sibling();
        MergePlan {
            source_changed: true,
            is_undo,
            rules,
            by_hidden_rowid,
            ..MergePlan::default()
        }
    }
}

/// The schemas of the ancestor and of both sides.
pub(crate) struct Schemas {
    pub base: Arc<Schema>,
    pub ours: Arc<Schema>,
    pub theirs: Arc<Schema>,
}
