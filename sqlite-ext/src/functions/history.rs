//! Implements the functions for versions, branches and tags. `catalog` describes each of them.

use std::time::{Duration, Instant};

use maniac_store::{
    Ending, RESERVED_PREFIX, TEMPORARY_PREFIX, TemporaryBranch, TemporaryOwner, VersionRef,
};

use super::call::Call;
use crate::connection::{check_not_attached, temporary_name, with_session};
use crate::errors::{VfsError, VfsResult};
use crate::vfs::{Database, PROCESS};

fn check_not_reserved(name: &str) -> VfsResult<()> {
    if name.starts_with(RESERVED_PREFIX) {
        Err(VfsError::input(format!(
            "\"{name}\": names that begin with {RESERVED_PREFIX} are reserved for migrations and clones"
        )))
    } else {
        Ok(())
    }
}

pub(crate) fn head(call: &Call<'_>) -> VfsResult<i64> {
    call.with_database(|database| Ok(database.version()?.0 as i64))
}

/// Returns the head even if the timeout expires, so that a caller can poll without errors.
pub(crate) fn wait_commit(call: &Call<'_>) -> VfsResult<i64> {
    /// The interval at which an interrupt is noticed.
    const SLICE: Duration = Duration::from_millis(100);
    let after = call.point(0)?;
    let timeout = call.timeout(1)?;
    let should_continue = call.should_continue();
    let start = Instant::now();
    call.with_database(|database| {
        let after = after.version(database.store(), database.branch())?;
        loop {
            let store = database.store();
            let branch = database.branch();
            let time_left = timeout.saturating_sub(start.elapsed());
            // A branch that cannot be read ends the wait too, so that its error is reported below.
            let has_commit = || store.branch_head(branch).map_or(true, |head| head > after);
            let is_over = store.wait_until(Some(time_left.min(SLICE)), has_commit)?
                || time_left <= SLICE
                || !should_continue();
            // A replica's store may have been discarded, so switch to the one that replaces it.
            if is_over || !store.is_in_place() {
                database.refresh_store()?;
            }
            // This fails if the branch was renamed or dropped, or the store has moved.
            database.check_name()?;
            if is_over {
                return Ok(database.store().branch_head(database.branch())?.0 as i64);
            }
        }
    })
}

pub(crate) fn changeset(call: &Call<'_>) -> VfsResult<Vec<u8>> {
    let from = call.point(0)?;
    let to = call.point(1)?;
    call.with_database(|database| {
        let store = database.store();
        let branch = database.branch();
        let from = from.version(store, branch)?;
        let to = to.version(store, branch)?;
        Ok(maniac_history::changeset(store, branch, from, to)?)
    })
}

pub(crate) fn branch(call: &Call<'_>) -> VfsResult<String> {
    if let Some(name) = temporary_name(call.db) {
        return Ok(name);
    }
    call.with_database(|database| {
        let branch = database.store().refs().branch_by_id(database.branch())?;
        Ok(branch.name)
    })
}

/// Creates a branch from the named parent, or else from this connection's branch.
pub(crate) fn branch_create(call: &Call<'_>) -> VfsResult<i64> {
    let name: String = call.get(0)?;
    check_not_reserved(&name)?;
    let from = call.optional(1)?;
    let at = call.version_ref(2)?;
    call.with_database(|database| {
        let refs = database.store().refs();
        let from = match from {
            Some(from) => from,
            None => refs.branch_by_id(database.branch())?.name,
        };
        let branch = refs.create_branch(&name, &from, at)?;
        Ok(branch.fork.0 as i64)
    })
}

pub(crate) fn branch_drop(call: &Call<'_>) -> VfsResult<String> {
    let name: String = call.get(0)?;
    let store = call.store()?;
    if name.starts_with(TEMPORARY_PREFIX) {
        check_not_attached(call.db, &name)?;
        TemporaryBranch::find(&store, &name)?.end(Ending::Dropped);
    } else {
        call.check_writable()?;
        store.refs().drop_branch(&name)?;
    }
    Ok(name)
}

/// Creates a temporary branch, which the calling connection owns.
pub(crate) fn temporary_branch(call: &Call<'_>) -> VfsResult<String> {
    let parent = call.optional(0)?;
    let at = call.version_ref(1)?;
    call.check_has_not_written()?;
    with_session(call.db, |session| {
        session.wait_for_capture()?;
        session.database.refresh_store()?;
        let owner = create_temporary(&mut session.database, parent.as_deref(), at)?;
        let name = owner.branch().name().to_owned();
        let owners = &mut session.temporary_branches;
        owners.retain(|owner| !owner.branch().has_ended());
        owners.push(owner);
        Ok(name)
    })
}

fn create_temporary(
    database: &mut Database,
    parent: Option<&str>,
    at: Option<VersionRef>,
) -> VfsResult<TemporaryOwner> {
    if let Some(parent) = parent.filter(|name| name.starts_with(TEMPORARY_PREFIX)) {
        if at.is_some() {
            return Err(VfsError::input(
                "a temporary branch has no earlier versions: leave out the second argument",
            ));
        }
        return Ok(TemporaryBranch::find(database.store(), parent)?.fork()?);
    }
    // On a cluster's node, this also catches up as a read would.
    let seen = database.version()?;
    let store = database.store();
    let branch = database.branch_named(parent)?;
    let version = match (at, parent) {
        (Some(at), _) => store.refs().resolve(branch, at)?,
        (None, Some(_)) => store.branch_head(branch)?,
        (None, None) => seen,
    };
    Ok(TemporaryBranch::create(store, branch, version)?)
}

pub(crate) fn branch_keep(call: &Call<'_>) -> VfsResult<i64> {
    let temporary: String = call.get(0)?;
    let name: String = call.get(1)?;
    if !temporary.starts_with(TEMPORARY_PREFIX) {
        return Err(VfsError::input(format!(
            "\"{temporary}\" is not a temporary branch: pass the result of maniac_temporary_branch first, and the new name second"
        )));
    }
    check_not_reserved(&name)?;
    check_not_attached(call.db, &temporary)?;
    let temporary = TemporaryBranch::find(&call.store()?, &temporary)?;
    let timeout = call.db.busy_timeout_setting()?;
    let head = maniac_connection::keep_temporary(&PROCESS, &temporary, &name, timeout)?;
    Ok(head.0 as i64)
}

pub(crate) fn branch_rename(call: &Call<'_>) -> VfsResult<String> {
    let from: String = call.get(0)?;
    let to: String = call.get(1)?;
    check_not_reserved(&from)?;
    check_not_reserved(&to)?;
    call.store()?.refs().rename_branch(&from, &to)?;
    Ok(to)
}

pub(crate) fn tag(call: &Call<'_>) -> VfsResult<i64> {
    let name: String = call.get(0)?;
    let at = call.version_ref(1)?;
    call.with_database(|database| {
        let at = match at {
            Some(at) => at,
            // Tag the version that this connection sees, which may be older than the head.
            None => VersionRef::Version(database.version()?),
        };
        let refs = database.store().refs();
        let tag = refs.create_tag(&name, database.branch(), Some(at))?;
        Ok(tag.version.0 as i64)
    })
}

pub(crate) fn untag(call: &Call<'_>) -> VfsResult<String> {
    let name: String = call.get(0)?;
    call.store()?.refs().drop_tag(&name)?;
    Ok(name)
}
