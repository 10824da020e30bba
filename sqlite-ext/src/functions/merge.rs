//! Implements `maniac_merge`, `maniac_revert` and `maniac_reset`.

use maniac_base::{PageSource, Version};
use maniac_store::Snapshot;
use rusqlite::Result;
use rusqlite::functions::Context;

use super::caller::{optional, version_ref, with_own_transaction};
use crate::apply::{self, Options, Source, fast_forward, report};
use crate::connection::{lock_branch, with_database_of};
use crate::errors::{VfsError, VfsResult, invalid_call};
use crate::vfs::Database;

pub fn merge(context: &Context<'_>) -> Result<String> {
    let (source, words, renames): (String, _, _) = (context.get(0)?, optional(context, 1)?, optional(context, 2)?);
    with_own_transaction(context, "maniac_merge", |db, should_continue| {
        let options = Options::parse(words.as_deref(), false)?.with_renames(renames.as_deref())?;
        let merged = match fast_forward(db, &source, &options, should_continue)? {
            Some(merged) => merged,
            None => apply::merge(db, Source::Branch(&source), &options, &|_, _| Ok(()))?,
        };
        Ok(report(db, merged)?.to_json())
    })
}

pub fn revert(context: &Context<'_>) -> Result<String> {
    let (version, words): (i64, _) = (context.get(0)?, optional(context, 1)?);
    with_own_transaction(context, "maniac_revert", |db, _| {
        let options = Options::parse(words.as_deref(), false)?;
        let (before, after) = &with_database_of(db, |database| transaction(database, version))?;
        let merged = apply::merge(db, Source::Revert { before, after }, &options, &|_, _| Ok(()))?;
        Ok(report(db, merged)?.to_json())
    })
}

/// Returns the snapshots before and after a transaction of the connection's branch.
fn transaction(database: &Database, version: i64) -> VfsResult<(Snapshot, Snapshot)> {
    let (store, branch, at) = (database.store(), database.branch(), Version(version.max(0) as u64));
    let after = store.snapshot(branch, at)?;
    if version < 1 || after.version() != at {
        return Err(VfsError::input(format!(
            "version {version} is not a transaction of this branch; maniac_log lists them"
        )));
    }
    Ok((store.snapshot(branch, Version(at.0 - 1))?, after))
}

pub fn reset(context: &Context<'_>) -> Result<i64> {
    let at =
        version_ref(context.get_raw(0)).ok_or_else(|| invalid_call("argument 1 of maniac_reset cannot be NULL"))??;
    with_own_transaction(context, "maniac_reset", |db, should_continue| {
        let target = with_database_of(db, |database| {
            let (store, branch) = (database.store(), database.branch());
            Ok(store.snapshot(branch, store.refs().resolve(branch, at)?)?)
        })?;
        if target.page_count() == 0 {
            return Err(VfsError::input("the database did not exist yet at that point; choose a later one"));
        }
        Ok(lock_branch(db, should_continue)?.restore(&target)?.0 as i64)
    })
}
