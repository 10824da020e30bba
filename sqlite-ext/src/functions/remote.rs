//! `maniac_remote(url [, options])`, `maniac_wait_remote([version])` and `maniac_restore(url, path [, at [, options]])`:
//! copies of a store in object storage; `maniac_fetch()`: what of a restored one is still there.

use std::path::Path;
use std::time::Duration;

use maniac_base::Version;
use maniac_store::{OpenOptions, Store};
use rusqlite::functions::Context;
use rusqlite::types::ValueRef;
use rusqlite::{Connection, Result, ffi};
use serde_json::json;

use super::caller::{check_may_change, check_writable, go_on, moment, on_store};
use super::transfer::Progress;
use crate::errors::{VfsError, sql};
use crate::vfs::percent;

/// Has the store copied to a URL from now on, or nowhere if that is NULL. Gives the URL.
pub fn connect(context: &Context<'_>) -> Result<Option<String>> {
    let url: Option<String> = context.get(0)?;
    let options: Option<String> = if context.len() > 1 { context.get(1)? } else { None };
    check_writable(context, "maniac_remote")?;
    let go_on = go_on(context)?;
    on_store(context, |database| {
        match &url {
            Some(url) => maniac_remote::connect(database.store(), url, options.as_deref().unwrap_or(""), &go_on)?,
            None => maniac_remote::disconnect(database.store())?,
        }
        Ok(database.store().remote()?.map(|remote| remote.url))
    })
}

/// Returns when a version, or the newest that there is now, is safe in the bucket; gives the newest that is.
pub fn wait(context: &Context<'_>) -> Result<i64> {
    let version: Option<i64> = if context.is_empty() { None } else { context.get(0)? };
    let timeout_ms: Option<i64> = if context.len() > 1 { context.get(1)? } else { None };
    let timeout = timeout_ms.map_or(Duration::MAX, |ms| Duration::from_millis(ms.max(0) as u64));
    let go_on = go_on(context)?;
    on_store(context, |database| {
        let store = database.store();
        let head = store.refresh()?;
        let version = version.map_or(head, |version| Version(version.max(0) as u64));
        if version > head {
            // Another node may have committed it.
            store.read_within(Duration::ZERO)?;
            let head = store.refresh()?;
            if version > head {
                let message = format!("version {version} is not committed: the newest one is {head}");
                return Err(VfsError::new(ffi::SQLITE_ERROR, message));
            }
        }
        Ok(maniac_remote::wait(store, version, timeout, &go_on)?.0 as i64)
    })
}

/// Makes a store anew from its bucket, and gives the version that it shows.
pub fn restore(context: &Context<'_>) -> Result<i64> {
    let (url, path): (String, String) = (context.get(0)?, context.get(1)?);
    check_may_change(context, "maniac_restore")?;
    let at = if context.len() > 2 { moment(context.get_raw(2)).transpose()? } else { None };
    let options = match context.len() {
        0..=3 => None,
        _ => match context.get_raw(3) {
            ValueRef::Null => None,
            _ => Some(context.get::<String>(3)?),
        },
    };
    let go_on = go_on(context)?;
    let progress = std::cell::RefCell::new(Progress::new("restored"));
    let tell = |there, all| {
        progress.borrow_mut().tell(there, all);
        go_on()
    };
    let options = options.unwrap_or_default();
    let version = maniac_remote::restore(&url, &options, Path::new(&path), at.as_ref(), &tell).map_err(sql)?;
    if maniac_remote::asks_for_integrity_check(&options) {
        let failed = |reason| format!("{path} is restored, but does not pass PRAGMA integrity_check: {reason}");
        check_integrity(&path).map_err(|reason| rusqlite::Error::UserFunctionError(failed(reason).into()))?;
    }
    Ok(version.0 as i64)
}

/// Has SQLite look through each branch of a store.
fn check_integrity(path: &str) -> std::result::Result<(), Box<dyn std::error::Error>> {
    let store = Store::open(Path::new(path), OpenOptions::default())?;
    for branch in store.branches()? {
        let uri = format!("file:{}?vfs=maniac&mode=ro&branch={}", percent(path), percent(&branch.name));
        let found: String = Connection::open(uri)?.query_row("PRAGMA integrity_check(1)", [], |row| row.get(0))?;
        if found != "ok" {
            return Err(format!("branch \"{}\": {found}", branch.name).into());
        }
    }
    Ok(())
}

/// Fetches what of the store is in its bucket only, and gives how many bytes that was.
pub fn fetch(context: &Context<'_>) -> Result<i64> {
    check_writable(context, "maniac_fetch")?;
    let go_on = go_on(context)?;
    let progress = std::cell::RefCell::new(Progress::new("fetched"));
    let tell = |there, all| {
        progress.borrow_mut().tell(there, all);
        go_on()
    };
    on_store(context, |database| Ok(maniac_remote::fetch_rest(database.store().path(), &tell)? as i64))
}

/// `maniac_gc_remote(['dry run'])` removes what nothing in the bucket refers to, and gives that as a JSON object.
pub fn gc(context: &Context<'_>) -> Result<String> {
    let dry_run = match context.len() {
        0 => false,
        _ if context.get_raw(0) == ValueRef::Text(b"dry run") => true,
        _ => return Err(rusqlite::Error::UserFunctionError("maniac_gc_remote takes nothing, or 'dry run'".into())),
    };
    check_writable(context, "maniac_gc_remote")?;
    let go_on = go_on(context)?;
    let garbage = on_store(context, |database| Ok(maniac_remote::collect_garbage(database.store(), dry_run, &go_on)?))?;
    Ok(json!({"bytes": garbage.bytes, "objects": garbage.objects}).to_string())
}

/// `maniac_remote_verify()` checks and repairs the bucket, and returns the result as a JSON object.
pub fn verify(context: &Context<'_>) -> Result<String> {
    check_writable(context, "maniac_remote_verify")?;
    let go_on = go_on(context)?;
    let result = on_store(context, |database| Ok(maniac_remote::verify(database.store(), &go_on)?))?;
    Ok(json!({"checked": result.checked, "repaired": result.repaired, "reuploaded": result.reuploaded}).to_string())
}
