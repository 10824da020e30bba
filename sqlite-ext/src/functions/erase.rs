//! Implements `maniac_erase`, and lists the places that may still hold erased data.

use std::sync::Arc;

use maniac_base::{BranchId, PageNo, PageSource, Version};
use maniac_store::{Holder, Store, StoreError, VersionRef};
use rusqlite::types::ValueRef;
use serde_json::{Value, json};

use super::call::Call;
use super::drill::remove_abandoned_copy;
use crate::errors::{VfsError, VfsResult};

/// The offset of the number of free pages in SQLite's header.
const FREELIST_COUNT: usize = 36;

pub(crate) fn erase(call: &Call<'_>) -> VfsResult<String> {
    let dry_run = call.flag(1, "dry run")?;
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
            Some(other) => store.refs().resolve(database.branch(), other)?,
        };
        let should_continue = call.should_continue();
        let (plan, diverged) = maniac_remote::erase(store, first, dry_run, &should_continue)?;

        // List every place that may still hold the erased data.
        let mut remaining = Vec::from_iter(plan.holders.iter().map(holder));
        for url in &diverged {
            let remedy = "delete this folder if you need none of its commits";
            remaining.push(item("diverged history", url, remedy));
        }
        // `maniac_verify` restores a copy into the store's directory, which has the old history.
        if !dry_run && !remove_abandoned_copy(store)? {
            let remedy = "its copy is removed when it ends";
            remaining.push(item("verification", "running", remedy));
        }
        remaining.extend(in_store(store, first)?);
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

/// Lists the places in the store, and beside its followed file, that may still hold erased data.
/// `first` is the oldest version that is kept.
fn in_store(store: &Arc<Store>, first: Version) -> VfsResult<Vec<Value>> {
    let snapshot = store.snapshot(BranchId::MAIN, first)?;
    let mut free_pages = [0; 4];
    let mut items = Vec::new();
    if snapshot.page_count() > 0 {
        snapshot
            .read(PageNo(1), FREELIST_COUNT, &mut free_pages)
            .map_err(|error| VfsError::new(maniac_base::Kind::Corrupt, error.to_string()))?;
    }
    let remedy = "unless the rows were deleted with secure_delete on, run VACUUM, and then erase all history";
    items.push(item(
        "free space",
        &format!(
            "{} free pages, and the gaps in other pages",
            u32::from_be_bytes(free_pages)
        ),
        remedy,
    ));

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
            "create DuckDB files again, and expire the snapshots of lakes",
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
