//! `maniac_cluster_start(json)` and the functions that change a cluster, and `maniac_serve()`.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use maniac_raft::{Config, GoOn, Member};
use maniac_store::{CommitId, StoreError};
use rusqlite::Result;
use rusqlite::functions::Context;
use rusqlite::types::ValueRef;

use super::caller::{check_writable, go_on, on_store};
use super::transfer::Progress;
use crate::vfs::finish_uploads;

/// How often a process that serves looks whether it still should.
const LOOK: Duration = Duration::from_millis(100);

/// Founds a cluster with the store as its only node, and returns the node's number.
pub fn create(context: &Context<'_>) -> Result<i64> {
    let config: String = context.get(0)?;
    check_writable(context, "maniac_cluster_create")?;
    on_store(context, |database| {
        let config = Config::parse(&config)?;
        maniac_raft::create(database.store(), &config)?;
        database.store().stand_by()?;
        Ok(config.id as i64)
    })
}

/// Writes a plain store with all entries of this node's log, and returns its newest version.
pub fn recover(context: &Context<'_>) -> Result<i64> {
    let path: String = context.get(0)?;
    check_writable(context, "maniac_cluster_recover")?;
    let (is_wanted, mut progress) = (go_on(context)?, Progress::new("recovered"));
    let mut report = |copied, total| {
        progress.tell(copied, total);
        is_wanted()
    };
    on_store(context, |database| Ok(database.store().recover_node(Path::new(&path), &mut report)?.0 as i64))
}

/// Runs the store as a node, and gives the node's number.
pub fn start(context: &Context<'_>) -> Result<i64> {
    let config: String = context.get(0)?;
    check_writable(context, "maniac_cluster_start")?;
    on_store(context, |database| {
        let config = Config::parse(&config)?;
        if let Some(store) = maniac_raft::ready_to_join(database.store(), &config)? {
            database.go_on_with(store);
        }
        maniac_raft::start(database.store(), &config)?;
        database.store().stand_by()?;
        Ok(config.id as i64)
    })
}

/// Does something with the node that this process runs.
fn on_member(
    context: &Context<'_>,
    function: &str,
    call: impl FnOnce(&Arc<Member>) -> std::result::Result<(), StoreError>,
) -> Result<()> {
    check_writable(context, function)?;
    on_store(context, |database| {
        let none = || StoreError::Cluster { reason: "this process runs no node of a cluster".into() };
        Ok(call(&maniac_raft::running(database.store()).ok_or_else(none)?)?)
    })
}

fn node(context: &Context<'_>) -> Result<(u64, i64)> {
    let id: i64 = context.get(0)?;
    Ok((id as u64, id))
}

/// `maniac_cluster_add(id, address [, 'learner'])`
pub fn add(context: &Context<'_>) -> Result<i64> {
    let ((node, id), address) = (node(context)?, context.get::<String>(1)?);
    let learner = match context.len() {
        2 => false,
        3 if context.get_raw(2) == ValueRef::Text(b"learner") => true,
        _ => {
            let message = "maniac_cluster_add takes a node's number and address, and perhaps 'learner'";
            return Err(rusqlite::Error::UserFunctionError(message.into()));
        }
    };
    let go_on = go_on(context)?;
    on_member(context, "maniac_cluster_add", |member| member.add(node, &address, learner, &go_on))?;
    Ok(id)
}

/// Changes something about the node whose number is the argument.
pub fn change(
    context: &Context<'_>,
    function: &str,
    change: fn(&Member, u64, GoOn<'_>) -> std::result::Result<(), StoreError>,
) -> Result<i64> {
    let (node, id) = node(context)?;
    let go_on = go_on(context)?;
    on_member(context, function, |member| change(member, node, &go_on))?;
    Ok(id)
}

/// `maniac_committed(id)`: the version that a commit has become whose fate was open, or NULL if it has not so far.
pub fn committed(context: &Context<'_>) -> Result<Option<i64>> {
    let text: String = context.get(0)?;
    let bad = || format!("{text:?} is not the id of a commit: maniac_last_error() has it after one whose fate is open");
    let id = CommitId::parse(&text).ok_or_else(|| rusqlite::Error::UserFunctionError(bad().into()))?;
    on_store(context, |database| {
        // A writer may have begun on that very commit, before it has a majority.
        database.version()?;
        database.store().read_within(Duration::ZERO)?;
        Ok(database.store().committed_as(id)?.map(|version| version.0 as i64))
    })
}

/// Says whether there was something to stop.
pub fn stop(context: &Context<'_>) -> Result<bool> {
    check_writable(context, "maniac_cluster_stop")?;
    on_store(context, |database| {
        if database.store().leads() {
            finish_uploads(database.store());
        }
        Ok(maniac_raft::stop(database.store())?)
    })
}

/// Keeps the process there until somebody interrupts it. It runs the node, or stands by.
pub fn serve(context: &Context<'_>) -> Result<Option<i64>> {
    check_writable(context, "maniac_serve")?;
    on_store(context, |database| Ok(database.store().stand_by()?))?;
    let go_on = go_on(context)?;
    while go_on() {
        std::thread::sleep(LOOK);
        on_store(context, |database| {
            database.take_part_in_uploads();
            Ok(())
        })?;
    }
    Ok(None)
}
