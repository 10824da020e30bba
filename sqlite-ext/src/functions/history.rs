//! Implements the functions for versions, branches and tags. `catalog` describes each of them.

use std::time::{Duration, Instant};

use maniac_base::duration;
use maniac_store::RESERVED_PREFIX;
use maniac_store::VersionRef;
use rusqlite::Result;
use rusqlite::functions::Context;

use super::caller::{point, should_continue, version_ref, with_store};
use crate::errors::invalid_call;

fn check_not_reserved(name: &str) -> Result<()> {
    match name.starts_with(RESERVED_PREFIX) {
        true => Err(invalid_call(format!(
            "\"{name}\": names that begin with {RESERVED_PREFIX} are reserved for migrations and clones"
        ))),
        false => Ok(()),
    }
}

pub fn head(context: &Context<'_>) -> Result<i64> {
    with_store(context, |database| Ok(database.version()?.0 as i64))
}

/// Returns the head even if the timeout expires, so that a caller can poll without errors.
pub fn wait_commit(context: &Context<'_>) -> Result<i64> {
    /// The interval at which an interrupt is noticed.
    const SLICE: Duration = Duration::from_millis(100);
    let after = point(context, 0)?;
    let timeout = if context.len() > 1 { context.get::<Option<String>>(1)? } else { None };
    let timeout = timeout.map(|text| duration::parse_option("timeout", &text, Duration::ZERO));
    let timeout = timeout.transpose().map_err(invalid_call)?.unwrap_or(Duration::MAX);
    let (should_continue, start) = (should_continue(context)?, Instant::now());
    with_store(context, |database| {
        let after = after.version(database.store(), database.branch())?;
        loop {
            let (store, branch, left) = (database.store(), database.branch(), timeout.saturating_sub(start.elapsed()));
            let has_commit = || store.branch_head(branch).map_or(true, |head| head > after);
            let is_over = store.wait_until(Some(left.min(SLICE)), has_commit)? || left <= SLICE || !should_continue();
            if is_over || !store.is_in_place() {
                database.refresh_store()?;
            }
            database.check_name()?;
            if is_over {
                return Ok(database.store().branch_head(database.branch())?.0 as i64);
            }
        }
    })
}

pub fn changeset(context: &Context<'_>) -> Result<Vec<u8>> {
    let (from, to) = (point(context, 0)?, point(context, 1)?);
    with_store(context, |database| {
        let (store, branch) = (database.store(), database.branch());
        Ok(maniac_history::changeset(store, branch, from.version(store, branch)?, to.version(store, branch)?)?)
    })
}

pub fn branch(context: &Context<'_>) -> Result<String> {
    with_store(context, |database| Ok(database.store().refs().branch_by_id(database.branch())?.name))
}

pub fn branch_create(context: &Context<'_>) -> Result<i64> {
    let name: String = context.get(0)?;
    check_not_reserved(&name)?;
    let from: Option<String> = if context.len() > 1 { context.get(1)? } else { None };
    let at = if context.len() > 2 { version_ref(context.get_raw(2)).transpose()? } else { None };
    with_store(context, |database| {
        let from = match from {
            Some(from) => from,
            None => database.store().refs().branch_by_id(database.branch())?.name,
        };
        Ok(database.store().refs().create_branch(&name, &from, at)?.fork.0 as i64)
    })
}

pub fn branch_drop(context: &Context<'_>) -> Result<String> {
    let name: String = context.get(0)?;
    with_store(context, |database| Ok(database.store().refs().drop_branch(&name)?))?;
    Ok(name)
}

pub fn branch_rename(context: &Context<'_>) -> Result<String> {
    let (from, to): (String, String) = (context.get(0)?, context.get(1)?);
    check_not_reserved(&from).and(check_not_reserved(&to))?;
    with_store(context, |database| Ok(database.store().refs().rename_branch(&from, &to)?))?;
    Ok(to)
}

pub fn tag(context: &Context<'_>) -> Result<i64> {
    let name: String = context.get(0)?;
    let at = if context.len() > 1 { version_ref(context.get_raw(1)).transpose()? } else { None };
    with_store(context, |database| {
        let at = match at {
            Some(at) => at,
            None => VersionRef::Version(database.version()?),
        };
        Ok(database.store().refs().create_tag(&name, database.branch(), Some(at))?.version.0 as i64)
    })
}

pub fn untag(context: &Context<'_>) -> Result<String> {
    let name: String = context.get(0)?;
    with_store(context, |database| Ok(database.store().refs().drop_tag(&name)?))?;
    Ok(name)
}
