//! Executes a merge plan in the open transaction of a connection, which need not have a store.

use std::ops::ControlFlow::{self, Break, Continue};

use maniac_history::{columns, row};
use maniac_sql::{Name, Sql};
use maniac_sqlite_host::{Connection, is_constraint, is_refusal};
use maniac_store::Snapshot;

use super::combine::changes_of;
use super::engine::{Engine, Rejected};
use super::guard::SettingsGuard;
use super::integrity::Integrity;
use super::key_check::KeyCheck;
use super::objects::Objects;
use super::row_sql::{NewValues, row_sql};
use super::{settings, virtual_tables};
use crate::conflict::{Conflict, Kind, Policy};
use crate::error::Result;
use crate::outcome::Applied;
use crate::planner::{MergePlan, Statement};
use crate::spool::Spool;
use crate::three_way::{Pair, Side};
use crate::virtual_tables::search;

/// How the execution of a plan has ended.
pub(crate) enum Execution {
    Applied,
    /// A conflict is unresolved, so the caller must roll back. [`Applied::rolled_back`] is set.
    RolledBack,
    /// The new definition of this table has rejected our rows. The caller must roll back, and plan
    /// to fill it with their rows first.
    Replan {
        table: Name,
    },
}

/// Executes the plan, and adds the changed rows and the conflicts to `applied`.
pub(crate) fn execute_plan(
    db: &Connection,
    plan: &MergePlan,
    policy: Policy,
    guard: &SettingsGuard<'_>,
    sides: Pair<&Snapshot>,
    applied: &mut Applied,
) -> Result<Execution> {
    let changes = Pair {
        theirs: changes_of(Side::Theirs, plan, policy)?,
        ours: changes_of(Side::Ours, plan, policy)?,
    };
    let mut touched = plan.touched_tables();
    touched.extend(changes.theirs.tables());

    // Start to observe the changed rows, for foreign keys and for full-text indexes.
    let mut keys = KeyCheck::begin(db, plan, policy, guard, touched)?;
    search::update::begin(db, &plan.searches)?;
    // Triggers are disabled, so those that must maintain an index run as TEMP copies.
    let [create_triggers, drop_triggers] = plan.temp_triggers();
    execute_all(db, &create_triggers)?;
    keys.note_earlier_violations()?;

    // Our rows get their new ids before their rows take the old ones.
    if let Break(end) = renumber(db, plan, applied)? {
        return Ok(end);
    }
    let objects = Objects::new(db, plan, policy)?;
    if let Break(end) = change_schema(db, plan, applied)? {
        return Ok(end);
    }

    // Write the rows, and resolve the constraints that they violate.
    let mut rejected = Rejected::default();
    let collects_rejected = keys.resolves() && policy != Policy::Abort;
    let collector = collects_rejected.then_some(&mut rejected);
    write_rows(db, plan, policy, &changes, collector, applied)?;
    write_by_hidden_rowid(db, plan, applied)?;
    if keys.resolves() && !applied.rolled_back {
        let integrity = Integrity {
            db,
            plan,
            sides,
            policy,
            is_enforced: guard.foreign_keys(),
        };
        integrity.restore(&changes.theirs, &rejected, applied)?;
    }
    increment(db, plan, applied)?;
    execute_all(db, &drop_triggers)?;
    // A constraint of the losing side must not remove rows of the preferred side, so the merge
    // fails if one has.
    let harms_winner = |conflict: &Conflict| {
        let mut redefined = plan.redefined_by_loser.iter();
        conflict.kind == Kind::Constraint
            && redefined.any(|table| table.is_spelled(&conflict.table))
    };
    applied.rolled_back |= applied.conflicts.iter().any(harms_winner);
    if applied.rolled_back {
        return Ok(Execution::RolledBack);
    }

    // With the rows final, create the other objects and update the indexes of virtual tables.
    add_conflicts(applied, objects.finish()?);
    if applied.rolled_back {
        return Ok(Execution::RolledBack);
    }
    virtual_tables::finish(db, "main", &plan.indexes, &applied.conflicts)?;
    add_conflicts(applied, search::update::finish(db, &plan.searches, policy)?);
    if applied.rolled_back {
        return Ok(Execution::RolledBack);
    }
    settings::finish(db, plan, policy)?;

    keys.finish(sides, applied)?;
    if applied.rolled_back {
        return Ok(Execution::RolledBack);
    }
    Ok(Execution::Applied)
}

