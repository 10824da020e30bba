//! Implements the functions for object storage. `catalog` describes each of them.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use maniac_disk::os::Os;
use maniac_remote::{
    Bucket, Comparison, Depth, History, HistoryKind, Lease, LeaseState, LeaseStatus, Milestone,
    RootState,
};
use maniac_store::{Remote, Store, time_text};
use rusqlite::types::ValueRef;
use serde_json::json;

use super::call::Call;
use super::integrity::check_restored;
use crate::errors::{VfsError, VfsResult};

/// Starts uploading to the URL, or stops for NULL. Returns the URL that is then in effect.
pub(crate) fn connect(call: &Call<'_>) -> VfsResult<Option<String>> {
    let url: Option<String> = call.get(0)?;
    let options = call.optional(1)?.unwrap_or_default();
    let replaces = call.flag(2, "replace")?;
    let store = &call.store()?;
    match &url {
        Some(url) => {
            maniac_remote::connect(store, url, &options, replaces, &call.should_continue())?
        }
        None => maniac_remote::disconnect(store)?,
    }
    Ok(store.upload_state().remote()?.map(|remote| remote.url))
}

/// Performs an action on the lease of a prefix, and returns its status as JSON.
pub(crate) fn lease(call: &Call<'_>) -> VfsResult<String> {
    let url: String = call.get(0)?;
    let store: String = call.get(1)?;
    let action: String = call.get(2)?;
    let store = std::path::absolute(store)
        .map_err(|_| VfsError::input("_maniac_remote_lease needs the path of a store"))?;
    let should_continue = call.should_continue();
    match (action.as_str(), Lease::find(&url, &store)) {
        ("acquire" | "request", _) => {
            let lease = Lease::open(&url, &call.optional(3)?.unwrap_or_default(), &store)?;
            // A request also asks the holder to hand the lease over.
            lease.acquire(action == "request", &should_continue)?;
        }
        ("release", Some(lease)) => lease.release()?,
        // Record that the store has just become the prefix's writer.
        ("confirm", Some(lease)) => lease.confirm_claim(&should_continue)?,
        // Compare the root with what the store has uploaded.
        ("check", Some(lease)) => lease.check_root(&should_continue)?,
        ("started", Some(lease)) => lease.reach(Milestone::Started),
        ("finished", Some(lease)) => lease.reach(Milestone::Finished),
        ("crashed", Some(lease)) => lease.reach(Milestone::Crashed),
        // Without a lease, there is only the status to report.
        ("release" | "confirm" | "check" | "status" | "started" | "finished" | "crashed", _) => (),
        _ => {
            return Err(VfsError::input(
                "the action must be 'acquire', 'request', 'confirm', 'check', 'status', 'started', \
                 'finished', 'crashed' or 'release'",
            ));
        }
    }

    let status =
        Lease::find(&url, &store).map_or_else(LeaseStatus::default, |lease| lease.status());
    let lease = match status.lease {
        LeaseState::Released => json!({"state": "released"}),
        LeaseState::Held => json!({"state": "held"}),
        LeaseState::Requested(by) => json!({"state": "requested", "by": by}),
        // Another process holds the lease for the same store directory.
        LeaseState::Shared => json!({"state": "shared"}),
        // The lease names an instance that has not yet shown that it runs.
        LeaseState::Waiting(by) => json!({"state": "waiting", "by": by}),
        LeaseState::Taken(by) => json!({"state": "taken", "by": by}),
    };
    let root = match status.root {
        // This process has not become the prefix's writer, so it has no root to compare with.
        RootState::Unclaimed => "unclaimed",
        RootState::Own => "own",
        // The root is missing, unreadable or older than the last one that this process wrote.
        RootState::Outdated => "outdated",
        // Another writer has replaced the root.
        RootState::Foreign => "foreign",
    };
    let status = json!({
        "lease": lease,
        "root": root,
        "root_checksum": status.root_checksum.map(checksum_text),
        "has_lost_writes": status.has_lost_writes,
        "unfinished_ms": status.unfinished_ms,
    });
    Ok(status.to_string())
}

