//! Implements `maniac_erase`, and lists the places that may still hold erased data.

use std::sync::Arc;

use maniac_base::Version;
use maniac_store::{ErasurePlan, Holder, Store, StoreError, VersionRef};
use rusqlite::types::ValueRef;
use serde_json::{Value, json};

use super::call::Call;
use super::drill::remove_abandoned_copy;
use super::vacuumed::{is_vacuumed, last_vacuum};
use crate::errors::{VfsError, VfsResult};

pub(crate) fn erase(call: &Call<'_>) -> VfsResult<String> {
    let keeps_holders = call.raw(1) == "keep holders".into();
    let dry_run = !keeps_holders && call.flag(1, "dry run")?;
    // NULL is an error, because a failed lookup must not erase everything.
    let missing =
        || VfsError::input("maniac_erase needs a version, a time, a tag or 'all history'");
    let before = match call.raw(0) {
        ValueRef::Text(b"all history") => None,
        _ => Some(call.version_ref(0)?.ok_or_else(missing)?),
    };
    if !call.db.is_autocommit() {
        return Err(VfsError::input(
            "maniac_erase cannot run inside a transaction",
        ));
    }
    call.with_database(|database| {
        let store = database.store();
        // This is the oldest version that is kept. For all history, that is the head.
        let first = match before {
            None => store.refresh()?,
            Some(VersionRef::Version(version)) => version,
            Some(other) => store
                .refs()
                .resolve(database.branch(), other.into_bound())?,
        };
        let should_continue = call.should_continue();
        let (mut plan, mut diverged) = maniac_remote::erase(store, first, true, &should_continue)?;
        let unvacuumed = unvacuumed_branches(store, first)?;
        if !dry_run {
            if !keeps_holders {
                refuse(
                    holders(&plan, &diverged),
                    "Or else keep them, with --keep-holders or 'keep holders'",
                )?;
            }
            refuse(
                unvacuumed.clone(),
                "SQLite leaves deleted rows in that space",
            )?;
            (plan, diverged) = maniac_remote::erase(store, first, false, &should_continue)?;
        }

        // List every place that may still hold the erased data.
        let mut remaining = holders(&plan, &diverged);
        remaining.extend(unvacuumed);
        // `maniac_verify` restores a copy into the store's directory, which has the old history.
        if !dry_run && !remove_abandoned_copy(store)? {
            let remedy = "its copy is removed when it ends";
            remaining.push(item("verification", "running", remedy));
        }
        remaining.extend(in_store(store)?);
        remaining.extend(elsewhere(store)?);

        let bucket = store.upload_state().remote()?.map(|remote| remote.url);
        let summary = json!({
            "before": first.0,
            "erased": !dry_run,
            "bucket": bucket,
            "remaining": remaining,
        });
        Ok(summary.to_string())
    })
}

fn item(kind: &str, name: &str, remedy: &str) -> Value {
    json!({"kind": kind, "name": name, "remedy": remedy})
}

fn holder(holder: &Holder) -> Value {
    let remedy = if holder.is_dropped {
        "it is dropped, but kept versions include it: erase all history"
    } else {
        "drop it, and then erase all history"
    };
    item(holder.kind, &holder.name, remedy)
}

/// Lists what keeps older versions in the store and in its bucket, whatever is erased.
fn holders(plan: &ErasurePlan, diverged: &[String]) -> Vec<Value> {
    let mut items = Vec::from_iter(plan.holders.iter().map(holder));
    for url in diverged {
        let remedy = "delete this folder if you need none of its commits";
        items.push(item("diverged history", url, remedy));
    }
    items
}

