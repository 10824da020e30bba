//! Scalar SQL functions.

mod call;
mod catalog;
mod cluster;
mod drill;
mod erase;
mod follow;
mod function;
mod history;
mod integrity;
mod key;
mod merge;
mod migration;
mod process;
mod progress;
mod remote;
mod route;
mod storage;
mod sync;
mod transfer;
mod undo;
mod vacuumed;

use std::sync::Arc;

use maniac_history::relations::FunctionInfo;
use maniac_sqlite_host::Connection;
use rusqlite::Result;

use self::catalog::FUNCTIONS;
use crate::last_error::Registration;

/// Registers all scalar functions. They keep `registration` alive until the connection closes.
pub(crate) fn register(connection: &Connection, registration: Registration) -> Result<()> {
    let registration = Arc::new(registration);
    for function in FUNCTIONS {
        function.register(connection, &registration)?;
    }
    Ok(())
}

/// Describes all scalar functions.
pub(crate) fn describe_all() -> impl Iterator<Item = FunctionInfo> {
    FUNCTIONS.iter().map(|function| function.describe())
}
