//! Implements the functions that run and change a cluster. `catalog` describes each of them.

use std::path::Path;
use std::time::Duration;

use maniac_cluster::{ChangeKind, Config};
use maniac_store::CommitId;
use rusqlite::Result;
use rusqlite::functions::Context;
use rusqlite::types::ValueRef;

use super::caller::{progress, should_continue, with_store};
use crate::errors::invalid_call;
use crate::vfs::finish_uploads;

/// How often `maniac_serve` checks for an interrupt.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

pub fn create(context: &Context<'_>) -> Result<i64> {
    let config: String = context.get(0)?;
    with_store(context, |database| {
        let config = Config::parse(&config)?;
        maniac_cluster::create(database.store(), &config)?;
        database.store().replication_target().stand_by()?;
        Ok(config.id as i64)
    })
}

pub fn recover(context: &Context<'_>) -> Result<i64> {
    let path: String = context.get(0)?;
    let mut report = progress(context, "recovered")?;
    with_store(context, |database| Ok(database.store().backup().recover_node(Path::new(&path), &mut report)?.0 as i64))
}

pub fn start(context: &Context<'_>) -> Result<i64> {
    let config: String = context.get(0)?;
    with_store(context, |database| {
        let config = Config::parse(&config)?;
        if let Some(store) = maniac_cluster::prepare_to_join(database.store(), &config)? {
            database.switch_store(store);
        }
        maniac_cluster::start(database.store(), &config)?;
        database.store().replication_target().stand_by()?;
        Ok(config.id as i64)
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
    with_store(context, |database| {
        if database.store().cluster_node().is_leader() {
            finish_uploads(database.store());
        }
        Ok(maniac_cluster::stop(database.store())?)
    })
}

pub fn serve(context: &Context<'_>) -> Result<Option<i64>> {
    with_store(context, |database| Ok(database.store().replication_target().stand_by()?))?;
    let should_continue = should_continue(context)?;
    while should_continue() {
        std::thread::sleep(POLL_INTERVAL);
        with_store(context, |database| {
            database.poll_upload_settings();
            Ok(())
        })?;
    }
    Ok(None)
}
