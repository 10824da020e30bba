//! Implements `maniac_undo` and the checks with which the command prepares it.
//!
//! An undo reverses versions, either in a branch or in a plain SQLite file that the store
//! [follows](maniac_follow).

use std::path::Path;
use std::time::{Duration, Instant};

use maniac_base::{BranchId, Kind};
use maniac_follow::{FileCapture, FollowError, OtherContent};
use maniac_merge::{MergeError, Undo};
use maniac_sqlite_host::{Branch, Connection, Vfs};
use serde_json::json;

use super::call::Call;
use super::merge::{report, to_json};
use crate::connection::{StoreVfs, with_session};
use crate::errors::{VfsError, VfsResult};

/// The call fails if the capture does no work for this long.
const TIMEOUT: Duration = Duration::from_secs(60);
/// The longest wait for the capture while the application is locked out.
const LOCKED_TIMEOUT: Duration = Duration::from_secs(2);

pub(crate) fn writable_file(call: &Call<'_>) -> VfsResult<String> {
    let file = maniac_merge::writable_file(&call.store()?)?;
    Ok(file.display().to_string())
}

/// Returns true if the request would undo a resync without confirming that.
pub(crate) fn needs_confirmation(call: &Call<'_>) -> VfsResult<bool> {
    let undo = Undo::parse(&call.branch()?, &call.get::<String>(0)?);
    Ok(matches!(undo, Err(MergeError::Unconfirmed(_))))
}

pub(crate) fn undo(call: &Call<'_>) -> VfsResult<String> {
    let request: String = call.get(0)?;
    let outcome = if call.is_store_attached()? {
        undo_file(call.db, &request)
    } else {
        undo_in_branch(call, &request)
    };
    outcome.map_err(VfsError::with_extension_advice)
}

fn undo_in_branch(call: &Call<'_>, request: &str) -> VfsResult<String> {
    call.check_writable()?;
    let branch = call.branch()?;
    let merged = Undo::parse(&branch, request)?.apply_to_branch(call.db, &branch)?;
    report(call.db, merged).map(to_json)
}

/// Applies an undo to the followed file, which is `db`'s main database, with the store attached.
fn undo_file(db: &Connection, request: &str) -> VfsResult<String> {
    let (store, id) = with_session(db, |session| {
        Ok((session.database.store().clone(), session.database.branch()))
    })?;
    let file = maniac_merge::writable_file(&store)?;
    let main_file = db
        .path()
        .and_then(|path| store.disk().resolve(Path::new(path)).ok());
    let is_open = main_file.as_ref() == Some(&file);
    if !is_open || id != BranchId::MAIN || !db.is_autocommit() {
        return Err(VfsError::input(format!(
            "maniac_undo needs a connection to {} that has the store's main branch attached, and no open transaction",
            file.display()
        )));
    }

    // The undo is computed from the store, so the store must have all commits of the file.
    // `false` refuses a store that has other content, instead of replacing that.
    let capture = FileCapture::start(&store, &file, OtherContent::Refuse)?;
    let catch_up = || {
        let start = Instant::now();
        // An open transaction means that the undo holds the file's write lock, which blocks the
        // application.
        let is_late = || !db.is_autocommit() && start.elapsed() > LOCKED_TIMEOUT;
        match capture.catch_up(TIMEOUT, &mut |_, _| {
            !is_late() && !StoreVfs.is_interrupted(db)
        }) {
            Err(FollowError::Interrupted) if is_late() => Err(VfsError::new(
                Kind::Busy,
                format!(
                    "the capture of {} is behind, nothing changed: try again",
                    file.display()
                ),
            )),
            outcome => Ok(outcome?),
        }
    };
    catch_up()?;

    let main = Branch {
        vfs: &StoreVfs,
        store,
        id,
    };
    // The undo catches up again by itself.
    let (merged, lock_duration) =
        Undo::parse(&main, request)?.apply_to_file(db, &main, &|| Ok(catch_up()?))?;
    let mut fields = vec![("file", json!(file.display().to_string()))];
    // The version of the undo does not exist until the capture has read it, so omit that field.
    fields.extend(
        report(db, merged)?
            .into_iter()
            .filter(|(name, _)| *name != "version"),
    );
    fields.push((
        "locked_ms",
        json!(lock_duration.as_micros() as f64 / 1000.0),
    ));
    Ok(to_json(fields))
}
