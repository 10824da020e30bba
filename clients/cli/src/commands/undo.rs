//! Shows, prints or applies a revert or a merge for a followed file.
//!
//! An undo changes the file through SQL statements, like any other client.

use std::path::Path;
use std::time::Duration;

use maniac_base::Kind;
use maniac_disk::os::nonlocal_file_system;
use sqlite_maniac::rusqlite::{Connection, OpenFlags};

use crate::args::Undo;
use crate::context::{Context, Session};
use crate::failure::{Failure, FailureKind, Result};
use crate::output::conflicts::{Conflicts, Resolution};
use crate::signals;

/// The pause between two attempts to lock the file. SQLite's own pauses grow, and would seldom find
/// the lock of a busy application free.
const BUSY_PAUSE: Duration = Duration::from_millis(1);
const MAX_BUSY_PAUSES: i32 = 10_000;

/// Returns the file that the session's branch follows.
pub(crate) fn followed_file(session: &Session) -> Result<Option<String>> {
    // `max` yields NULL instead of no row if no file is followed.
    let file = session.value(
        "SELECT max(file) FROM maniac_capture WHERE maniac_branch() = 'main'",
        [],
    )?;
    Ok(file.as_str().map(str::to_owned))
}

/// Opens the followed file as an ordinary client, with its store attached.
pub(crate) fn open_file(
    context: &Context,
    session: &Session,
    store: &Path,
    args: &Undo,
) -> Result<Session> {
    // Record the file's newest commits first: the checks need its current header, and the undo
    // should be a version of its own.
    session.value(
        "SELECT maniac_follow(?)",
        [followed_file(session)?.unwrap_or_default()],
    )?;
    // This returns the file's path, and fails if it is unsafe to write to the file.
    let path = session.value("SELECT _maniac_writable_file()", [])?;
    let path = path.as_str().unwrap_or_default();
    if !args.assume_locks
        && let Some(risk) = lock_risk(session, path)?
    {
        let message = format!("{path} was not changed. {risk}");
        return Err(Failure::new(Kind::Input, message));
    }

    let flags = OpenFlags::SQLITE_OPEN_READ_WRITE | OpenFlags::SQLITE_OPEN_URI;
    // The file is a plain database, so it is opened with SQLite's own VFS.
    let mut db = Connection::open_with_flags_and_vfs(path, flags, c"unix")?;
    db.busy_handler(Some(|pauses| {
        pauses < MAX_BUSY_PAUSES && signals::sleep(BUSY_PAUSE).is_ok()
    }))?;

    // This also reads the text encoding, which ATTACH needs.
    db.execute_batch("PRAGMA synchronous = FULL")?;
    db.execute(
        "ATTACH ? AS maniac",
        [context.locate(store)?.uri(None, None) + "&mode=ro"],
    )?;
    Ok(Session::of(db))
}

/// Explains why this process may not see the locks of the file's writers, and when that is safe.
pub(crate) fn lock_risk(session: &Session, path: &str) -> Result<Option<String>> {
    let exists = |suffix| Path::new(&format!("{path}{suffix}")).exists();
    if exists("")
        && let Some(name) = nonlocal_file_system(Path::new(path))?
    {
        return Ok(Some(format!(
            "The file is on {name}, which may hide the application's locks, so a second writer could corrupt it or \
             delete its WAL. If the application is stopped, or uses SQLite's default locks on this same mount, add \
             --assume-locks"
        )));
    }
    // SQLite's VFSes without POSIX locks have no shared memory, so they use a rollback journal, or
    // a WAL without an index file.
    let is_wal = session.value("SELECT journal_mode FROM maniac_capture", [])? == "wal";
    let may_lack_locks = !is_wal || (exists("-wal") && !exists("-shm"));
    let risk = "The file is not in WAL mode, or is locked exclusively, so a writer may lack POSIX locks (nolock=1, \
                unix-dotfile, unix-flock, sql.js), and a second writer would corrupt it. If the application is \
                stopped or uses SQLite's default locks, add --assume-locks";
    Ok(may_lack_locks.then(|| risk.to_owned()))
}

/// Prints the script of an undo. The output may be piped to a client, so it never has the text of
/// conflicting rows.
pub(crate) fn print_sql(context: &Context, session: &Session, request: &str) -> Result {
    let outcome = session.print_script(
        context.output,
        "SELECT sql FROM maniac_undo_sql(?)",
        [request],
    );
    // The conflicts are read even after a failure, because an `aborted` one is its cause.
    let conflicts = Conflicts::read(session)?;
    if conflicts.count(Resolution::Aborted) > 0 {
        return Err(Failure::new(
            FailureKind::Conflict,
            "there are conflicts: omit --sql to list them",
        ));
    }
    if !conflicts.0.is_empty() && !context.output.json {
        eprintln!(
            "maniac: warning: the script resolves {} conflicts: omit --sql to list them",
            conflicts.0.len()
        );
    }
    outcome
}
