//! Scalar SQL functions.

#![allow(unsafe_code)]

mod apply;
mod caller;
mod cluster;
mod key;
mod merge;
mod remote;
mod transfer;

use std::ffi::{CStr, c_int};
use std::ops::RangeInclusive;
use std::time::Duration;

use maniac_base::Version;
use maniac_history::changeset;
use maniac_raft::Member;
use maniac_store::{Compression, Moment, Retention, StoreError};
use rusqlite::functions::{Context, FunctionFlags, SqlFnOutput};
use rusqlite::types::{Type, ValueRef};
use rusqlite::{Connection, Result, ffi};

use self::caller::{check_may_change, check_writable, go_on, moment, on_store};
use crate::errors::{VfsError, sql};
use crate::last_error::{Known, Newest};
use crate::vfs;

const READS: FunctionFlags = FunctionFlags::SQLITE_UTF8.union(FunctionFlags::SQLITE_INNOCUOUS);
/// Functions that change a store may only be called from the top level: not from a trigger or view that somebody else
/// put into a database. SQLite 3.40 keeps them out of CHECK constraints only if they claim to be deterministic.
const CHANGES: FunctionFlags =
    FunctionFlags::SQLITE_UTF8.union(FunctionFlags::SQLITE_DIRECTONLY).union(FunctionFlags::SQLITE_DETERMINISTIC);

/// Registers functions whose failures are kept for `maniac_last_error()`.
struct Functions<'c> {
    connection: &'c Connection,
    newest: &'c Newest,
}

impl Functions<'_> {
    fn add<F, T>(&self, name: &CStr, arguments: c_int, flags: FunctionFlags, function: F) -> Result<()>
    where
        F: Fn(&Context<'_>) -> Result<T> + Send + 'static,
        T: SqlFnOutput,
    {
        let (newest, named) = (self.newest.clone(), name.to_string_lossy().into_owned());
        let call = move |context: &Context<'_>| {
            let outcome = function(context).map_err(|error| in_words(&named, error));
            outcome.inspect_err(|error| newest.note(error.to_string()))
        };
        self.connection.create_scalar_function(name, arguments, flags, call)
    }

    /// The same for each of several numbers of arguments. SQLite refuses any other.
    fn add_each<T: SqlFnOutput + 'static>(
        &self,
        name: &CStr,
        mut arguments: RangeInclusive<c_int>,
        flags: FunctionFlags,
        function: fn(&Context<'_>) -> Result<T>,
    ) -> Result<()> {
        arguments.try_for_each(|arguments| self.add(name, arguments, flags, function))
    }
}

/// Names the function and the argument, if the error is that of an argument's type.
fn in_words(function: &str, error: rusqlite::Error) -> rusqlite::Error {
    let rusqlite::Error::InvalidFunctionParameterType(place, found) = error else { return error };
    let found = match found {
        Type::Null => "NULL",
        Type::Integer => "an integer",
        Type::Real => "a real number",
        Type::Text => "a text",
        Type::Blob => "a blob",
    };
    sql(VfsError::new(ffi::SQLITE_ERROR, format!("argument {} of {function} cannot be {found}", place + 1)))
}

