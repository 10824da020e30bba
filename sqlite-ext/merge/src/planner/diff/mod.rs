//! Runs the first stage of a merge, which reads the changes of both sides.

pub(crate) mod scan;
pub(crate) mod settings;

use std::collections::HashSet;
use std::sync::Arc;

use maniac_sql::Name;
use maniac_sqlite_format::Schema;
use maniac_store::Snapshot;

use super::plan::MergePlan;
use crate::error::Result;
use crate::rules::Rules;
use crate::schema_cache::schema_of;
use crate::spool::Spool;
use crate::three_way::{Pair, ThreeWay};

/// Stage 1: the changes of both sides since the base.
pub(crate) struct Diff<'s> {
    pub snapshots: ThreeWay<&'s Snapshot>,
    pub schemas: Schemas,
    pub ours: Spool,
    pub theirs: Spool,
    /// True if their schema differs from that of the base.
    pub has_schema_changes: bool,
    /// The names of tables that count as changed by them, although `theirs` lacks them.
    pub also_changed: HashSet<Name>,
    pub settings: settings::Sides,
}

impl<'s> Diff<'s> {
    /// Returns `None` if their side has no changes.
    /// `changes` returns the row changes between two snapshots, and true if their schemas differ.
    pub(crate) fn read(
        snapshots @ ThreeWay { base, ours, theirs }: ThreeWay<&'s Snapshot>,
        changes: fn(&Snapshot, &Snapshot) -> Result<(Spool, bool)>,
    ) -> Result<Option<Diff<'s>>> {
        let (their_changes, has_schema_changes) = changes(base, theirs)?;
        let settings = settings::Sides::read(base, ours, theirs)?;
        if their_changes.rows() == 0 && !has_schema_changes && !settings.changed_there() {
            return Ok(None);
        }
        let (our_changes, _) = changes(base, ours)?;
        let also_changed = HashSet::new();
        let schemas = snapshots.try_map(schema_of)?;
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

    pub(crate) fn changes(&self) -> Pair<&Spool> {
        Pair {
            ours: &self.ours,
            theirs: &self.theirs,
        }
    }

    /// Returns a plan without changes, which the later stages fill.
    pub(crate) fn empty_plan(&self, rules: &Rules) -> MergePlan {
        let rules = rules.clone();
        let by_hidden_rowid = self.theirs.sibling();
        MergePlan {
            source_changed: true,
            rules,
            by_hidden_rowid,
            ..MergePlan::default()
        }
    }
}

/// The schemas of the ancestor and of both sides.
pub(crate) type Schemas = ThreeWay<Arc<Schema>>;
