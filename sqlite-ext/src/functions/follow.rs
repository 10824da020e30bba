//! Implements `maniac_follow` and `_maniac_store_of`, the functions for the plain SQLite files that
//! a store [follows](maniac_follow).

use std::path::Path;
use std::time::Duration;

use maniac_base::BranchId;
use maniac_disk::os::path_from_bytes;
use maniac_follow::{FileCapture, OtherContent, Phase};
use rusqlite::types::{Value, ValueRef};

use super::call::Call;
use super::progress::ProgressDisplay;
use super::transfer::check_is_path;
use crate::connection::with_session;
use crate::errors::{VfsError, VfsResult};

/// The call fails if the capture does no work for this long.
const TIMEOUT: Duration = Duration::from_secs(60);

/// Returns the path of the store beside a plain file, or NULL if there is none. The file itself
/// need not exist, so that the store of a lost file is found. A path that is not UTF-8 is a blob.
pub(crate) fn store_of(call: &Call<'_>) -> VfsResult<Value> {
    // With `new`, the path is returned even if no store exists there yet.
    let is_new = call.flag(1, "new")?;
    let file = path_from_bytes(call.raw(0).as_bytes().map_err(VfsError::input)?);
    let store = maniac_follow::default_store(file);
    if !is_new && (file.is_dir() || !store.is_dir()) {
        return Ok(Value::Null);
    }
    match store.into_os_string().into_string() {
        Ok(path) => Ok(Value::Text(path)),
        Err(path) => Ok(Value::Blob(path.into_encoded_bytes())),
    }
}

pub(crate) fn equal_version(call: &Call<'_>) -> VfsResult<Option<i64>> {
    let file: String = call.get(0)?;
    let version = maniac_follow::equal_version(&call.store()?, Path::new(&file))?;
    Ok(version.map(|version| version.0 as i64))
}

pub(crate) fn waive_min_free(_: &Call<'_>) -> VfsResult<bool> {
    maniac_store::waive_min_free();
    Ok(true)
}

/// Returns a closure that shows a bar for each phase, and returns false after an interrupt.
fn phase_progress(call: &Call<'_>) -> impl FnMut(Phase, (u64, u64)) -> bool {
    let should_continue = call.should_continue();
    let mut current = None::<(Phase, ProgressDisplay)>;
    move |phase, (done, total)| {
        let verb = match phase {
            Phase::Comparing => "compared",
            Phase::Checking => "checked",
            Phase::Recording => "recording",
        };
        // Drop the bar of an earlier phase, which erases it.
        current.take_if(|(earlier, _)| *earlier != phase);
        let (_, bar) = current.get_or_insert_with(|| (phase, ProgressDisplay::new(verb)));
        // This phase has no known total.
        if phase == Phase::Recording {
            bar.report_elapsed()
        } else {
            bar.report(done, total)
        }
        should_continue()
    }
}

/// Starts following the file in the first argument, or stops for NULL. Returns main's version.
pub(crate) fn follow(call: &Call<'_>) -> VfsResult<i64> {
    let path: Option<String> = call.get(0)?;
    // The command passes this word for a file that it has just exported from the store.
    let is_deferred = call.raw(1) == ValueRef::Text(b"replace later");
    let other_content = if is_deferred || call.flag(1, "replace")? {
        OtherContent::Replace
    } else {
        OtherContent::Refuse
    };
    let mut report = phase_progress(call);
    with_session(call.db, |session| {
        if session.database.has_write_transaction() {
            return Err(VfsError::input(
                "maniac_follow cannot run inside a transaction that writes; commit first",
            ));
        }
        let store = session.database.store().clone();
        if let Some(path) = &path {
            check_is_path(path)?;
            if is_deferred {
                // Only record the file as followed. The next capture reads it.
                FileCapture::assign(&store, Path::new(path))?;
                return Ok(store.branch_head(BranchId::MAIN)?.0 as i64);
            }
            let capture = match session.capture.take() {
                Some(capture) if capture.follows(Path::new(path)) => capture,
                previous => match FileCapture::start(&store, Path::new(path), other_content) {
                    Ok(capture) => {
                        drop(previous);
                        capture
                    }
                    Err(error) => {
                        // A refused call leaves the previous capture running.
                        session.capture = previous;
                        return Err(error.into());
                    }
                },
            };
            session
                .capture
                .insert(capture)
                .catch_up(TIMEOUT, &mut report)?;
        } else {
            // End this connection's capture first, because `unfollow` refuses while one runs.
            session.capture = None;
            maniac_follow::unfollow(&store)?;
        }
        Ok(store.branch_head(BranchId::MAIN)?.0 as i64)
    })
}
