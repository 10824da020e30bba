//! The tables that report the state of a store.

use std::path::Path;

use maniac_history::relations::{self, Rows};
use maniac_inspect::StoreTables;
use maniac_monitor::{Observation, StoreStatus};
use maniac_store::KeyChoice;

use super::table_function::{Arguments, TableFunction};
use crate::errors::VfsResult;
use crate::session::Session;

pub(crate) const STORE: TableFunction = TableFunction::new(relations::STORE, store);

fn store(Session { database, .. }: &mut Session, _: &Arguments) -> VfsResult<Rows> {
    let version = database.version()?;
    Ok(relations::store(
        database.store(),
        database.branch(),
        version,
    )?)
}

pub(crate) const METRICS: TableFunction = TableFunction::new(maniac_inspect::METRICS, metrics);

fn metrics(Session { database, .. }: &mut Session, _: &Arguments) -> VfsResult<Rows> {
    let status = StoreStatus::read(&StoreTables::new(database.store().clone()));
    Ok(maniac_inspect::metrics(&Observation {
        stores: vec![status],
        ..Observation::default()
    }))
}

pub(crate) const FSCK: TableFunction = TableFunction {
    arguments: &[("path", "TEXT")],
    is_innocuous: false,
    rows_without_store: fsck_path,
    ..TableFunction::new(relations::FSCK, fsck)
};

fn fsck(Session { database, .. }: &mut Session, _: &Arguments) -> VfsResult<Rows> {
    Ok(relations::fsck(database.store().fsck().check()?))
}

/// Checks a store by path, because a corrupt store may fail to open.
fn fsck_path(arguments: &Arguments) -> VfsResult<Option<Rows>> {
    let Some(path) = arguments.text("path")? else {
        // Without a path, `fsck` checks the connection's own store.
        return Ok(None);
    };
    // `Ambient` takes the key of the process, or else of the environment.
    let report = maniac_store::fsck(
        Path::new(&path),
        maniac_remote::open_options(),
        &KeyChoice::Ambient,
    )?;
    Ok(Some(relations::fsck(report)))
}
