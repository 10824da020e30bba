//! Implements the functions for object storage. `catalog` describes each of them.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use maniac_base::duration;
use maniac_remote::{Bucket, Comparison, Depth, History, Lease, LeaseState};
use maniac_store::{Store, time_text};
use rusqlite::Result;
use rusqlite::functions::Context;
use rusqlite::types::ValueRef;
use serde_json::json;

use super::caller::{flag, optional, point, progress, should_continue, version_ref, with_store};
use super::integrity::check_restored;
use crate::errors::{VfsError, invalid_call, sql};

pub fn connect(context: &Context<'_>) -> Result<Option<String>> {
    let url: Option<String> = context.get(0)?;
    let options = optional(context, 1)?.unwrap_or_default();
    let replaces = flag(context, 2, "replace", "the third argument of maniac_remote can only be 'replace'")?;
    let should_continue = should_continue(context)?;
    with_store(context, |database| {
        match &url {
            Some(url) => maniac_remote::connect(database.store(), url, &options, replaces, &should_continue)?,
            None => maniac_remote::disconnect(database.store())?,
        }
        Ok(database.store().upload_state().remote()?.map(|remote| remote.url))
    })
}

pub fn lease(context: &Context<'_>) -> Result<String> {
    let (url, store, action): (String, String, String) = (context.get(0)?, context.get(1)?, context.get(2)?);
    let store =
        std::path::absolute(store).map_err(|_| invalid_call("_maniac_remote_lease needs the path of a store"))?;
    match action.as_str() {
        "acquire" | "request" => {
            let lease = Lease::open(&url, &optional(context, 3)?.unwrap_or_default(), &store).map_err(sql)?;
            lease.acquire(action == "request", &should_continue(context)?).map_err(sql)?;
        }
        "release" => Lease::find(&url, &store).map_or(Ok(()), |lease| lease.release()).map_err(sql)?,
        "status" => (),
        _ => return Err(invalid_call("the action must be 'acquire', 'request', 'status' or 'release'")),
    }
    let state = match Lease::find(&url, &store).map_or(LeaseState::Released, |lease| lease.state()) {
        LeaseState::Released => json!({"state": "released"}),
        LeaseState::Held => json!({"state": "held"}),
        LeaseState::Requested(by) => json!({"state": "requested", "by": by}),
        LeaseState::Shared => json!({"state": "shared"}),
        LeaseState::Taken(by, timeout) => json!({"state": "taken", "by": by, "timeout_ms": timeout.as_millis() as u64}),
    };
    Ok(state.to_string())
}

pub fn check(context: &Context<'_>) -> Result<String> {
    let (url, options) = bucket(context)?;
    Ok(Bucket::open(&url, &options).map_err(sql)?.url().to_owned())
}

pub fn probe(context: &Context<'_>) -> Result<String> {
    let (url, options) = bucket(context)?;
    let bucket = Bucket::open(&url, &options).map_err(sql)?;
    let warnings = maniac_remote::probe(&bucket, &should_continue(context)?).map_err(sql)?;
    Ok(json!({"single_writer": bucket.has_single_writer(), "warnings": warnings}).to_string())
}

pub fn last_writer(context: &Context<'_>) -> Result<i64> {
    let (url, store): (String, String) = (context.get(0)?, context.get(1)?);
    let bucket = Bucket::open(&url, &optional(context, 2)?.unwrap_or_default()).map_err(sql)?;
    maniac_remote::is_last_writer(&bucket, Path::new(&store), &should_continue(context)?).map(i64::from).map_err(sql)
}

pub fn compare(context: &Context<'_>) -> Result<String> {
    let ((url, options), should_continue) = (bucket(context)?, should_continue(context)?);
    let comparison = with_store(context, |database| {
        Ok(maniac_remote::compare(database.store(), &url, &options, &should_continue)?)
    })?;
    let name = match comparison {
        Comparison::Equal => "equal",
        Comparison::Ahead => "ahead",
        Comparison::Behind => "behind",
        Comparison::Diverged => "diverged",
        Comparison::Unrelated => "unrelated",
    };
    Ok(name.to_owned())
}

pub fn aside(context: &Context<'_>) -> Result<String> {
    let ((url, options), should_continue) = (bucket(context)?, should_continue(context)?);
    let (url, uploaded) = with_store(context, |database| {
        Ok(maniac_remote::upload_aside(database.store(), &url, &options, &should_continue)?)
    })?;
    Ok(json!({"url": url, "uploaded": uploaded}).to_string())
}