/// Lists the branches whose free space may have deleted rows at `first`, the oldest kept version.
fn unvacuumed_branches(store: &Arc<Store>, first: Version) -> VfsResult<Vec<Value>> {
    let mut items = Vec::new();
    // A younger branch starts from a kept version, or else is a holder.
    for branch in store
        .refs()
        .branches()?
        .iter()
        .filter(|branch| branch.fork <= first)
    {
        let snapshot = store.snapshot(branch.id, first.min(branch.head))?;
        if is_vacuumed(&snapshot)? {
            continue;
        }
        let mut remedy = "run VACUUM, and then erase the history before it".to_owned();
        if let Some(version) = last_vacuum(&snapshot)? {
            remedy += &format!(
                ". If the data was deleted before the VACUUM of version {version}, erase before that version"
            );
        }
        items.push(item("free space", &branch.name, &remedy));
    }
    Ok(items)
}

/// Fails if there are `items`, because erased data would remain in them.
fn refuse(items: Vec<Value>, advice: &str) -> VfsResult<()> {
    if items.is_empty() {
        return Ok(());
    }
    let describe = |item: &Value| {
        let [kind, name, remedy] =
            ["kind", "name", "remedy"].map(|key| item[key].as_str().unwrap_or_default());
        format!("{kind} ({name}): {remedy}")
    };
    let places = Vec::from_iter(items.iter().map(describe));
    Err(VfsError::input(format!(
        "nothing was erased, because old data would remain in {}. {advice}",
        places.join("; ")
    )))
}

/// Lists the places in the store, and beside its followed file, that may still hold erased data.
fn in_store(store: &Arc<Store>) -> VfsResult<Vec<Value>> {
    let mut items = Vec::new();
    if let Some(file) = store.followed_file().path()? {
        for (suffix, remedy) in [
            ("-wal", "run PRAGMA wal_checkpoint(TRUNCATE)"),
            ("-journal", "use journal_mode = DELETE"),
        ] {
            let path = format!("{}{suffix}", file.display());
            if store
                .disk()
                .stat(path.as_ref())
                .is_ok_and(|stat| stat.length > 0)
            {
                items.push(item("journal", &path, remedy));
            }
        }
    }

    let log = store.path().join("log");
    let names = store
        .disk()
        .list(&log)
        .map_err(StoreError::io(&log, "list"))?;
    for name in &names {
        let path = log.join(name);
        // A file with this extension is a write that was never completed.
        if path.extension().is_some_and(|extension| extension == "new") {
            items.push(item(
                "unfinished write",
                &path.to_string_lossy(),
                "delete it while the store is closed",
            ));
        }
    }
    Ok(items)
}

/// Lists the copies that the store cannot examine. Most of them are not registered with it.
fn elsewhere(store: &Store) -> VfsResult<Vec<Value>> {
    let mut items = Vec::new();
    match (store.upload_state().remote()?, store.upload_state().last_url()?) {
        // A bucket in the file system keeps no old versions of its objects.
        (Some(remote), _) if remote.url.starts_with("file:") => (),
        (Some(remote), _) => items.push(item(
            "object versions",
            &remote.url,
            "if the bucket has versioning or soft deletion, purge its old versions and unfinished uploads",
        )),
        (None, Some(url)) => items.push(item("former bucket", &url, "delete it")),
        (None, None) => (),
    }
    let upload_url = store.upload_state().last_url()?;
    if let Some(url) =
        maniac_remote::restored_from(store.path()).filter(|url| Some(url) != upload_url.as_ref())
    {
        items.push(item(
            "source of the restore",
            &url,
            "erase the store that uploads there, or delete it",
        ));
    }
    // This file exists if the store has an origin, to which it pushes as a clone.
    if store.disk().stat(&store.path().join("SYNC")).is_ok() {
        items.push(item(
            "origin",
            "see maniac_origin",
            "it has every pushed commit: replace it with a new origin",
        ));
    }
    items.extend([
        item(
            "mirrors",
            "if any",
            "create DuckDB files again, and call maniac_erase for mirrors in lakes",
        ),
        item(
            "clones and copies",
            "if any",
            "erase or delete clones, backups, exports, restored stores and other users' caches",
        ),
        item(
            "published events",
            "if any",
            "delete them at their destination",
        ),
    ]);
    Ok(items)
}
