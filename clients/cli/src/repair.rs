//! Shows, prints or applies a revert or a merge for a followed file.

use std::io::{BufWriter, Write, stdout};
use std::path::Path;
use std::time::Duration;

use maniac_base::Kind;
use serde_json::Value;
use sqlite_maniac::rusqlite::{Connection, OpenFlags};

use crate::args::Repair;
use crate::context::{Context, Session};
use crate::failure::{Failure, Result};
use crate::{diff_view, extensions, signals};

/// SQLite's own growing pauses would seldom find the lock of a busy application free.
const BUSY_PAUSE: Duration = Duration::from_millis(1);
const MAX_BUSY_PAUSES: i32 = 10_000;

/// Returns the file that the session's branch follows.
pub fn followed_file(session: &Session) -> Result<Option<String>> {
    let file = session.value("SELECT max(file) FROM maniac_follower WHERE maniac_branch() = 'main'", [])?;
    Ok(file.as_str().map(str::to_owned))
}

/// Opens the followed file as an ordinary client, with its store attached.
pub fn open_file(context: &Context, session: &Session, store: &Path, args: &Repair) -> Result<Session> {
    // The checks need the file's current header, and the repair should be a version of its own.
    session.value("SELECT maniac_follow(?)", [followed_file(session)?.unwrap_or_default()])?;
    let path = session.value("SELECT maniac_writable_file()", [])?;
    let path = path.as_str().unwrap_or_default();
    if !args.assume_locks && !has_posix_locks(session, path)? {
        let message = format!(
            "{path} was not changed. It is not in WAL mode, or is locked exclusively, so a writer may lack POSIX \
             locks (nolock=1, unix-dotfile, unix-flock, sql.js), and a second writer would corrupt it. If the \
             application is stopped or uses SQLite's default locks, add --assume-locks"
        );
        return Err(Failure::new(Kind::Input, message));
    }
    let flags = OpenFlags::SQLITE_OPEN_READ_WRITE | OpenFlags::SQLITE_OPEN_URI;
    let mut db = Connection::open_with_flags_and_vfs(path, flags, c"unix")?;
    db.busy_handler(Some(|pauses| pauses < MAX_BUSY_PAUSES && signals::sleep(BUSY_PAUSE).is_ok()))?;
    extensions::load(&db, &args.load)?;
    // This also reads the text encoding, which ATTACH needs.
    db.execute_batch("PRAGMA synchronous = FULL")?;
    db.execute("ATTACH ? AS maniac", [context.locate(store)?.uri(None, None) + "&mode=ro"])?;
    Ok(Session::of(db))
}

/// Returns true if the file's writers must take POSIX locks. SQLite's VFSes without them have no
/// shared memory, so they use a rollback journal, or a WAL without an index file.
pub fn has_posix_locks(session: &Session, path: &str) -> Result<bool> {
    let exists = |suffix| Path::new(&format!("{path}{suffix}")).exists();
    Ok(session.value("SELECT journal_mode FROM maniac_follower", [])? == "wal" && (exists("-shm") || !exists("-wal")))
}

pub fn print_diff(context: &Context, session: &Session, request: &Value) -> Result {
    diff_view::print(context.output, session, "SELECT * FROM maniac_repair_diff(?)", [request.to_string()])
}

pub fn print_sql(context: &Context, session: &Session, request: &Value) -> Result {
    const QUERY: &str = "SELECT sql FROM maniac_repair_sql(?)";
    if context.output.json {
        return session.print(context.output, QUERY, [request.to_string()]);
    }
    let mut out = BufWriter::new(stdout().lock());
    for line in session.connection().prepare(QUERY)?.query_map([request.to_string()], |row| row.get::<_, String>(0))? {
        writeln!(out, "{}", line.map_err(|error| session.explain(error))?)?;
    }
    Ok(out.flush()?)
}
