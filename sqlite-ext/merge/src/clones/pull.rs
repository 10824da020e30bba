//! Fetches the origin's commits, merges them into `main`, and pushes `main`.

use std::time::Duration;

use maniac_sqlite_host::{Branch, Connection, private_connection};
use maniac_sync::{Origin, OriginLocation, SyncError, Tracking};

use crate::conflict::Conflict;
use crate::error::{MergeError, Result};
use crate::identity::reuse::record_reused_ids;
use crate::local_rows::{LocalRows, divergence};
use crate::merge::merge_rows;
use crate::options::{Options, Renumbers};
use crate::outcome::Merged;
use crate::rules::{Rule, Rules, bad_rule};
use crate::schema_cache::schema_of;
use crate::sides::Incoming;
use crate::upgrade::milestones;

/// A sync pulls this often before it gives up, if other clones keep pushing first.
const MAX_ATTEMPTS: usize = 5;

/// Fetches and merges. The fetched commits are kept even if the merge fails.
///
/// # Errors
/// `Sync` if the fetch fails, or an error of [`merge`](crate::merge()).
pub fn pull(
    db: &Connection,
    main: &Branch,
    origin: &Origin<'_>,
    options: &Options,
) -> Result<Merged> {
    let tracking = origin.fetch().map_err(MergeError::Sync)?;
    // After this store was restored from a backup, the origin may have commits of its earlier copy.
    // Their rows may be ours, so they must not be renumbered or summed a second time.
    let may_repeat = origin.has_commits_of_copy().map_err(MergeError::Sync)?;
    let renumbers = match options.renumbers {
        Renumbers::Declared if may_repeat => Renumbers::Nothing,
        requested => requested,
    };
    let options = Options {
        renumbers,
        may_repeat,
        ..options.clone()
    };
    let mut merged = merge_fetched(db, main, &tracking, &options, origin.should_continue)?;
    if may_repeat {
        merged.applied.conflicts.iter_mut().for_each(explain_repeat);
    }
    if !options.is_dry_run && !merged.applied.rolled_back {
        origin.finish_pull().map_err(MergeError::Sync)?;
    }
    Ok(merged)
}

/// Replaces the advice of a rule that a pull into a restored clone would not follow.
fn explain_repeat(conflict: &mut Conflict) {
    let advises = |rule: Rule| {
        let suffix = format!("={rule}");
        conflict.rules.iter().any(|each| each.ends_with(&suffix))
    };
    let way_out = if advises(Rule::Renumber) {
        "If the rows under one id are different ones, keep both with --renumber, or in SQL with \
         maniac_pull('renumber')"
    } else if advises(Rule::Sum) {
        "The rule 'sum' could count them twice, so set the right value here, and pull with the policy 'ours'"
    } else {
        return;
    };
    conflict.rules.clear();
    conflict.reason = Some(format!(
        "this clone was restored or copied, so the origin may already have its changes. {way_out}"
    ));
}

/// Merges the tracking branch into `main`. `should_continue` can end the wait for the write lock.
fn merge_fetched(
    db: &Connection,
    main: &Branch,
    tracking: &Tracking,
    options: &Options,
    should_continue: &dyn Fn() -> bool,
) -> Result<Merged> {
    let head = main.head()?;
    let divergence = divergence(tracking, &head)?;
    let source = tracking.snapshot.version();
    if !divergence.has_incoming {
        return Ok(Merged {
            ancestor: source,
            source,
            ..Merged::default()
        });
    }

    // A clone without changes of its own takes the origin's pages, with its local rows added.
    // `add_to` returns `None` if the local rows do not fit the origin's tables or rows.
    if !divergence.has_outgoing
        && !options.is_dry_run
        && let Some(content) = LocalRows::of(&head)?.add_to(main, &tracking.snapshot)?
    {
        let writer = main.lock(db, should_continue)?;
        // If `main` has got a commit in the meantime, merge by rows after all.
        if writer.head().version() == head.version() {
            let ancestor = head.merge_bases(&tracking.snapshot)?.newest.version();
            writer.fast_forward(&content)?;
            return Ok(Merged {
                ancestor,
                source,
                is_fast_forward: true,
                ..Merged::default()
            });
        }
    }
    merge_rows(db, main, Incoming::Origin, options)
}

