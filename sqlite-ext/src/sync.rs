//! Pulls: fetches the origin's commits, and merges them into `main`. Also syncs in the background.

use std::sync::Arc;
use std::time::Duration;

use maniac_base::{BranchId, Version};
use maniac_store::{Snapshot, Store, VersionRef};
use maniac_sync::{Location, Origin, SyncError, Tracking};
use rusqlite::Connection;
use rusqlite::config::DbConfig::SQLITE_DBCONFIG_ENABLE_FKEY;

use crate::apply::{Merged, Options, Source, Summary, merge, report};
use crate::background_thread::{BackgroundThread, Control};
use crate::conflict_report::{Conflict, Kind};
use crate::connection::{lock_branch, with_database_of};
use crate::errors::{VfsError, VfsResult};
use crate::private_connection;
use crate::vfs::PROCESS;

/// The table is part of the database, so it commits with the merge and reaches all clones.
const CREATE_LOG: &str = "CREATE TABLE IF NOT EXISTS main.maniac_resolved_conflicts(id TEXT PRIMARY KEY, time TEXT, \
     table_name TEXT, kind TEXT, key TEXT, base TEXT, origin TEXT, local TEXT, resolution TEXT, reason TEXT, tag TEXT) \
     WITHOUT ROWID";
const INSERT_LOG: &str = "INSERT INTO main.maniac_resolved_conflicts \
     VALUES (lower(hex(randomblob(16))), strftime('%Y-%m-%dT%H:%M:%fZ'), ?, ?, ?, ?, ?, ?, ?, ?, ?)";
/// A background sync pulls this often before it waits again, if other clones keep pushing first.
const MAX_ATTEMPTS: usize = 5;

/// Returns the connection's store. Only `main` is synced.
pub fn store_of(db: &Connection) -> VfsResult<Arc<Store>> {
    with_database_of(db, |database| match database.branch() {
        BranchId::MAIN => Ok(database.store().clone()),
        _ => Err(VfsError::input("only the main branch is pushed and pulled: open it, or merge this branch into it")),
    })
}

pub fn pull(
    db: &Connection,
    origin: &Origin<'_>,
    options: &Options,
    should_continue: &dyn Fn() -> bool,
) -> VfsResult<Summary> {
    let tracking = origin.fetch()?;
    let renumbers = options.insists_on_renumbering || options.renumbers && !origin.has_commits_of_copy()?;
    let summary = merge_fetched(db, &tracking, &Options { renumbers, ..options.clone() }, should_continue)?;
    if !options.is_dry_run {
        origin.finish_pull()?;
    }
    Ok(summary)
}

fn merge_fetched(
    db: &Connection,
    tracking: &Tracking,
    options: &Options,
    should_continue: &dyn Fn() -> bool,
) -> VfsResult<Summary> {
    let store = store_of(db)?;
    let (_, main) = store.newest_snapshot(BranchId::MAIN)?;
    let (divergence, source) = (tracking.divergence(&main)?, tracking.snapshot.version());
    if !divergence.has_incoming {
        return report(db, Merged { ancestor: source, source, ..Merged::default() });
    }
    if !divergence.has_outgoing && !options.is_dry_run {
        let writer = lock_branch(db, should_continue)?;
        if writer.head().version() == main.version() {
            let ancestor = main.merge_bases(&tracking.snapshot)?.newest.version();
            writer.fast_forward(&tracking.snapshot)?;
            return report(db, Merged { ancestor, source, is_fast_forward: true, ..Merged::default() });
        }
    }
    report(db, merge(db, Source::Origin, options, &|ours, conflicts| keep_for_review(db, ours, conflicts))?)
}

/// Records resolved conflicts with both sides' values. Other conflicts than those of one row can
/// remove further rows, so the version before the merge is then tagged.
fn keep_for_review(db: &Connection, ours: &Snapshot, conflicts: &[Conflict]) -> VfsResult<()> {
    if conflicts.is_empty() {
        return Ok(());
    }
    let needs_tag = conflicts.iter().any(|conflict| conflict.kind != Kind::Both);
    let tag = needs_tag.then(|| tag_before_pull(ours.store(), ours.version())).transpose()?;
    db.execute_batch(CREATE_LOG)?;
    let mut insert = db.prepare(INSERT_LOG)?;
    for Conflict { table, kind, key, old, new, current, resolution, reason, .. } in conflicts {
        insert.execute((table, kind.name(), key, old, new, current, resolution.name(), reason, &tag))?;
    }
    Ok(())
}

fn tag_before_pull(store: &Arc<Store>, version: Version) -> VfsResult<String> {
    let name = format!("before-pull-{version}");
    if store.refs().tags()?.iter().all(|tag| tag.name != name) {
        store.refs().create_tag(&name, BranchId::MAIN, Some(VersionRef::Version(version)))?;
    }
    Ok(name)
}

/// Starts a thread that pulls and pushes at an interval. It enforces foreign keys if `db` does.
pub fn start(db: &Connection, interval: Duration, options: Options) -> VfsResult<BackgroundThread> {
    let (store, foreign_keys) = (store_of(db)?, db.db_config(SQLITE_DBCONFIG_ENABLE_FKEY)?);
    Location::of(&store)?;
    BackgroundThread::spawn("maniac-sync", move |control| {
        while control.should_continue() {
            let error = sync_once(&store, &options, foreign_keys, control).err();
            if let Some(error) = error.as_ref().filter(|_| control.should_continue()) {
                tracing::warn!(kind = ?error.kind, "a background sync failed");
            }
            *control.last_error.lock() = error.map(|error| error.labelled());
            control.sleep(interval);
        }
    })
}

fn sync_once(store: &Arc<Store>, options: &Options, foreign_keys: bool, control: &Control) -> VfsResult<()> {
    let (db, should_continue) = (private_connection::to_branch(store, BranchId::MAIN)?, || control.should_continue());
    db.set_db_config(SQLITE_DBCONFIG_ENABLE_FKEY, foreign_keys)?;
    // The owner may be closing while it holds the write lock.
    db.busy_timeout(Duration::from_secs(1))?;
    let origin = Origin::open(&PROCESS, store, Location::of(store)?, &should_continue, &|_, _| ())?;
    let mut attempts = 0;
    loop {
        pull(&db, &origin, options, &should_continue)?;
        attempts += 1;
        match origin.push() {
            Err(SyncError::PullFirst { .. }) if attempts < MAX_ATTEMPTS => {}
            pushed => return Ok(pushed.map(drop)?),
        }
    }
}
