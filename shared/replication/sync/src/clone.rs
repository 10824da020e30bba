//! Creates a store from an origin.
//!
//! The commits are fetched into the tracking branch, which `main` then takes over.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use maniac_base::{BranchId, Version};
use maniac_connection::{BranchWriter, Process};
use maniac_crypto::{GivenKey, KeyChoice};
use maniac_disk::Disk;
use maniac_disk::os::Os;
use maniac_remote::ShouldContinue;
use maniac_store::{OpenOptions, Store, Task, TaskLock, check_staging};

use crate::error::{Result, SyncError};
use crate::format::commit_name;
use crate::location::OriginLocation;
use crate::objects::{Progress, check_key, read_header};
use crate::origin::Origin;

/// The extension of the directory in which a clone is made.
const UNFINISHED: &str = "cloning";

/// Creates a store at `path` with the origin's content, and returns the version of `main`. The
/// store appears only when it is complete. It is encrypted if the origin is.
///
/// # Errors
/// `Exists`, `Empty`, `Mismatch` for a wrong key, or an error of [`Origin::fetch`].
pub fn clone(
    process: &Arc<Process>,
    location: OriginLocation,
    path: &Path,
    should_continue: ShouldContinue<'_>,
    progress: Progress<'_>,
) -> Result<Version> {
    // Rebuilding the path from its components removes a trailing slash.
    let path = &std::path::absolute(path.components().as_path())
        .map_err(SyncError::io(path, "resolve"))?;
    let exists = || SyncError::Exists { path: path.clone() };
    if path.exists() {
        return Err(exists());
    }

    // The first commit's header shows that this is an origin, and which key it needs.
    let Some(first) = read_header(&location, &commit_name(1), should_continue)? else {
        if maniac_remote::has_backup(&location.bucket, should_continue)? {
            return Err(SyncError::mismatch(
                location.url(),
                "has a backup, and not an origin: use maniac_restore",
            ));
        }
        return Err(SyncError::Empty {
            url: location.url().to_owned(),
        });
    };
    // Without the option `keyfile`, the key comes from the environment.
    let key = location.key(&KeyChoice::Ambient)?;
    check_key(location.url(), &first, key.as_ref().map(|given| &given.key))?;

    // Make the clone under another name. Remove an earlier attempt, unless it is still running.
    let unfinished = path.with_added_extension(UNFINISHED);
    if unfinished.exists() {
        // Make sure that the directory may be removed.
        check_staging(&Os, &unfinished)?;
        if TaskLock::is_taken(&Os, &unfinished, Task::Sync).unwrap_or(false) {
            return Err(exists());
        }
        std::fs::remove_dir_all(&unfinished).map_err(SyncError::io(&unfinished, "remove"))?;
    }
    Os.create_directory_for(&unfinished, location.bucket.access_for_copy(path))
        .map_err(SyncError::io(&unfinished, "create"))?;
    let filled = fill(
        process,
        location,
        &unfinished,
        key.as_ref(),
        should_continue,
        progress,
    );
    let version = match filled {
        Ok(version) => version,
        Err(error) => {
            // If this fails too, the next attempt removes the directory.
            let _ = std::fs::remove_dir_all(&unfinished);
            return Err(error);
        }
    };

    Os.rename(&unfinished, path)
        .map_err(SyncError::io(path, "create"))?;
    Os.sync_directory(path.parent().unwrap_or(path))
        .map_err(SyncError::io(path, "create"))?;
    Ok(version)
}

/// Creates a store at `path`, and fetches the origin's content into its `main`.
fn fill(
    process: &Arc<Process>,
    location: OriginLocation,
    path: &Path,
    key: Option<&GivenKey>,
    should_continue: ShouldContinue<'_>,
    progress: Progress<'_>,
) -> Result<Version> {
    // No background work may outlive the directory's name, so never let any become due.
    let options = OpenOptions {
        create: true,
        limits: maniac_store::Limits::NEVER,
        ..OpenOptions::default()
    };
    let store = Store::open_with(
        path,
        options,
        key.map_or(&KeyChoice::None, |given| &given.choice),
    )?;
    let origin = Origin::open(process, &store, location, should_continue, progress)?;
    // `true` creates the tracking branch.
    origin.start_tracking(true)?;
    origin.fetch_snapshot()?;
    let tracking = origin.fetch()?;
    // Nobody else uses the new store, so the lock needs no timeout and no cancellation.
    Ok(
        BranchWriter::lock(process, &store, BranchId::MAIN, Duration::ZERO, &|| false)?
            .fast_forward(&tracking.snapshot)?,
    )
}
