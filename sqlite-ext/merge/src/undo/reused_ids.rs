//! Handles the rows of an undo whose ids later rows have taken.
//!
//! With the rule 'renumber', they move to unused ids in a draft of their version. Their references
//! and index entries follow there, so the planner sees ordinary inserts.

use std::collections::{BTreeMap, BTreeSet};

use maniac_changeset::Op;
use maniac_sql::{Joined, sql};
use maniac_sqlite_format::{Schema, quote_identifier};
use maniac_sqlite_host::Connection;
use maniac_sqlite_host::private_connection::to_snapshot;
use maniac_store::Snapshot;

use crate::column_names::likely_references;
use crate::conflict::{Conflict, Kind, object_key};
use crate::constraints;
use crate::constraints::{Constraints, id_column};
use crate::error::Result;
use crate::identity::ids::{NewIds, RowsById};
use crate::identity::relocation::relocated;
use crate::options::{Options, Renumbers};
use crate::planner::MergePlan;
use crate::rules::Rule;
use crate::schema_cache::schema_of;
use crate::virtual_tables::content::{undeclared_index, undeclared_indexes};

/// What an undo does about its rows whose ids are taken.
#[derive(Default)]
pub(crate) struct ReusedIds {
    pub new_ids: NewIds,
    /// The tables that would need the rule.
    undeclared: BTreeSet<String>,
    /// The columns and indexes that may hold such ids without a declaration.
    conflicts: Vec<Conflict>,
}

impl ReusedIds {
    /// Moves the rows of `theirs` that `plan` has found, and lets the selected key follow.
    pub(crate) fn resolve(
        [base, ours]: [&Snapshot; 2],
        theirs: &mut Snapshot,
        plan: &MergePlan,
        options: &mut Options,
    ) -> Result<ReusedIds> {
        let rules = &plan.rules;
        let mut reused = ReusedIds::default();
        let db = to_snapshot(theirs)?;
        let schema = schema_of(theirs)?;
        let constraints = constraints::read(&db, theirs, rules)?;

        let mut taken = BTreeMap::<&str, Vec<_>>::new();
        for (table, id) in &plan.reused_ids {
            taken.entry(table).or_default().push(*id);
        }
        // An id that is a foreign key follows its parent, so it needs no treatment of its own.
        taken.retain(|table, _| {
            schema
                .table(table)
                .and_then(|table| id_column(table))
                .is_some_and(|id| constraints.foreign_keys.iter().all(|key| key.child != id))
        });

        // Where renumbering is allowed, move the rows above all ids that any version has used.
        let renumbers = |table: &str| options.renumbers == Renumbers::All || rules.renumbers(table);
        for (table, ids) in taken.iter().filter(|(table, _)| renumbers(table)) {
            let [before, here, there] =
                [base, ours, theirs].map(|snapshot| RowsById::open(snapshot, table));
            // The base may lack the table, since the mistake may have dropped it.
            let (before, Some(here), Some(there)) = (before?, here?, there?) else {
                continue;
            };
            let last_of_base = match before {
                Some(rows) => rows.last_id()?,
                None => 0,
            };
            let last_id = last_of_base.max(here.last_id()?).max(there.last_id()?);
            let unused = (last_id..=i64::MAX).skip(1);
            for (old, new) in ids.iter().zip(unused) {
                reused.new_ids.insert(table, *old, new);
            }
        }
        *theirs = relocated(theirs, &reused.new_ids, rules)?;

        // Note the other tables, for which the conflicts advise the rule.
        for (table, ids) in taken.iter_mut().filter(|(table, _)| !renumbers(table)) {
            let (Some(here), Some(there)) =
                (RowsById::open(ours, table)?, RowsById::open(theirs, table)?)
            else {
                continue;
            };
            // An equal row was probably restored before, so it is no reason to advise the rule.
            for id in std::mem::take(ids) {
                if here.record(id)? != there.record(id)? {
                    ids.push(id);
                }
            }
            if !ids.is_empty() {
                reused.undeclared.insert(table.to_string());
            }
        }

        let scope = options.scope.get_or_insert_default();
        // If one row is selected, it is the only one that can have moved.
        if let Some(key) = &mut scope.key
            && let Some(row) = reused.new_ids.rows().next()
        {
            *key = row.new.to_string();
        }

        // Report the columns and indexes that may hold the ids, but would not follow them.
        if !scope.ignores_foreign_keys {
            reused.find_references(&db, &schema, &constraints, &taken)?;
        }
        // No trigger or rule ties these indexes to a table, so their entries keep the old ids.
        for undeclared in undeclared_indexes(&schema, rules) {
            let (name, _) = &undeclared;
            if !taken.is_empty()
                && plan
                    .indexes
                    .iter()
                    .any(|index| index.table.is_spelled(name))
            {
                reused
                    .conflicts
                    .push(undeclared_index(&undeclared, options.policy));
            }
        }
        Ok(reused)
    }

    /// Adds a conflict for each column that is named like a reference, and holds one of the ids.
    /// `db` is the version to restore, and `taken` has the ids by table.
    fn find_references(
        &mut self,
        db: &Connection,
        schema: &Schema,
        constraints: &Constraints,
        taken: &BTreeMap<&str, Vec<i64>>,
    ) -> Result<()> {
        for (table, field, parent) in likely_references(schema) {
            let Some((_, column)) = table.changeset_columns().nth(field) else {
                continue;
            };
            let name = (table.name.clone(), column.name.clone());
            if let Some(ids) = taken.get(&*parent.name)
                && constraints.foreign_keys.iter().all(|key| key.child != name)
            {
                let ids = ids.iter().joined(", ");
                let target = format!("{}.{}", table.name, column.name);
                let sql = sql!(
                    "SELECT 1 FROM {} WHERE {} IN ({ids})",
                    quote_identifier(&name.0),
                    quote_identifier(&name.1)
                );
                let reason = format!(
                    "{target} has no foreign key, but may hold a reused id of {} (if it does not, ignore foreign keys)",
                    parent.name
                );
                let conflict = Conflict::new(
                    Kind::ForeignKey,
                    &table.name,
                    object_key("column", &column.name),
                    Some(reason),
                );
                if db.prepare(&sql)?.exists([])? {
                    let rule = Rule::References(parent.name.clone());
                    self.conflicts.push(conflict.advising(&target, &rule));
                }
            }
        }
        Ok(())
    }

    /// Adds the conflicts to a plan, and advises the rule 'renumber' where it is missing.
    pub(crate) fn add_to(&self, plan: &mut MergePlan) {
        plan.schema_conflicts.extend(self.conflicts.iter().cloned());
        let is_insert = |conflict: &&mut Conflict| {
            conflict.op == Some(Op::Insert) && self.undeclared.contains(&conflict.table)
        };
        for conflict in plan.conflicts.iter_mut().filter(is_insert) {
            conflict.rules = vec![format!("{}={}", conflict.table, Rule::Renumber)];
        }
    }
}
