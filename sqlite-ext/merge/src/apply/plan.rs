//! Executes a merge plan in the open transaction of a connection, which need not have a store.

use maniac_history::{columns, row};
use maniac_sqlite_host::private_connection::to_snapshot;
use maniac_sqlite_host::{is_constraint, is_refusal};
use maniac_store::Snapshot;
use rusqlite::Connection;

use super::combine::combined;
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
use crate::virtual_tables::search;

/// Executes the plan. If the new definition of a table rejects our rows, stops and returns that
/// table, so that the caller can roll back and plan again.
///
/// `sides` are our snapshot and theirs.
pub(crate) fn execute_plan(
    db: &Connection,
    plan: &MergePlan,
    policy: Policy,
    guard: &SettingsGuard<'_>,
    sides: [&Snapshot; 2],
    applied: &mut Applied,
) -> Result<Option<String>> {
    let changes = combined(&plan.changes, &plan.conflicting, policy == Policy::Theirs)?;
    let replayed = combined(
        &plan.replayed,
        &plan.conflicting_replayed,
        policy == Policy::Ours,
    )?;
    let mut tables = plan.touched_tables();
    tables.extend(changes.tables());
    // Resolving a conflict can remove a row that others refer to, also where keys are not enforced.
    let checks_keys = guard.foreign_keys() || policy != Policy::Abort;
    let resolves = checks_keys
        && plan.resolves_constraints
        && (policy != Policy::Abort || invalid_keys(db, &plan.tables, &tables)?.is_empty());
    let watch = if guard.foreign_keys() && !resolves {
        KeyWatch::begin(db, plan, &tables)?
    } else {
        None
    };
    search::update::begin(db, &plan.searches)?;
    let [create_triggers, drop_triggers] = plan.temp_triggers();
    for sql in create_triggers.iter() {
        db.execute_batch(sql)?;
    }
    let earlier = if checks_keys && !resolves && watch.is_none() {
        Violations::find(db, "main", &tables)?
    } else {
        Violations::default()
    };
    let mut engine = Engine::new(db, "main", Policy::Abort);
    engine.run(&plan.renumbering)?;
    if !engine.conflicts.is_empty() {
        applied.rolled_back = true;
        let reason = Some(
            "a row cannot take a new id; merge without the rule or the option 'renumber'"
                .to_owned(),
        );
        applied
            .conflicts
            .extend(engine.conflicts.drain(..).map(|conflict| Conflict {
                reason: reason.clone(),
                ..conflict
            }));
        return Ok(None);
    }
    drop(engine);
    let objects = Objects::new(db, plan, policy)?;
    for Statement {
        sql,
        kind,
        name,
        fills,
        otherwise,
    } in &plan.statements
    {
        let mut done = db.execute_batch(sql);
        if done.as_ref().is_err_and(is_refusal) && !otherwise.is_empty() {
            done = otherwise.iter().try_for_each(|sql| db.execute_batch(sql));
        }
        match done {
            Err(error) if *fills && is_constraint(&error) => return Ok(Some(name.clone())),
            Err(error) if is_refusal(&error) => {
                applied.rolled_back = true;
                applied
                    .conflicts
                    .push(Conflict::broken(kind, name, &error.to_string()));
                return Ok(None);
            }
            done => done?,
        }
    }
    let mut rejected = Rejected::default();
    let passes = [
        (&changes, &plan.appended, policy),
        (&replayed, &plan.appended_replayed, policy.reversed()),
    ];
    for ((changes, appended, policy), rowids) in passes.into_iter().zip(&plan.rowids) {
        let mut engine = Engine::new(db, "main", policy);
        engine.rowids = rowids.as_ref();
        engine.reshaped = plan.reshaped.clone();
        engine.our_unique_indexes = &plan.our_unique_indexes;
        engine.rejected = (resolves && policy != Policy::Abort).then_some(&mut rejected);
        engine.run(changes)?;
        engine.append(appended)?;
        applied.rows += engine.rows;
        applied.conflicts.append(&mut engine.conflicts);
        applied.rolled_back |= policy == Policy::Abort && !applied.conflicts.is_empty();
    }
    let mut engine = Engine::new(db, "main", Policy::Abort);
    engine.by_hidden_rowid = true;
    engine.run(&plan.by_hidden_rowid)?;
    applied.rows += engine.rows;
    applied.rolled_back |= !engine.conflicts.is_empty();
    applied.conflicts.append(&mut engine.conflicts);
    drop(engine);
    if resolves && !applied.rolled_back {
        Integrity {
            db,
            plan,
            sides,
            policy,
            is_enforced: guard.foreign_keys(),
        }
        .restore(&changes, &rejected, applied)?;
    }
    increment(db, plan, applied)?;
    for sql in drop_triggers.iter() {
        db.execute_batch(sql)?;
    }
    // A constraint of the losing side must not remove rows of the preferred side.
    let harms_winner = |conflict: &Conflict| {
        conflict.kind == Kind::Constraint && plan.redefined_by_loser.contains(&conflict.table)
    };
    applied.rolled_back |= applied.conflicts.iter().any(harms_winner);
    if applied.rolled_back {
        return Ok(None);
    }
    for conflict in objects.finish()? {
        applied.rolled_back |= conflict.is_unresolved();
        applied.conflicts.push(conflict);
    }
    if applied.rolled_back {
        return Ok(None);
    }
    virtual_tables::finish(db, "main", &plan.indexes, !applied.conflicts.is_empty())?;
    for conflict in search::update::finish(db, &plan.searches, policy)? {
        applied.rolled_back |= conflict.is_unresolved();
        applied.conflicts.push(conflict);
    }
    if applied.rolled_back {
        return Ok(None);
    }
    settings::finish(db, plan, policy)?;
    if checks_keys {
        applied.unchecked = invalid_keys(db, &plan.tables, &tables)?;
    }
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
        let tolerated = || {
            Result::Ok(
                Violations::count(&to_snapshot(sides[0])?)?
                    .max(Violations::count(&to_snapshot(sides[1])?)?),
            )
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

/// Changes the counters by their differences. No policy resolves a failure.
fn increment(db: &Connection, plan: &MergePlan, applied: &mut Applied) -> Result<()> {
    plan.increments.try_for_each(&mut |header, change| {
        let names = columns(&plan.tables, &header);
        let (kind, reason) = match db.execute(
            &row_sql(&names, &header, &change, NewValues::Increments),
            [],
        ) {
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