/// Fetches, and then pushes the head of `main` without the rows of its local tables. Returns false
/// if there was nothing to push. An upgrade of the schema becomes a commit of its own.
///
/// # Errors
/// `BadRule` if a rule does not fit the schema, or `Sync` as for [`Origin::push`].
pub fn push(main: &Branch, origin: &Origin<'_>) -> Result<bool> {
    let mut tracking = origin.fetch().map_err(MergeError::Sync)?;
    let mut head = main.head()?;
    let sides = divergence(&tracking, &head)?;
    if !sides.has_outgoing {
        return Ok(false);
    }
    if sides.has_incoming {
        return Err(MergeError::Sync(origin.pull_first()));
    }

    // Other clones see only the net changes, so first record the ids that now mean other rows. That
    // takes a commit, after which the new head must be checked too.
    while record_reused_ids(main, &tracking, &head)? {
        head = main.head()?;
    }
    // A local table that was renamed would be published, so refuse if a rule no longer fits.
    if let Some(((table, column, _), reason)) =
        Rules::read(&head)?.mismatches(&*schema_of(&head)?).next()
    {
        return Err(bad_rule(&table.folded(), &column.folded(), reason));
    }

    // Push the states around each upgrade first, so that the upgrade is a commit of its own.
    // An empty origin has no earlier schema that another clone could still have.
    let earlier = if tracking.commits() > 0 {
        milestones(&tracking.snapshot, &head)?
    } else {
        Vec::new()
    };
    for (state, is_upgrade) in earlier {
        if divergence(&tracking, &state)?.has_outgoing {
            origin
                .push(&tracking, &LocalRows::of(&state)?.remove(main)?, is_upgrade)
                .map_err(MergeError::Sync)?;
            tracking = origin.fetch().map_err(MergeError::Sync)?;
        }
        // The pushed state may have been the head itself, or another clone may have pushed since.
        let sides = divergence(&tracking, &head)?;
        if !sides.has_outgoing {
            return Ok(true);
        }
        if sides.has_incoming {
            return Err(MergeError::Sync(origin.pull_first()));
        }
    }

    // With `false`, the commit is not marked as an upgrade.
    origin
        .push(&tracking, &LocalRows::of(&head)?.remove(main)?, false)
        .map_err(MergeError::Sync)?;
    Ok(true)
}

/// Pulls and pushes on a connection of its own, and repeats both if another clone pushes first.
///
/// # Errors
/// `Conflicts`, `Sync` if the push fails, or an error of [`pull`].
pub fn sync(main: &Branch, options: &Options, should_continue: &dyn Fn() -> bool) -> Result<()> {
    let db = private_connection::to_branch(&main.store, main.id)?;
    // The connection that has started the sync may be closing while it holds the write lock, so
    // wait briefly for that lock.
    db.busy_timeout(Duration::from_secs(1))?;
    // The last argument ignores the reports of progress.
    let open = |location| {
        Origin::open(
            main.vfs.process(),
            &main.store,
            location,
            should_continue,
            &|_, _| (),
        )
    };
    let origin = OriginLocation::of(&main.store)
        .and_then(open)
        .map_err(MergeError::Sync)?;
    let mut attempts = 0;
    loop {
        // `outcome` turns unresolved conflicts into an error.
        pull(&db, main, &origin, options)?.outcome()?;
        attempts += 1;
        match push(main, &origin) {
            Err(MergeError::Sync(SyncError::PullFirst { .. })) if attempts < MAX_ATTEMPTS => {}
            Err(error) => return Err(error),
            Ok(_) => return Ok(()),
        }
    }
}
