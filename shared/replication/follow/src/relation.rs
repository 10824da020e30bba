//! `maniac_capture`: the followed file and the state of its capture.

use std::sync::Arc;

use maniac_base::Kind;
use maniac_disk::Open;
use maniac_history::relations::{Relation, Rows, Type};
use maniac_status::{CaptureRow, CaptureState};
use maniac_store::{Store, Task, TaskLock};

use crate::corruption;
use crate::error::FollowError;
use crate::location::file_system_warning;
use crate::status_file::{StatusFile, is_running};

/// A capture without a heartbeat for this long is suspended, or blocked by its disk.
const HEARTBEAT_TIMEOUT_NS: u64 = 15_000_000_000;

/// The declaration of `maniac_capture`.
pub const CAPTURE: Relation = Relation {
    name: "maniac_capture",
    description: "Reports the plain SQLite file that the store follows, if any.",
    columns: &[
        ("file", Type::Text),
        ("state", Type::Text),
        ("journal_mode", Type::Text),
        ("last_error", Type::Text),
        ("corruption", Type::Text),
        ("warning", Type::Text),
    ],
};

/// Returns the row of `maniac_capture`, or none if the store follows no file.
///
/// # Errors
/// `Io` or `Store` if the store's files cannot be read.
pub fn capture(store: &Arc<Store>) -> Result<Rows, FollowError> {
    let Some(file) = store.followed_file().path()? else {
        return Ok(Box::new(std::iter::empty()));
    };
    let status = StatusFile::open(store, Open::Read)?.read()?;
    let corruption = corruption::describe(store, &file)?;
    let heartbeat_age_ns = || {
        store
            .disk()
            .monotonic_ns()
            .saturating_sub(status.heartbeat_ns)
    };
    let state = if !is_running(store)? {
        CaptureState::Stopped
    } else if let Some(error) = &status.error {
        if error.kind() == Kind::Full {
            // The capture stops recording while the disk is short of space, and resumes by itself.
            CaptureState::Paused
        } else {
            CaptureState::Error
        }
    } else if heartbeat_age_ns() > HEARTBEAT_TIMEOUT_NS {
        CaptureState::Unresponsive
    } else if TaskLock::is_taken(&**store.disk(), store.path(), Task::AwaitCheckpoint)? {
        CaptureState::Waiting
    } else if status.compared.done < status.compared.total {
        CaptureState::Comparing
    } else if corruption.is_some() {
        CaptureState::Corrupt
    } else {
        CaptureState::Following
    };

    let journal_mode = if status.is_wal { "wal" } else { "rollback" };
    let row = CaptureRow {
        file: file.display().to_string(),
        state,
        journal_mode: journal_mode.to_owned(),
        last_error: status.error.map(|error| error.to_string()),
        corruption,
        warning: file_system_warning(&file),
    };
    Ok(Box::new(std::iter::once(Ok(CAPTURE.row(&row)))))
}