pub fn histories(context: &Context<'_>) -> Result<String> {
    let (url, options) = bucket(context)?;
    let describe = |History { url, kind, newest, key_id }| {
        let (version, time) = newest.map(|(version, time_ms)| (version.0, time_text(time_ms))).unzip();
        let key_id = key_id.map(|id| format!("{id:016x}"));
        json!({"url": url, "kind": kind, "version": version, "committed_at": time, "key_id": key_id})
    };
    let all = maniac_remote::histories(&url, &options, &should_continue(context)?).map_err(sql)?;
    Ok(serde_json::Value::from_iter(all.into_iter().map(describe)).to_string())
}

/// Reads a bucket's URL and options from the first two arguments.
fn bucket(context: &Context<'_>) -> Result<(String, String)> {
    Ok((context.get(0)?, optional(context, 1)?.unwrap_or_default()))
}

pub fn wait(context: &Context<'_>) -> Result<i64> {
    let given =
        |index| (index < context.len()).then(|| context.get_raw(index)).filter(|value| *value != ValueRef::Null);
    let at = given(0).map(|_| point(context, 0)).transpose()?;
    let timeout = match given(1) {
        None => Duration::MAX,
        Some(ValueRef::Text(_)) => {
            duration::parse_option("timeout", &context.get::<String>(1)?, Duration::ZERO).map_err(invalid_call)?
        }
        Some(_) => return Err(invalid_call("timeout must be a duration with a unit, such as '5 seconds'")),
    };
    let report = progress(context, "uploaded")?;
    with_store(context, |database| {
        let store = database.store();
        let head = store.refresh()?;
        let version = at.map_or(Ok(head), |at| at.version(store, database.branch()))?;
        if version > head {
            // Another node may have committed it.
            store.replication_target().read_within(Duration::ZERO)?;
            let head = store.refresh()?;
            if version > head {
                let message = format!("version {version} is not committed: the newest one is {head}");
                return Err(VfsError::input(message));
            }
        }
        Ok(maniac_remote::wait(store, version, timeout, &|| report_transfer(store, &report))?.0 as i64)
    })
}

pub fn restore(context: &Context<'_>) -> Result<i64> {
    let (url, path): (String, String) = (context.get(0)?, context.get(1)?);
    let at = if context.len() > 2 { version_ref(context.get_raw(2)).transpose()? } else { None };
    let options = optional(context, 3)?.unwrap_or_default();
    let report = progress(context, "restored")?;
    let version = maniac_remote::restore(&url, &options, Path::new(&path), at.as_ref(), &report).map_err(sql)?;
    if maniac_remote::asks_for_integrity_check(&options) {
        check_restored(&path).map_err(sql)?;
    }
    Ok(version.0 as i64)
}

pub fn fetch(context: &Context<'_>) -> Result<i64> {
    let report = progress(context, "fetched")?;
    with_store(context, |database| Ok(maniac_remote::fetch_rest(database.store().path(), &report)? as i64))
}

pub fn gc(context: &Context<'_>) -> Result<String> {
    let dry_run = flag(context, 0, "dry run", "maniac_gc_remote takes no argument, or 'dry run'")?;
    let should_continue = should_continue(context)?;
    let garbage = with_store(context, |database| {
        Ok(maniac_remote::collect_garbage(database.store(), dry_run, &should_continue)?)
    })?;
    Ok(json!({"bytes": garbage.bytes, "objects": garbage.objects}).to_string())
}

pub fn verify(context: &Context<'_>) -> Result<String> {
    let is_quick = flag(context, 0, "quick", "maniac_remote_verify takes no argument, or 'quick'")?;
    let depth = if is_quick { Depth::Quick } else { Depth::Full };
    let report = progress(context, "verified")?;
    let result = with_store(context, |database| {
        let store = database.store();
        Ok(maniac_remote::verify(store, depth, &|| report_transfer(store, &report))?)
    })?;
    Ok(json!({"checked": result.checked, "repaired": result.repaired, "reuploaded": result.reuploaded}).to_string())
}

fn report_transfer(store: &Arc<Store>, report: maniac_remote::Progress<'_>) -> bool {
    let (done, total) = maniac_remote::transfer_progress(store);
    report(done, total)
}
