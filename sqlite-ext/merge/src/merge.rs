//! Merges another branch's changes, or the inverse of a transaction, as a single version.
//!
//! In each function, `db` has `branch` open as `main`, and has no open transaction.

use std::rc::Rc;

use maniac_history::relations::{self, Rows};
use maniac_sql::sql;
use maniac_sqlite_format::{TableKind, quote_identifier};
use maniac_sqlite_host::private_connection::to_snapshot;
use maniac_sqlite_host::{Atomic, Branch, Cause, Connection, Vfs, edit_draft};
use maniac_store::{MergeBases, Snapshot};

use crate::apply::guard::SettingsGuard;
use crate::check::Check;
use crate::clones::review::keep_for_review;
use crate::conflict::{Conflict, Policy};
use crate::error::Result;
use crate::fast_forward::{can_fast_forward, fast_forward};
use crate::identity::trace::Node;
use crate::matching::Identities;
use crate::options::Options;
use crate::outcome::{Applied, Merged};
use crate::schema_cache::schema_of;
use crate::sides::{Incoming, Sides};
use crate::three_way::Pair;
use crate::virtual_base::MergeBase;

/// Merges the branch named `source`, by a fast-forward if possible.
///
/// # Errors
/// `BadRename`, `AmbiguousRename`, `UnmatchedRows` or `Host`. [`Merged::outcome`] reports
/// conflicts.
pub fn merge(db: &Connection, branch: &Branch, source: &str, options: &Options) -> Result<Merged> {
    let source = Incoming::Branch(source);
    let ours = branch.vfs.snapshot(db)?;
    let (bases, theirs) = source.resolve(&ours)?;
    if let Some(merged) = up_to_date(&bases, &theirs) {
        return Ok(merged);
    }
    // Fail early if the source's header cannot be parsed.
    maniac_connection::check_is_plain(&theirs)?;
    // `None` means that the rows must be compared.
    if let Some(merged) = fast_forward(db, branch, &bases, &ours, &theirs, options)? {
        return Ok(merged);
    }
    merge_rows(db, branch, source, options)
}

/// Makes the merge of the branch named `source` on a private draft, without any lock. Also returns
/// the changes that it has made there, with the columns of `maniac_diff`.
///
/// # Errors
/// Fails as [`merge`] does. [`Merged::outcome`] reports conflicts.
pub fn merge_diff(branch: &Branch, source: &str, options: &Options) -> Result<(Merged, Rows)> {
    let source = Incoming::Branch(source);
    let ours = branch.head()?;
    let (bases, theirs) = source.resolve(&ours)?;
    if let Some(merged) = up_to_date(&bases, &theirs) {
        return Ok((merged, Box::new(std::iter::empty())));
    }
    maniac_connection::check_is_plain(&theirs)?;
    // A fast-forward would give the branch exactly the source's content.
    let (merged, result) = if can_fast_forward(
        &bases,
        Pair {
            ours: &ours,
            theirs: &theirs,
        },
        options,
    )? {
        (Merged::default(), theirs)
    } else {
        preview(branch.vfs, &ours, source, options)?
    };
    // With `None`, all tables are compared.
    Ok((merged, relations::diff(&ours, &result, None)?))
}

/// Returns the result for a source without new commits. It merges even if a schema is unreadable.
fn up_to_date(bases: &MergeBases, theirs: &Snapshot) -> Option<Merged> {
    let has_nothing_new = bases.is_up_to_date && bases.newest.version() == theirs.version();
    if !has_nothing_new {
        return None;
    }
    Some(Merged {
        ancestor: theirs.version(),
        source: theirs.version(),
        ..Merged::default()
    })
}

/// Merges changes row by row.
pub(crate) fn merge_rows(
    db: &Connection,
    branch: &Branch,
    source: Incoming<'_>,
    options: &Options,
) -> Result<Merged> {
    // A dry run takes no lock if a draft will do. Otherwise it runs below, and is rolled back.
    if options.is_dry_run {
        let ours = branch.head()?;
        let (_, theirs) = source.resolve(&ours)?;
        if can_use_draft(
            db,
            Pair {
                ours: &ours,
                theirs: &theirs,
            },
        )? {
            let (merged, _) = preview(branch.vfs, &ours, source, options)?;
            return Ok(merged);
        }
    }

    let guard = &SettingsGuard::for_merge(db, options)?;
    // Take the write lock first, so that no commit falls between the comparison and the merge.
    let atomic = Atomic::begin_immediate(db, branch.vfs)?;
    let ours = &branch.vfs.snapshot(db)?;
    let sides = sides(db, branch.vfs, ours, source, options)?;
    let mut check = Check {
        db,
        guard,
        atomic,
        sides,
    };
    let (mut merged, has_changes) = check.run(options.policy)?;
    let Check { atomic, sides, .. } = check;

    if has_changes && !options.is_dry_run {
        // A pull records the conflicts that it has resolved, for the user to review.
        if matches!(source, Incoming::Origin) {
            keep_for_review(db, ours, &merged.applied.conflicts)?;
        }
        // The commit records which version it restores, or which one it merges.
        match source {
            Incoming::Revert { before, .. } => atomic.commit_undo(before)?,
            _ => atomic.commit_merge(&sides.theirs)?,
        }
        tracing::info!(rows = merged.applied.rows, "merge committed");
    } else if merged.applied.rolled_back && !merged.is_undo {
        // Search on a draft for the policies that would succeed. The application must not wait for
        // that search, so release its write lock first.
        drop(atomic);
        if can_use_draft(
            db,
            Pair {
                ours,
                theirs: &sides.theirs,
            },
        )? {
            on_draft(
                branch.vfs,
                ours,
                options,
                |_| Ok(sides),
                |check| {
                    merged.viable_policies = Some(check.viable_policies(&mut merged.applied)?);
                    Ok(())
                },
            )?;
        }
    }
    Ok(merged)
}

