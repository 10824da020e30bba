//! Merges another branch's changes, or the inverse of a transaction, as a single version.
//!
//! In each function, `db` has `branch` open as `main`, and has no open transaction.

use std::rc::Rc;

use maniac_sqlite_format::{TableKind, quote_identifier};
use maniac_sqlite_host::private_connection::to_snapshot;
use maniac_sqlite_host::{Atomic, Branch, Cause, Vfs, edit_draft};
use maniac_store::Snapshot;
use rusqlite::Connection;
use rusqlite::config::DbConfig;

use crate::apply::guard::SettingsGuard;
use crate::check::Check;
use crate::clones::review::keep_for_review;
use crate::conflict::OURS;
use crate::conflict::{Conflict, Policy};
use crate::error::Result;
use crate::fast_forward::fast_forward;
use crate::identity::trace::Node;
use crate::matching::Identities;
use crate::options::Options;
use crate::outcome::{Applied, Merged};
use crate::schema_cache::schema_of;
use crate::sides::{Incoming, Sides};
use crate::virtual_base::Base;

/// Merges the branch named `source`, by a fast-forward if possible.
///
/// # Errors
/// `BadRename`, `AmbiguousRename`, `UnmatchedRows` or `Host`. [`Merged::outcome`] reports conflicts.
pub fn merge(db: &Connection, branch: &Branch, source: &str, options: &Options) -> Result<Merged> {
    let (source, ours) = (Incoming::Branch(source), branch.vfs.snapshot(db)?);
    let (bases, theirs) = source.resolve(&ours)?;
    // A source without new commits merges even if a schema is unreadable.
    if bases.is_up_to_date && bases.newest.version() == theirs.version() {
        return Ok(Merged {
            ancestor: theirs.version(),
            source: theirs.version(),
            ..Merged::default()
        });
    }
    maniac_connection::check_is_plain(&theirs)?;
    fast_forward(db, branch, &bases, &ours, &theirs, options)?
        .map_or_else(|| merge_rows(db, branch, source, options), Ok)
}

/// Merges changes row by row.
pub fn merge_rows(
    db: &Connection,
    branch: &Branch,
    source: Incoming<'_>,
    options: &Options,
) -> Result<Merged> {
    if options.is_dry_run {
        let ours = branch.head()?;
        if is_self_contained(&ours)? && is_self_contained(&source.resolve(&ours)?.1)? {
            let checks_keys = db.db_config(DbConfig::SQLITE_DBCONFIG_ENABLE_FKEY)?;
            return Ok(preview(branch.vfs, &ours, source, options, checks_keys)?.0);
        }
    }
    let guard = &SettingsGuard::new(db)?;
    // Take the write lock first, so that no commit falls between the comparison and the merge.
    let atomic = Atomic::begin(db, branch.vfs, true)?;
    let ours = &branch.vfs.snapshot(db)?;
    let mut check = Check {
        db,
        guard,
        atomic,
        sides: sides(db, branch.vfs, ours, source, options)?,
    };
    let (merged, has_changes) = check.run(options.policy)?;
    if has_changes && !options.is_dry_run {
        if matches!(source, Incoming::Origin) {
            keep_for_review(db, ours, &merged.applied.conflicts)?;
        }
        match source {
            Incoming::Revert { .. } => check.atomic.commit()?,
            _ => check.atomic.commit_merge(&check.sides.theirs)?,
        }
        tracing::info!(rows = merged.applied.rows, "merge committed");
    }
    Ok(merged)
}

/// Runs all stages on a private draft of `ours`, and also returns that draft.
pub fn preview(
    vfs: &dyn Vfs,
    ours: &Snapshot,
    source: Incoming<'_>,
    options: &Options,
    checks_keys: bool,
) -> Result<(Merged, Snapshot)> {
    let mut merged = Merged::default();
    let draft = edit_draft(ours, |db| {
        db.set_db_config(DbConfig::SQLITE_DBCONFIG_ENABLE_FKEY, checks_keys)?;
        let (guard, sides) = (
            &SettingsGuard::new(db)?,
            sides(db, vfs, ours, source, options)?,
        );
        let mut check = Check {
            db,
            guard,
            atomic: Atomic::begin(db, vfs, true)?,
            sides,
        };
        (merged, _) = check.run(options.policy)?;
        Result::Ok(check.atomic.commit()?)
    })?;
    Ok((merged, draft))
}

/// Returns false if a table needs a function, collation or module that a draft's connection lacks.
fn is_self_contained(snapshot: &Snapshot) -> Result<bool> {
    let db = to_snapshot(snapshot)?;
    let _guard = SettingsGuard::new(&db)?;
    Ok(schema_of(snapshot)?.tables.iter().all(|table| {
        let error = db
            .prepare(&format!(
                "INSERT INTO {} DEFAULT VALUES",
                quote_identifier(&table.name)
            ))
            .err();
        error.is_none_or(|error| table.kind != TableKind::Ordinary && Cause::of(error).is_none())
    }))
}

fn sides<'m>(
    db: &Connection,
    vfs: &dyn Vfs,
    ours: &Snapshot,
    source: Incoming<'m>,
    options: &Options,
) -> Result<Sides<'m>> {
    if options.scope.is_some() {
        return Sides::of_undo(source, ours, options);
    }
    Sides::of_merge(
        db,
        source,
        ours,
        options,
        &|identities, base, nodes, policy| {
            merge_drafts(vfs, options, identities, base, nodes, policy)
        },
    )
}

/// Merges two merge bases into a draft. Also returns their conflicts.
fn merge_drafts(
    vfs: &dyn Vfs,
    options: &Options,
    identities: &Rc<Identities>,
    base: &Base,
    nodes: [&Node; 2],
    policy: Policy,
) -> Result<(Node, Vec<Conflict>)> {
    let options = Options {
        policy,
        renames: Vec::new(),
        ..options.clone()
    };
    let (mut applied, mut matching) = (Applied::default(), None);
    let draft = edit_draft(&nodes[OURS].snapshot, |db| {
        let (guard, sides) = (
            &SettingsGuard::new(db)?,
            Sides::of_bases(db, &options, identities, base, nodes)?,
        );
        let mut merge = Check {
            db,
            guard,
            atomic: Atomic::begin(db, vfs, true)?,
            sides,
        };
        merge.attempt(policy, &mut applied)?;
        applied.outcome("between merge bases")?;
        matching = merge.sides.matching;
        Result::Ok(merge.atomic.commit()?)
    })?;
    let node = matching
        .expect("merge bases are matched")
        .into_node(draft, &applied.renumbered);
    Ok((node, applied.conflicts))
}
