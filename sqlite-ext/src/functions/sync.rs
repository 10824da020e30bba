//! Implements the functions for clones. `catalog` describes each of them.

use std::time::Duration;

use maniac_base::{BranchId, duration};
use maniac_merge::{MergeError, Options, SyncWarning};
use maniac_sqlite_host::Branch;
use maniac_sync::{Origin, OriginLocation, SyncError, Transfer};

use super::call::Call;
use super::merge::{report, to_json};
use super::progress::ProgressDisplay;
use super::transfer::check_is_path;
use crate::background_thread::BackgroundThread;
use crate::connection::with_session;
use crate::errors::{VfsError, VfsResult};
use crate::vfs::PROCESS;

const MIN_INTERVAL: Duration = Duration::from_millis(10);

fn progress(verb: &'static str) -> impl Fn(u64, u64) {
    let bar = ProgressDisplay::new(verb);
    move |done, total| bar.report(done, total)
}

pub(crate) fn clone(call: &Call<'_>) -> VfsResult<i64> {
    let url: String = call.get(0)?;
    let path: String = call.get(1)?;
    let options = call.optional(2)?;
    check_is_path(&path)?;
    let location = OriginLocation::new(&url, &options.unwrap_or_default())?;
    let version = maniac_sync::clone(
        &PROCESS,
        location,
        path.as_ref(),
        &call.should_continue(),
        &progress("cloned"),
    );
    Ok(version?.0 as i64)
}

pub(crate) fn pull(call: &Call<'_>) -> VfsResult<String> {
    let words = call.optional(0)?;
    let renames = call.optional(1)?;
    let branch = call.branch()?;
    let options = Options::parse(words.as_deref())?.with_renames(renames.as_deref())?;
    let main = only_main(branch)?;
    let should_continue = call.should_continue();
    let progress = progress("pulled");
    let origin = Origin::open(
        &PROCESS,
        &main.store,
        OriginLocation::of(&main.store)?,
        &should_continue,
        &progress,
    )?;
    let merged = maniac_merge::pull(call.db, &main, &origin, &options)?;
    let mut summary = report(call.db, merged)?;
    let Transfer { commits, bytes } = origin.transfer();
    summary.extend([("fetched", commits.into()), ("bytes", bytes.into())]);
    Ok(to_json(summary))
}

pub(crate) fn push(call: &Call<'_>) -> VfsResult<String> {
    let url = call.optional(0)?;
    let options = call.optional(1)?;
    if url.is_none() && options.is_some() {
        return Err(VfsError::input(
            "maniac_push takes options only together with a URL",
        ));
    }
    let branch = call.branch()?;
    let main = only_main(branch)?;
    let should_continue = call.should_continue();
    let progress = progress("pushed");
    let location = match &url {
        Some(url) => OriginLocation::new(url, &options.unwrap_or_default())?,
        None => OriginLocation::of(&main.store)?,
    };
    let origin = Origin::open(&PROCESS, &main.store, location, &should_continue, &progress)?;

    // A URL sets the origin. That is the time to warn of tables that will conflict between clones.
    let mut warnings = Vec::new();
    if url.is_some() {
        warnings = maniac_merge::sync_check(&main.head()?)?;
        // Save the location as the store's origin, which fails if it has other content.
        origin.adopt()?;
    }

    let pushed = maniac_merge::push(&main, &origin)?;
    let mut summary = vec![
        ("pushed", pushed.into()),
        ("bytes", origin.transfer().bytes.into()),
    ];
    if !warnings.is_empty() {
        let describe = |warning: SyncWarning| {
            format!("{}: {} {}", warning.target, warning.problem, warning.remedy)
        };
        summary.push(("warnings", warnings.into_iter().map(describe).collect()));
    }
    Ok(to_json(summary))
}

/// Starts or replaces this connection's sync thread, or stops it for a NULL interval.
pub(crate) fn background(call: &Call<'_>) -> VfsResult<Option<String>> {
    let interval = call.optional(0)?;
    let words = call.optional(1)?;
    let branch = call.branch()?;
    let options = Options::parse(words.as_deref())?;
    if options.is_dry_run {
        return Err(VfsError::input(
            "maniac_sync has no dry run; use maniac_pull('dry run')",
        ));
    }
    let thread = match &interval {
        Some(text) => {
            let interval =
                duration::parse_option("interval", text, MIN_INTERVAL).map_err(VfsError::input)?;
            Some(start(interval, only_main(branch)?, options)?)
        }
        None => None,
    };
    let previous_thread = with_session(call.db, |session| {
        Ok(std::mem::replace(&mut session.background_sync, thread))
    })?;
    // This stops the previous thread, and waits for its end.
    drop(previous_thread);
    Ok(interval)
}

fn only_main(branch: Branch) -> VfsResult<Branch> {
    match branch.id {
        BranchId::MAIN => Ok(branch),
        _ => Err(VfsError::input(
            "only the main branch is pushed and pulled: open it, or merge this branch into it",
        )),
    }
}

/// Starts a thread that pulls and pushes at an interval.
fn start(interval: Duration, main: Branch, options: Options) -> VfsResult<BackgroundThread> {
    // Fail now, and not in the thread, if the store has no origin.
    OriginLocation::of(&main.store)?;
    BackgroundThread::spawn("maniac-sync", move |control| {
        let mut has_failed = false;
        while control.should_continue() {
            let error = maniac_merge::sync(&main, &options, &|| control.should_continue()).err();
            // Another clone has pushed since the pull, which the next round resolves.
            let is_race = matches!(error, Some(MergeError::Sync(SyncError::PullFirst { .. })));
            if is_race {
                tracing::debug!("another clone has pushed first; retrying");
            } else if let Some(error) = &error
                && control.should_continue()
                && !has_failed
            {
                // Log only the first of consecutive failures.
                tracing::error!(kind = ?error.kind(), "a background sync failed; retrying");
            }
            has_failed = error.is_some() && !is_race;
            *control.last_error.lock() = error.map(|error| VfsError::from(error).labelled());
            control.sleep(interval);
        }
    })
}