fn checksum_text(checksum: u64) -> String {
    format!("{checksum:016x}")
}

/// Uploads the store in place of the history whose root has the given checksum.
pub(crate) fn replace_history(call: &Call<'_>) -> VfsResult<String> {
    let url: String = call.get(0)?;
    let root_checksum =
        u64::from_str_radix(&call.get::<String>(1)?, 16).map_err(VfsError::input)?;
    let kind = match call.get::<String>(2)?.as_str() {
        "replaced" => HistoryKind::Replaced,
        "diverged" => HistoryKind::Diverged,
        _ => return Err(VfsError::input("the kind must be 'replaced' or 'diverged'")),
    };
    let options = call.optional(3)?.unwrap_or_default();
    let should_continue = call.should_continue();
    let store = call.store()?;
    maniac_remote::replace_history(
        &store,
        &url,
        &options,
        root_checksum,
        kind,
        &should_continue,
    )?;
    Ok(url)
}

pub(crate) fn acknowledge(call: &Call<'_>) -> VfsResult<i64> {
    let (url, options) = bucket(call)?;
    Ok(maniac_remote::acknowledge(&url, &options, &call.should_continue())? as i64)
}

pub(crate) fn remembered(call: &Call<'_>) -> VfsResult<Option<String>> {
    let store: String = call.get(0)?;
    let remote = Remote::read(&Os, Path::new(&store));
    Ok(remote.map(|remote| json!({"url": remote.url, "options": remote.options}).to_string()))
}

pub(crate) fn check(call: &Call<'_>) -> VfsResult<String> {
    let (url, options) = bucket(call)?;
    Ok(Bucket::open(&url, &options)?.url().to_owned())
}

pub(crate) fn probe(call: &Call<'_>) -> VfsResult<String> {
    let (url, options) = bucket(call)?;
    let bucket = Bucket::open(&url, &options)?;
    let warnings = maniac_remote::probe(&bucket, &call.should_continue())?;
    Ok(json!({"single_writer": bucket.has_single_writer(), "warnings": warnings}).to_string())
}

pub(crate) fn last_writer(call: &Call<'_>) -> VfsResult<i64> {
    let url: String = call.get(0)?;
    let store: String = call.get(1)?;
    let bucket = Bucket::open(&url, &call.optional(2)?.unwrap_or_default())?;
    let is_last_writer =
        maniac_remote::is_last_writer(&bucket, Path::new(&store), &call.should_continue())?;
    Ok(is_last_writer.into())
}

pub(crate) fn is_writer(call: &Call<'_>) -> VfsResult<bool> {
    let (url, options) = bucket(call)?;
    let bucket = Bucket::open(&url, &options)?;
    Ok(maniac_remote::is_writer(
        &bucket,
        call.store()?.path(),
        &call.should_continue(),
    )?)
}

pub(crate) fn is_fenced(call: &Call<'_>) -> VfsResult<bool> {
    let progress = call.store()?.upload_state().progress()?;
    // In `last_error`, a corruption of the bucket takes precedence, so fencing is then not the
    // reported error.
    Ok(progress.is_fenced && progress.error.is_some() && progress.corruption.is_none())
}

pub(crate) fn compare(call: &Call<'_>) -> VfsResult<String> {
    let (url, options) = bucket(call)?;
    let comparison =
        maniac_remote::compare(&call.store()?, &url, &options, &call.should_continue())?;
    let name = match comparison {
        Comparison::Equal => "equal",
        Comparison::Ahead => "ahead",
        Comparison::Behind => "behind",
        Comparison::Diverged => "diverged",
        Comparison::Unrelated => "unrelated",
    };
    Ok(name.to_owned())
}

pub(crate) fn upload_diverged(call: &Call<'_>) -> VfsResult<String> {
    let (url, options) = bucket(call)?;
    let (url, uploaded) =
        maniac_remote::upload_diverged(&call.store()?, &url, &options, &call.should_continue())?;
    Ok(json!({"url": url, "uploaded": uploaded}).to_string())
}