/// Runs all stages on a private draft of `ours`, and also returns that draft.
pub(crate) fn preview(
    vfs: &dyn Vfs,
    ours: &Snapshot,
    source: Incoming<'_>,
    options: &Options,
) -> Result<(Merged, Snapshot)> {
    let mut merged = Merged::default();
    let read_sides = |db: &Connection| sides(db, vfs, ours, source, options);
    let draft = on_draft(vfs, ours, options, read_sides, |check| {
        (merged, _) = check.run(options.policy)?;
        if merged.applied.rolled_back && !merged.is_undo {
            merged.viable_policies = Some(check.viable_policies(&mut merged.applied)?);
        }
        Ok(())
    })?;
    Ok((merged, draft))
}

/// Passes `run` a merge into a private draft of `ours`, and returns that draft.
fn on_draft<'m>(
    vfs: &dyn Vfs,
    ours: &Snapshot,
    options: &Options,
    read_sides: impl FnOnce(&Connection) -> Result<Sides<'m>>,
    run: impl FnOnce(&mut Check<'_>) -> Result<()>,
) -> Result<Snapshot> {
    edit_draft(ours, |db| {
        let guard = &SettingsGuard::for_merge(db, options)?;
        let sides = read_sides(db)?;
        // With `true`, the write lock is taken at once. Nobody else uses the draft.
        let atomic = Atomic::begin_immediate(db, vfs)?;
        let mut check = Check {
            db,
            guard,
            atomic,
            sides,
        };
        run(&mut check)?;
        Ok(check.atomic.commit()?)
    })
}

/// Returns false if a table needs a function, collation or module that a draft's connection lacks,
/// and that `db` may have.
pub(crate) fn can_use_draft(db: &Connection, sides: Pair<&Snapshot>) -> Result<bool> {
    let _guard = SettingsGuard::new(db)?;
    for snapshot in sides {
        let draft = to_snapshot(snapshot)?;
        let _draft_guard = SettingsGuard::new(&draft)?;
        for table in &schema_of(snapshot)?.tables {
            // Compiling an insert resolves all that the table's constraints and indexes need.
            let insert = sql!(
                "INSERT INTO main.{} DEFAULT VALUES",
                quote_identifier(&table.name)
            );
            let Err(error) = draft.prepare(&insert) else {
                continue;
            };
            // A virtual table may reject inserts for reasons of its own, so it counts only if the
            // error has a known cause, such as a missing module.
            let is_lacking = table.kind == TableKind::Ordinary || Cause::of(&error).is_some();
            let callers_error = db.prepare(&insert).err();
            let fails_alike =
                callers_error.is_some_and(|other| other.to_string() == error.to_string());
            if is_lacking && !fails_alike {
                return Ok(false);
            }
        }
    }
    Ok(true)
}

/// Reads the versions that a merge or an undo compares.
fn sides<'m>(
    db: &Connection,
    vfs: &dyn Vfs,
    ours: &Snapshot,
    source: Incoming<'m>,
    options: &Options,
) -> Result<Sides<'m>> {
    // Only an undo has a scope.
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
    base: &MergeBase,
    nodes: Pair<&Node>,
    policy: Policy,
) -> Result<(Node, Vec<Conflict>)> {
    // The caller's renames are about the two sides of the merge, and not about its bases.
    let options = Options {
        policy,
        renames: Vec::new(),
        ..options.clone()
    };
    let mut applied = Applied::default();
    let mut matching = None;
    let draft = edit_draft(&nodes.ours.snapshot, |db| {
        let guard = &SettingsGuard::new(db)?;
        let sides = Sides::of_bases(db, &options, identities, base, nodes)?;
        let mut merge = Check {
            db,
            guard,
            atomic: Atomic::begin_immediate(db, vfs)?,
            sides,
        };
        merge.attempt(policy, &mut applied)?;
        // An unresolved conflict becomes an error here. The text ends its message.
        applied.outcome("between merge bases")?;
        matching = merge.sides.matching;
        Result::Ok(merge.atomic.commit()?)
    })?;
    let node = matching
        .expect("merge bases are matched")
        .into_node(draft, &applied.renumbered);
    Ok((node, applied.conflicts))
}