pub fn register(connection: &Connection, known: Known) -> Result<()> {
    let functions = Functions { connection, newest: &known.newest.clone() };
    functions.add(c"maniac_version", 0, READS, |_| Ok(env!("CARGO_PKG_VERSION")))?;
    functions.add(c"maniac_last_error", 0, READS, move |_| Ok(known.message()))?;
    functions.add(c"maniac_default_vfs", 0, CHANGES, |context| {
        check_may_change(context, "maniac_default_vfs")?;
        vfs::become_default()
    })?;
    functions
        .add(c"maniac_head", 0, READS, |context| on_store(context, |database| Ok(database.version()?.0 as i64)))?;
    functions.add(c"maniac_branch", 0, READS, |context| {
        on_store(context, |database| Ok(database.store().branch_by_id(database.branch())?.name))
    })?;
    functions.add(c"maniac_changeset", 2, READS, |context| {
        let version = |n| context.get::<i64>(n).map(|version| Version(version.max(0) as u64));
        let (from, to) = (version(0)?, version(1)?);
        on_store(context, |database| Ok(changeset(database.store(), database.branch(), from, to)?))
    })?;
    functions.add_each(c"maniac_apply", 1..=2, CHANGES, |context| {
        check_writable(context, "maniac_apply")?;
        apply::call(context)
    })?;
    functions.add_each(c"maniac_merge", 1..=3, CHANGES, |context| {
        check_writable(context, "maniac_merge")?;
        merge::call(context)
    })?;
    functions.add_each(c"maniac_branch_create", 1..=3, CHANGES, branch_create)?;
    functions.add(c"maniac_import", 1, CHANGES, |context| {
        let path: String = context.get(0)?;
        check_writable(context, "maniac_import")?;
        // SAFETY: the connection is the one that is calling the function.
        let connection = unsafe { context.get_connection() }?;
        if !connection.is_autocommit() {
            return Err(rusqlite::Error::UserFunctionError("maniac_import cannot run inside a transaction".into()));
        }
        let timeout: u32 = connection.pragma_query_value(None, "busy_timeout", |row| row.get(0))?;
        let timeout = Duration::from_millis(timeout.into());
        let go_on = go_on(context)?;
        on_store(context, |database| transfer::import(database, &path, timeout, &go_on))
    })?;
    functions.add(c"maniac_export", 1, CHANGES, |context| {
        let path: String = context.get(0)?;
        check_writable(context, "maniac_export")?;
        let go_on = go_on(context)?;
        on_store(context, |database| transfer::export(database, &path, &go_on))
    })?;
    functions.add(c"maniac_backup", 1, CHANGES, |context| {
        let path: String = context.get(0)?;
        check_writable(context, "maniac_backup")?;
        // SAFETY: the connection is the one that is calling the function.
        let handle = unsafe { context.get_connection()?.handle() };
        // SAFETY: as above.
        on_store(context, |database| transfer::backup(database, &path, &|| unsafe { vfs::is_interrupted(handle) }))
    })?;
    functions.add(c"maniac_checkpoint", 0, CHANGES, |context| {
        check_writable(context, "maniac_checkpoint")?;
        let go_on = go_on(context)?;
        on_store(context, |database| {
            let made = database.store().checkpoint_in_turn(&go_on)?;
            database.store().reseal()?;
            Ok(made.map(|made| made.version.0 as i64))
        })
    })?;
    functions.add_each(c"maniac_gc", 0..=1, CHANGES, gc)?;
    functions.add(c"maniac_rebuild", 0, CHANGES, |context| {
        check_writable(context, "maniac_rebuild")?;
        on_store(context, |database| Ok(database.store().rebuild()? as i64))
    })?;
    functions.add_each(c"maniac_retain", 0..=1, CHANGES, retain)?;
    functions.add_each(c"maniac_compress", 0..=2, CHANGES, compress)?;
    functions.add_each(c"maniac_tag", 1..=2, CHANGES, tag)?;
    functions.add(c"maniac_untag", 1, CHANGES, |context| {
        let name: String = context.get(0)?;
        check_writable(context, "maniac_untag")?;
        on_store(context, |database| Ok(database.store().untag(&name)?))?;
        Ok(name)
    })?;
    functions.add_each(c"maniac_remote", 1..=2, CHANGES, remote::connect)?;
    functions.add_each(c"maniac_wait_remote", 0..=2, READS, remote::wait)?;
    functions.add(c"maniac_remote_verify", 0, CHANGES, remote::verify)?;
    functions.add_each(c"maniac_restore", 2..=4, CHANGES, remote::restore)?;
    functions.add(c"maniac_fetch", 0, CHANGES, remote::fetch)?;
    functions.add_each(c"maniac_gc_remote", 0..=1, CHANGES, remote::gc)?;
    functions.add(c"maniac_cluster_create", 1, CHANGES, cluster::create)?;
    functions.add(c"maniac_cluster_recover", 1, CHANGES, cluster::recover)?;
    functions.add(c"maniac_cluster_start", 1, CHANGES, cluster::start)?;
    functions.add_each(c"maniac_cluster_add", 2..=3, CHANGES, cluster::add)?;
    functions.add(c"maniac_cluster_remove", 1, CHANGES, |context| {
        cluster::change(context, "maniac_cluster_remove", Member::remove)
    })?;
    functions.add(c"maniac_cluster_promote", 1, CHANGES, |context| {
        cluster::change(context, "maniac_cluster_promote", Member::promote)
    })?;
    functions.add(c"maniac_cluster_transfer_leader", 1, CHANGES, |context| {
        cluster::change(context, "maniac_cluster_transfer_leader", Member::transfer_leader)
    })?;
    functions.add(c"maniac_cluster_stop", 0, CHANGES, cluster::stop)?;
    functions.add(c"maniac_committed", 1, CHANGES, cluster::committed)?;
    functions.add(c"maniac_serve", 0, CHANGES, cluster::serve)?;
    functions.add(c"maniac_key", 1, CHANGES, |context| key::give(context.get_raw(0)))?;
    functions.add(c"maniac_rekey", 1, CHANGES, |context| {
        check_writable(context, "maniac_rekey")?;
        let key = key::parse(context.get_raw(0), "maniac_rekey")?;
        on_store(context, |database| Ok(database.store().rekey(&key)?))?;
        Ok(key.id().to_string())
    })?;
    functions.add(c"maniac_branch_drop", 1, CHANGES, |context| {
        let name: String = context.get(0)?;
        check_writable(context, "maniac_branch_drop")?;
        on_store(context, |database| Ok(database.store().branch_drop(&name)?))?;
        Ok(name)
    })?;
    functions.add(c"maniac_branch_rename", 2, CHANGES, |context| {
        let (from, to): (String, String) = (context.get(0)?, context.get(1)?);
        check_writable(context, "maniac_branch_rename")?;
        on_store(context, |database| Ok(database.store().branch_rename(&from, &to)?))?;
        Ok(to)
    })
}