pub(crate) fn histories(call: &Call<'_>) -> VfsResult<String> {
    let (url, options) = bucket(call)?;
    let describe = |history: History| {
        let is_diverged = history.kind == HistoryKind::Diverged;
        json!({
            "url": history.url,
            "kind": history.kind.name(),
            "version": history.newest.map(|(version, _)| version.0),
            "committed_at": history.newest.map(|(_, time_ms)| time_text(time_ms)),
            "oldest_version": history.oldest.map(|version| version.0),
            "root_checksum": history.root_checksum.map(checksum_text),
            "key_id": history.key_id.map(|id| format!("{id:016x}")),
            "acknowledged": is_diverged.then_some(history.is_acknowledged),
        })
    };
    let histories = maniac_remote::histories(&url, &options, &call.should_continue())?;
    Ok(serde_json::Value::from_iter(histories.into_iter().map(describe)).to_string())
}

/// Reads a bucket's URL and options from the first two arguments.
fn bucket(call: &Call<'_>) -> VfsResult<(String, String)> {
    Ok((call.get(0)?, call.optional(1)?.unwrap_or_default()))
}

/// Waits until a version, or for NULL the head, is uploaded. Returns the newest uploaded version.
pub(crate) fn wait(call: &Call<'_>) -> VfsResult<i64> {
    let at = match call.raw(0) {
        ValueRef::Null => None,
        _ => Some(call.point(0)?),
    };
    let timeout = call.timeout(1)?;
    let report = call.progress("uploaded");
    call.with_database(|database| {
        let store = database.store();
        let head = store.refresh()?;
        let version = match at {
            Some(at) => at.version(store, database.branch())?,
            None => head,
        };
        if version > head {
            // Another node may have committed it, so catch up before refusing.
            // An age of zero waits for everything that the cluster has committed before the call.
            store.replication_target().read_within(Duration::ZERO)?;
            let head = store.refresh()?;
            if version > head {
                let message =
                    format!("version {version} is not committed: the newest one is {head}");
                return Err(VfsError::input(message));
            }
        }
        let uploaded =
            maniac_remote::wait(store, version, timeout, &|| report_transfer(store, &report))?;
        Ok(uploaded.0 as i64)
    })
}

pub(crate) fn restore(call: &Call<'_>) -> VfsResult<i64> {
    let url: String = call.get(0)?;
    let path: String = call.get(1)?;
    let at = call.version_ref(2)?;
    let options = call.optional(3)?.unwrap_or_default();
    let report = call.progress("restored");
    let version = maniac_remote::restore(&url, &options, Path::new(&path), at.as_ref(), &report)?;
    if maniac_remote::asks_for_integrity_check(&options) {
        check_restored(&path)?;
    }
    Ok(version.0 as i64)
}

pub(crate) fn fetch(call: &Call<'_>) -> VfsResult<i64> {
    let report = call.progress("fetched");
    Ok(maniac_remote::fetch_rest(call.store()?.path(), &report)? as i64)
}

pub(crate) fn gc(call: &Call<'_>) -> VfsResult<String> {
    let dry_run = call.flag(0, "dry run")?;
    let garbage = maniac_remote::collect_garbage(&call.store()?, dry_run, &call.should_continue())?;
    Ok(json!({"bytes": garbage.bytes, "objects": garbage.objects}).to_string())
}

pub(crate) fn verify(call: &Call<'_>) -> VfsResult<String> {
    let is_quick = call.flag(0, "quick")?;
    let depth = if is_quick { Depth::Quick } else { Depth::Full };
    let report = call.progress("verified");
    let store = &call.store()?;
    let result = maniac_remote::verify(store, depth, &|| report_transfer(store, &report))?;
    let summary = json!({
        "checked": result.checked,
        "repaired": result.repaired,
        "reuploaded": result.reuploaded,
    });
    Ok(summary.to_string())
}

/// Shows the progress of the running upload or verification. Returns false after an interrupt.
fn report_transfer(store: &Arc<Store>, report: maniac_remote::Progress<'_>) -> bool {
    let (done, total) = maniac_remote::transfer_progress(store);
    report(done, total)
}
