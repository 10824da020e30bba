//! Executes a merge plan in the open transaction of a connection, which need not have a store.

use maniac_history::{columns, row};
use maniac_sqlite_host::private_connection::to_snapshot;
use maniac_sqlite_host::{is_constraint, is_refusal};
use maniac_store::Snapshot;
use rusqlite::Connection;

use super::combine::changes_of;
use super::engine::{Engine, Rejected};
use super::foreign_keys::{Violations, invalid_keys};
use super::guard::SettingsGuard;
use super::integrity::Integrity;
use super::key_watch::KeyWatch;
use super::objects::Objects;
use super::row_sql::{NewValues, row_sql};
use super::{settings, virtual_tables};
use crate::conflict::{Conflict, Kind, Policy};
use crate::error::Result;
use crate::outcome::Applied;
use crate::planner::{MergePlan, Statement};
use crate::three_way::{Pair, Side};
use crate::virtual_tables::search;

/// Executes the plan. If the new definition of a table rejects our rows, stops and returns that
/// table, so that the caller can roll back and plan again.
pub(crate) fn execute_plan(
    db: &Connection,
    plan: &MergePlan,
    policy: Policy,
    guard: &SettingsGuard<'_>,
    sides: Pair<&Snapshot>,
    applied: &mut Applied,
) -> Result<Option<String>> {
    let changes = changes_of(Side::Theirs, plan, policy)?;
    let replayed = changes_of(Side::Ours, plan, policy)?;
    let mut tables = plan.touched_tables();
    tables.extend(changes.tables());

    // Choose how to check foreign keys: by resolving violations, by watching the changed rows, or
    // by comparing all violations before and after. A policy can remove a row that others refer
    // to, so under one the keys are checked even if the connection does not enforce them.
    let checks_keys = guard.foreign_keys() || policy != Policy::Abort;
    // `resolves_constraints` is set only if both sides have the same constraints.
    let resolves = checks_keys
        && plan.resolves_constraints
        && (policy != Policy::Abort || invalid_keys(db, &plan.tables, &tables)?.is_empty());
    let watch = if guard.foreign_keys() && !resolves {
        KeyWatch::begin(db, plan, &tables)?
    } else {
        None
    };
    // Start to collect the keys of changed rows, for the full-text indexes that follow them.
    search::update::begin(db, &plan.searches)?;
    // Triggers are disabled, so those that must maintain an index run as TEMP copies.
    let [create_triggers, drop_triggers] = plan.temp_triggers();
    execute_all(db, &create_triggers)?;
    let earlier = if checks_keys && !resolves && watch.is_none() {
        Violations::find(db, "main", &tables)?
    } else {
        Violations::default()
    };

    // Give our rows their new ids, before their rows take the old ones.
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
        return Ok(None);
    }
    drop(engine);

    // Change the schema.
    let objects = Objects::new(db, plan, policy)?;
    for statement in &plan.statements {
        let Statement {
            sql,
            kind,
            name,
            fills,
            otherwise,
        } = statement;
        let mut outcome = db.execute_batch(sql);
        // `otherwise` has the same effect by other means, as when a TEMP table hides the table.
        // A refusal is SQLite's rejection of the statement itself, and no error of I/O or locking.
        if outcome.as_ref().is_err_and(is_refusal) && !otherwise.is_empty() {
            outcome = execute_all(db, otherwise);
        }
        match outcome {
            // The statement copies our rows into a rebuilt table, whose constraints reject them.
            Err(error) if *fills && is_constraint(&error) => return Ok(Some(name.clone())),
            Err(error) if is_refusal(&error) => {
                applied.rolled_back = true;
                applied
                    .conflicts
                    .push(Conflict::broken(kind, name, &error.to_string()));
                return Ok(None);
            }
            outcome => outcome?,
        }
    }

    // Apply their changes, and then those of ours that are replayed, for which the roles of the
    // sides are reversed.
    let mut rejected = Rejected::default();
    let passes = [
        (&changes, &plan.appended, &plan.rowids.theirs, policy),
        (
            &replayed,
            &plan.appended_replayed,
            &plan.rowids.ours,
            policy.reversed(),
        ),
    ];
    for (changes, appended, rowids, policy) in passes {
        let mut engine = Engine::new(db, "main", policy);
        engine.rowids = rowids.as_ref();
        // The rows of these tables may differ from the old values in the changesets.
        engine.reshaped = plan.reshaped.clone();
        engine.our_unique_indexes = &plan.our_unique_indexes;
        // Collect the changes that a constraint rejects, for `Integrity` to resolve below.
        if resolves && policy != Policy::Abort {
            engine.rejected = Some(&mut rejected);
        }
        engine.run(changes)?;
        engine.append(appended)?;
        applied.rows += engine.rows;
        applied.conflicts.append(&mut engine.conflicts);
        applied.rolled_back |= policy == Policy::Abort && !applied.conflicts.is_empty();
    }
    // These are rows of shadow tables whose module depends on their rowids.
    let mut engine = Engine::new(db, "main", Policy::Abort);
    engine.by_hidden_rowid = true;
    engine.run(&plan.by_hidden_rowid)?;
    applied.rows += engine.rows;
    applied.rolled_back |= !engine.conflicts.is_empty();
    applied.conflicts.append(&mut engine.conflicts);
    drop(engine);

    // Resolve the violated constraints, and add the differences of counters.
    if resolves && !applied.rolled_back {
        let integrity = Integrity {
            db,
            plan,
            sides,
            policy,
            is_enforced: guard.foreign_keys(),
        };
        integrity.restore(&changes, &rejected, applied)?;
    }
    increment(db, plan, applied)?;
    execute_all(db, &drop_triggers)?;
    // A constraint of the losing side must not remove rows of the preferred side, so the merge
    // fails if one has.
    let harms_winner = |conflict: &Conflict| {
        conflict.kind == Kind::Constraint && plan.redefined_by_loser.contains(&conflict.table)
    };
    applied.rolled_back |= applied.conflicts.iter().any(harms_winner);
    if applied.rolled_back {
        return Ok(None);
    }

    // With the rows final, create the other objects and update the indexes of virtual tables.
    add_conflicts(applied, objects.finish()?);
    if applied.rolled_back {
        return Ok(None);
    }
    virtual_tables::finish(db, "main", &plan.indexes, &applied.conflicts)?;
    add_conflicts(applied, search::update::finish(db, &plan.searches, policy)?);
    if applied.rolled_back {
        return Ok(None);
    }
    // Write the header fields and the AUTOINCREMENT counters.
    settings::finish(db, plan, policy)?;

    // Check the foreign keys, unless their violations were resolved above.
    if checks_keys {
        applied.unchecked = invalid_keys(db, &plan.tables, &tables)?;
    }
    // Resolving a row that both sides changed, or a violated constraint, may have removed a row
    // that others refer to.
    let has_lost_rows = applied
        .conflicts
        .iter()
        .any(|conflict| matches!(conflict.kind, Kind::Both | Kind::Constraint));
    if let Some(watch) = watch {
        let broken = watch.finish(db)?;
        applied.rolled_back = !broken.is_empty();
        applied.conflicts.extend(broken);
    } else if !resolves && (guard.foreign_keys() || (checks_keys && has_lost_rows)) {
        // Without enforcement, the result may violate as many foreign keys as either side did.
        let tolerated = || -> Result<usize> {
            let ours = Violations::count(&to_snapshot(sides.ours)?)?;
            let theirs = Violations::count(&to_snapshot(sides.theirs)?)?;
            Ok(ours.max(theirs))
        };
        let broken = Violations::find(db, "main", &tables)?.since(&earlier.renamed(&plan.renamed));
        applied.rolled_back =
            !broken.is_empty() && (guard.foreign_keys() || Violations::count(db)? > tolerated()?);
        if applied.rolled_back {
            applied.conflicts.extend(broken);
        }
    }
    Ok(None)
}

/// Runs statements until one fails.
fn execute_all(db: &Connection, statements: &[String]) -> rusqlite::Result<()> {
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
