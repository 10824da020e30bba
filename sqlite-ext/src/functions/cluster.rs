//! Implements the functions that run and change a cluster. `catalog` describes each of them.

use std::path::Path;
use std::time::Duration;

use maniac_cluster::{ChangeKind, Config};
use maniac_store::CommitId;
use rusqlite::functions::Context;
use rusqlite::types::ValueRef;
use rusqlite::{Connection, OpenFlags, Result};

use super::caller::{check_writable, flag, optional, progress, should_continue, with_store};
use crate::connection::with_session;
use crate::errors::{VfsResult, invalid_call, sql};
use crate::vfs::{Database, finish_uploads};

/// How often `maniac_serve` checks for an interrupt.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

pub fn check(context: &Context<'_>) -> Result<()> {
    Config::parse(&context.get::<String>(0)?).and_then(|config| config.check_files()).map_err(sql)
}

pub fn create(context: &Context<'_>) -> Result<i64> {
    let config: String = context.get(0)?;
    with_store(context, |database| Ok(maniac_cluster::create(database.store(), &Config::parse(&config)?)? as i64))
}

/// Runs `call` with the store whose URI is the second argument, or else with the connection's. Newer
/// versions of SQLite read the schema for any SELECT, which a copy of a node may refuse.
fn with_named_store<T>(
    context: &Context<'_>,
    function: &str,
    call: impl FnOnce(&mut Database) -> VfsResult<T>,
) -> Result<T> {
    let Some(uri) = optional(context, 1)? else {
        return check_writable(context, function).and_then(|()| with_store(context, call));
    };
    let named = Connection::open_with_flags(uri, OpenFlags::default().difference(OpenFlags::SQLITE_OPEN_CREATE))?;
    with_session(&named, |session| call(&mut session.database)).map_err(sql)
}

pub fn recover(context: &Context<'_>) -> Result<i64> {
    let path: String = context.get(0)?;
    let mut report = progress(context, "recovered")?;
    with_named_store(context, "maniac_cluster_recover", |database| {
        Ok(database.store().backup().recover_node(Path::new(&path), &mut report)?.0 as i64)
    })
}

pub fn start(context: &Context<'_>) -> Result<i64> {
    let (config, should_continue): (String, _) = (context.get(0)?, should_continue(context)?);
    with_named_store(context, "maniac_cluster_start", |database| {
        Ok(maniac_cluster::start(database.store(), &Config::parse(&config)?, &should_continue)? as i64)
    })
}

pub fn add(context: &Context<'_>) -> Result<i64> {
    match context.len() {
        2 => change(context, ChangeKind::AddVoter),
        _ if context.get_raw(2) == ValueRef::Text(b"learner") => change(context, ChangeKind::AddLearner),
        _ => Err(invalid_call("maniac_cluster_add takes a node id, an address, and optionally 'learner'")),
    }
}

/// Applies a change to the node whose id is the first argument. The second one is its address.
pub fn change(context: &Context<'_>, kind: ChangeKind) -> Result<i64> {
    let id: i64 = context.get(0)?;
    let address: String = if context.len() > 1 { context.get(1)? } else { String::new() };
    let should_continue = should_continue(context)?;
    with_store(context, |database| {
        Ok(maniac_cluster::change(database.store(), (kind, id as u64, &address), &should_continue)?)
    })?;
    Ok(id)
}

pub fn committed(context: &Context<'_>) -> Result<Option<i64>> {
    let text: String = context.get(0)?;
    let bad = || format!("{text:?} is not a commit id: maniac_last_error() shows the id after an in-doubt commit");
    let id = CommitId::parse(&text).ok_or_else(|| invalid_call(bad()))?;
    with_store(context, |database| {
        // This connection's transaction may be based on that commit, before it has reached a
        // quorum.
        database.version()?;
        database.store().replication_target().read_within(Duration::ZERO)?;
        Ok(database.store().cluster_node().committed_as(id)?.map(|version| version.0 as i64))
    })
}

pub fn stop(context: &Context<'_>) -> Result<bool> {
    let expects_restart = flag(context, 0, "restart", "maniac_cluster_stop takes no argument, or 'restart'")?;
    with_store(context, |database| {
        if database.store().cluster_node().is_leader() {
            finish_uploads(database.store());
        }
        Ok(maniac_cluster::stop(database.store(), expects_restart)?)
    })
}

pub fn serve(context: &Context<'_>) -> Result<Option<i64>> {
    if !with_store(context, |database| Ok(maniac_cluster::is_started(database.store())))? {
        return Err(invalid_call("this process is not a node of a cluster: call maniac_cluster_start first"));
    }
    let should_continue = should_continue(context)?;
    while should_continue() {
        std::thread::sleep(POLL_INTERVAL);
    }
    Ok(None)
}
