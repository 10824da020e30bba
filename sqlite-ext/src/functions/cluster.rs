//! Implements the functions that run and change a cluster. `catalog` describes each of them.

use std::path::Path;
use std::time::Duration;

use maniac_cluster::{ChangeKind, Config};
use maniac_sqlite_host::Connection;
use maniac_store::CommitId;
use rusqlite::OpenFlags;
use rusqlite::types::{Null, Value};

use super::call::Call;
use crate::connection::with_session;
use crate::errors::{VfsError, VfsResult};
use crate::vfs::{Database, finish_uploads};

/// How often `maniac_serve` checks for an interrupt.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Checks a node's settings and TLS files without starting it.
pub(crate) fn check(call: &Call<'_>) -> VfsResult<Null> {
    Config::parse(&call.get::<String>(0)?)?.check_files()?;
    Ok(Null)
}

pub(crate) fn create(call: &Call<'_>) -> VfsResult<i64> {
    let config: String = call.get(0)?;
    let node_id = maniac_cluster::create(&call.store()?, &Config::parse(&config)?)?;
    Ok(node_id as i64)
}

/// Runs `work` with the store whose URI is the second argument, or else with the connection's.
///
/// Newer versions of SQLite read the schema for any SELECT, which a copy of a node may refuse.
/// The URI lets a caller run the SELECT on another connection.
fn with_named_store<T>(
    call: &Call<'_>,
    work: impl FnOnce(&mut Database) -> VfsResult<T>,
) -> VfsResult<T> {
    let Some(uri) = call.optional(1)? else {
        call.check_writable()?;
        return call.with_database(work);
    };
    let named = rusqlite::Connection::open_with_flags(
        uri,
        OpenFlags::default().difference(OpenFlags::SQLITE_OPEN_CREATE),
    )
    .map(Connection::from)?;
    with_session(&named, |session| work(&mut session.database))
}

/// Writes the node's whole log to a standalone store at the path in the first argument.
pub(crate) fn recover(call: &Call<'_>) -> VfsResult<i64> {
    let path: String = call.get(0)?;
    let mut report = call.progress("recovered");
    with_named_store(call, |database| {
        let version = database
            .store()
            .backup()
            .recover_node(Path::new(&path), &mut report)?;
        Ok(version.0 as i64)
    })
}

pub(crate) fn start(call: &Call<'_>) -> VfsResult<i64> {
    let config: String = call.get(0)?;
    with_named_store(call, |database| {
        let config = Config::parse(&config)?;
        let node_id = maniac_cluster::start(database.store(), &config, &call.should_continue())?;
        Ok(node_id as i64)
    })
}

pub(crate) fn add(call: &Call<'_>) -> VfsResult<i64> {
    let kind = if call.flag(2, "learner")? {
        ChangeKind::AddLearner
    } else {
        ChangeKind::AddVoter
    };
    change(call, kind, &call.get::<String>(1)?)
}

pub(crate) fn remove(call: &Call<'_>) -> VfsResult<i64> {
    change(call, ChangeKind::Remove, "")
}

pub(crate) fn promote(call: &Call<'_>) -> VfsResult<i64> {
    change(call, ChangeKind::Promote, "")
}

pub(crate) fn transfer_leader(call: &Call<'_>) -> VfsResult<i64> {
    change(call, ChangeKind::TransferLeader, "")
}

/// Applies a change to the node whose number or name is the first argument.
/// `address` is empty unless the node is being added. Only an existing node can be named.
fn change(call: &Call<'_>, kind: ChangeKind, address: &str) -> VfsResult<i64> {
    let id: i64 = match call.get::<Value>(0)? {
        Value::Text(name) if address.is_empty() => {
            maniac_cluster::node_named(&*call.store()?, &name)? as i64
        }
        _ => call.get(0)?,
    };
    maniac_cluster::change(
        &*call.store()?,
        (kind, id as u64, address),
        &call.should_continue(),
    )?;
    Ok(id)
}

/// Returns the version of an in-doubt commit, or NULL if it has not committed so far.
pub(crate) fn committed(call: &Call<'_>) -> VfsResult<Option<i64>> {
    let text: String = call.get(0)?;
    let not_an_id = || {
        format!(
            "{text:?} is not a commit id: maniac_last_error() shows the id after an in-doubt commit"
        )
    };
    let id = CommitId::parse(&text).ok_or_else(|| VfsError::input(not_an_id()))?;
    call.with_database(|database| {
        // This connection's transaction may be based on that commit, before it has reached a
        // quorum.
        database.version()?;
        let store = database.store();
        // An age of zero waits until this node has everything that was committed before the call.
        store.replication_target().read_within(Duration::ZERO)?;
        let version = store.cluster_node().committed_as(id)?;
        Ok(version.map(|version| version.0 as i64))
    })
}

pub(crate) fn stop(call: &Call<'_>) -> VfsResult<bool> {
    let expects_restart = call.flag(0, "restart")?;
    let store = &call.store()?;
    // Let the leader finish its uploads while it is still part of the cluster.
    if store.cluster_node().is_leader() {
        finish_uploads(store);
    }
    Ok(maniac_cluster::stop(store, expects_restart)?)
}

/// Blocks until the statement is interrupted, so that the process's node keeps running.
pub(crate) fn serve(call: &Call<'_>) -> VfsResult<Option<i64>> {
    if !maniac_cluster::is_started(&*call.store()?) {
        return Err(VfsError::input(
            "this process is not a node of a cluster: call maniac_cluster_start first",
        ));
    }
    let should_continue = call.should_continue();
    while should_continue() {
        std::thread::sleep(POLL_INTERVAL);
    }
    Ok(None)
}