/// `maniac_branch_create(name [, from [, at]])` gives the version that the new branch starts from.
fn branch_create(context: &Context<'_>) -> Result<i64> {
    let name: String = context.get(0)?;
    let from: Option<String> = if context.len() > 1 { context.get(1)? } else { None };
    let at = if context.len() > 2 { moment(context.get_raw(2)).transpose()? } else { None };
    check_writable(context, "maniac_branch_create")?;
    on_store(context, |database| {
        let from = match from {
            Some(from) => from,
            None => database.store().branch_by_id(database.branch())?.name,
        };
        Ok(database.store().branch_create(&name, &from, at)?.fork.0 as i64)
    })
}

/// `maniac_gc(['dry run'])` gives what went, or what would go, as a JSON object.
fn gc(context: &Context<'_>) -> Result<String> {
    let dry_run = match context.len() {
        0 => false,
        _ if context.get_raw(0) == ValueRef::Text(b"dry run") => true,
        _ => return Err(rusqlite::Error::UserFunctionError("maniac_gc takes nothing, or 'dry run'".into())),
    };
    check_writable(context, "maniac_gc")?;
    let garbage = on_store(context, |database| {
        let store = database.store();
        Ok(if dry_run { store.garbage()? } else { store.gc()? })
    })?;
    let files: Vec<String> = garbage.files.iter().map(|file| format!("\"{}\"", file.display())).collect();
    Ok(format!("{{\"bytes\":{},\"files\":[{}]}}", garbage.bytes, files.join(",")))
}

/// `maniac_retain([how much])` gives what is kept of the past, from now on if it was said.
fn retain(context: &Context<'_>) -> Result<String> {
    let retention = match context.len() {
        0 => None,
        _ => {
            let text = match context.get_raw(0) {
                ValueRef::Integer(versions) => versions.to_string(),
                _ => context.get(0)?,
            };
            Some(Retention::parse(&text).map_err(sql)?)
        }
    };
    if retention.is_some() {
        check_writable(context, "maniac_retain")?;
    }
    on_store(context, |database| {
        retention.map_or(Ok(()), |retention| database.store().retain(retention))?;
        Ok(database.store().retention()?.to_string())
    })
}

/// `maniac_compress([method [, level]])` gives how pages at rest are compressed, from now on if it was said.
fn compress(context: &Context<'_>) -> Result<String> {
    let compression = match context.len() {
        0 => None,
        arguments => {
            let method: String = context.get(0)?;
            let level: Option<i64> = if arguments > 1 { context.get(1)? } else { None };
            let level = level.map(|level| level.to_string());
            let parsed = Compression::parse(&method, level.as_deref());
            Some(parsed.map_err(|reason| sql(StoreError::BadCompression { reason }))?)
        }
    };
    if compression.is_some() {
        check_writable(context, "maniac_compress")?;
    }
    on_store(context, |database| {
        compression.map_or(Ok(()), |compression| database.store().compress(compression))?;
        Ok(database.store().compression()?.to_string())
    })
}

/// `maniac_tag(name [, at])` gives the version that has the name now.
fn tag(context: &Context<'_>) -> Result<i64> {
    let name: String = context.get(0)?;
    let at = if context.len() > 1 { moment(context.get_raw(1)).transpose()? } else { None };
    check_writable(context, "maniac_tag")?;
    on_store(context, |database| {
        let at = match at {
            Some(at) => at,
            None => Moment::Version(database.version()?),
        };
        Ok(database.store().tag(&name, database.branch(), Some(at))?.version.0 as i64)
    })
}
