//! Implements the functions that copy and maintain a store. `catalog` describes each of them.

use std::time::Duration;

use maniac_base::size;
use maniac_store::{Compression, Retention, SizeLimits, StoreError};
use rusqlite::Result;
use rusqlite::functions::Context;
use rusqlite::types::ValueRef;
use serde_json::json;

use super::caller::{connection, flag, progress, should_continue, with_store};
use super::{key, transfer};
use crate::errors::{invalid_call, sql};
use crate::vfs;

pub fn import(context: &Context<'_>) -> Result<i64> {
    let path: String = context.get(0)?;
    let connection = connection(context)?;
    if !connection.is_autocommit() {
        return Err(invalid_call("maniac_import cannot run inside a transaction"));
    }
    let timeout: u32 = connection.pragma_query_value(None, "busy_timeout", |row| row.get(0))?;
    let timeout = Duration::from_millis(timeout.into());
    let should_continue = should_continue(context)?;
    with_store(context, |database| transfer::import(database, &path, timeout, &should_continue))
}

pub fn export(context: &Context<'_>) -> Result<i64> {
    let path: String = context.get(0)?;
    let mut report = progress(context, "exported")?;
    with_store(context, |database| transfer::export(database, &path, &mut report))
}

pub fn backup(context: &Context<'_>) -> Result<i64> {
    let path: String = context.get(0)?;
    // SAFETY: the connection is the one that is calling the function.
    let handle = unsafe { context.get_connection()?.handle() };
    // SAFETY: as above.
    with_store(context, |database| transfer::backup(database, &path, &|| unsafe { vfs::is_interrupted(handle) }))
}

pub fn checkpoint(context: &Context<'_>) -> Result<Option<i64>> {
    let should_continue = should_continue(context)?;
    with_store(context, |database| {
        let made = database.store().checkpointer().run_blocking(&should_continue)?;
        database.store().key_rotation().reencrypt()?;
        database.store().checkpointer().compress_history(&should_continue)?;
        Ok(made.map(|made| made.version.0 as i64))
    })
}

pub fn rebuild(context: &Context<'_>) -> Result<i64> {
    with_store(context, |database| Ok(database.store().rebuilder().rebuild()? as i64))
}

pub fn rekey(context: &Context<'_>) -> Result<String> {
    let key = key::parse(context.get_raw(0), "maniac_rekey")?;
    with_store(context, |database| Ok(database.store().key_rotation().rekey(&key)?))?;
    Ok(key.id().to_string())
}

pub fn gc(context: &Context<'_>) -> Result<String> {
    let dry_run = flag(context, 0, "dry run", "maniac_gc takes no argument, or 'dry run'")?;
    let garbage = with_store(context, |database| {
        let store = database.store();
        Ok(if dry_run { store.garbage_collector().dry_run()? } else { store.garbage_collector().collect()? })
    })?;
    let files: Vec<_> = garbage.files.iter().map(|file| file.to_string_lossy()).collect();
    Ok(json!({"bytes": garbage.bytes, "files": files}).to_string())
}

pub fn retain(context: &Context<'_>) -> Result<String> {
    let retention = text_argument(context, 0)?.map(|text| Retention::parse(&text).map_err(sql)).transpose()?;
    let (max_size, min_free) = (size_argument(context, 1, "max_size")?, size_argument(context, 2, "min_free")?);
    with_store(context, |database| {
        let settings = database.store().settings();
        let before = settings.size_limits()?;
        let limits = SizeLimits {
            max_bytes: max_size.unwrap_or(before.max_bytes),
            min_free_bytes: min_free.unwrap_or(before.min_free_bytes),
        };
        if limits != before {
            settings.set_size_limits(limits)?;
        }
        retention.map_or(Ok(()), |retention| settings.set_retention(retention))?;
        let limits = [("at most ", limits.max_bytes, ""), ("", limits.min_free_bytes, " free")];
        let limits = limits
            .into_iter()
            .filter_map(|(before, bytes, after)| Some(format!(", {before}{}{after}", size::format(bytes?))));
        Ok(database.store().retention()?.to_string() + &limits.collect::<String>())
    })
}

/// Returns an argument as text, or `None` if it is absent or NULL.
fn text_argument(context: &Context<'_>, index: usize) -> Result<Option<String>> {
    match (index < context.len()).then(|| context.get_raw(index)) {
        None | Some(ValueRef::Null) => Ok(None),
        Some(ValueRef::Integer(number)) => Ok(Some(number.to_string())),
        Some(_) => context.get(index),
    }
}

/// Parses a size limit. The outer `None` keeps the current limit, and the inner one selects the
/// default.
fn size_argument(context: &Context<'_>, index: usize, name: &str) -> Result<Option<Option<u64>>> {
    let parse = |text: String| match text.trim().eq_ignore_ascii_case("default") {
        true => Ok(None),
        false => {
            size::parse(&text).map(Some).map_err(|reason| invalid_call(format!("maniac_retain: {name}: {reason}")))
        }
    };
    text_argument(context, index)?.map(parse).transpose()
}

pub fn compress(context: &Context<'_>) -> Result<String> {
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

    with_store(context, |database| {
        compression.map_or(Ok(()), |compression| database.store().settings().set_compression(compression))?;
        Ok(database.store().settings().compression()?.to_string())
    })
}