/// Gives our colliding rows their new ids.
fn renumber(
    db: &Connection,
    plan: &MergePlan,
    applied: &mut Applied,
) -> Result<ControlFlow<Execution>> {
    let mut engine = Engine::new(db, "main", Policy::Abort);
    engine.run(&plan.renumbering)?;
    if !engine.conflicts.is_empty() {
        applied.rolled_back = true;
        let reason = "a row cannot take a new id; merge without the rule or the option 'renumber'";
        for conflict in engine.conflicts.drain(..) {
            applied.conflicts.push(Conflict {
                reason: Some(reason.to_owned()),
                ..conflict
            });
        }
        return Ok(Break(Execution::RolledBack));
    }
    Ok(Continue(()))
}

/// Runs the statements that drop, rebuild and create tables.
fn change_schema(
    db: &Connection,
    plan: &MergePlan,
    applied: &mut Applied,
) -> Result<ControlFlow<Execution>> {
    for statement in &plan.statements {
        let Statement {
            sql,
            kind,
            name,
            fills,
            otherwise,
        } = statement;
        let mut outcome = db.execute_batch(sql);
        if outcome.as_ref().is_err_and(is_refusal) && !otherwise.is_empty() {
            outcome = execute_all(db, otherwise);
        }
        match outcome {
            // The statement copies our rows into a rebuilt table, whose constraints reject them.
            Err(error) if *fills && is_constraint(&error) => {
                let table = name.clone();
                return Ok(Break(Execution::Replan { table }));
            }
            Err(error) if is_refusal(&error) => {
                applied.rolled_back = true;
                applied
                    .conflicts
                    .push(Conflict::broken(kind, name, &error.to_string()));
                return Ok(Break(Execution::RolledBack));
            }
            outcome => outcome?,
        }
    }
    Ok(Continue(()))
}

/// Applies their changes, and then those of ours that are replayed, for which the roles of the
/// sides are reversed. `rejected` collects the changes that a constraint rejects.
fn write_rows(
    db: &Connection,
    plan: &MergePlan,
    policy: Policy,
    changes: &Pair<Spool>,
    mut rejected: Option<&mut Rejected>,
    applied: &mut Applied,
) -> Result<()> {
    let passes = [
        (Side::Theirs, &plan.appended, policy),
        (Side::Ours, &plan.appended_replayed, policy.reversed()),
    ];
    for (side, appended, policy) in passes {
        let mut engine = Engine::new(db, "main", policy);
        engine.rowids = plan.rowids[side].as_ref();
        engine.reshaped = plan.reshaped.clone();
        engine.our_unique_indexes = &plan.our_unique_indexes;
        engine.rejected = rejected.as_deref_mut();
        engine.run(&changes[side])?;
        engine.append(appended)?;
        applied.rows += engine.rows;
        applied.conflicts.append(&mut engine.conflicts);
        applied.rolled_back |= policy == Policy::Abort && !applied.conflicts.is_empty();
    }
    Ok(())
}

/// Applies the changes of shadow tables whose module depends on their rowids.
fn write_by_hidden_rowid(db: &Connection, plan: &MergePlan, applied: &mut Applied) -> Result<()> {
    let mut engine = Engine::new(db, "main", Policy::Abort);
    engine.by_hidden_rowid = true;
    engine.run(&plan.by_hidden_rowid)?;
    applied.rows += engine.rows;
    applied.rolled_back |= !engine.conflicts.is_empty();
    applied.conflicts.append(&mut engine.conflicts);
    Ok(())
}

/// Runs statements until one fails.
fn execute_all(db: &Connection, statements: &[Sql]) -> rusqlite::Result<()> {
    for sql in statements {
        db.execute_batch(sql)?;
    }
    Ok(())
}

/// Adds conflicts to the result. An unresolved one makes the merge roll back.
fn add_conflicts(applied: &mut Applied, conflicts: Vec<Conflict>) {
    for conflict in conflicts {
        applied.rolled_back |= conflict.is_unresolved();
        applied.conflicts.push(conflict);
    }
}

/// Changes the counters by their differences. No policy resolves a failure.
fn increment(db: &Connection, plan: &MergePlan, applied: &mut Applied) -> Result<()> {
    plan.increments.try_for_each(&mut |header, change| {
        let names = columns(&plan.tables, &header);
        // The statement changes one row, or none if the row or its number is missing.
        let sql = row_sql(&names, &header, &change, NewValues::Increments);
        let (kind, reason) = match db.execute(&sql, []) {
            Ok(1) => {
                applied.rows += 1;
                return Ok(());
            }
            Ok(_) => (
                Kind::Data,
                "the counter is gone, or is no longer a number".to_owned(),
            ),
            Err(error) if is_constraint(&error) => (Kind::Constraint, error.to_string()),
            Err(error) => return Err(error.into()),
        };
        let key = row(header.name, &names, &header, &change).key;
        applied
            .conflicts
            .push(Conflict::new(kind, header.name, key, Some(reason)));
        applied.rolled_back = true;
        Ok(())
    })
}
