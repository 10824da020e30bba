//! Where it is decided what a mirror's target is.

use std::sync::Arc;

use super::hot::{HotWriter, Merged};
use super::lake::LakeWriter;
use super::native::NativeWriter;
use super::tiering::Link;
use super::{Connection, Writer};
use crate::error::{Error, Result};

/// The way into the connection's target. `direct_writes`: whether small batches may go past DuckLake into a lake's catalog.
/// `low_lag`: whether large native tables get their keys with their copies. With a `link`, the target is one half of a tiered mirror.
pub fn open(
    connection: Connection,
    direct_writes: bool,
    low_lag: bool,
    link: Option<Arc<Link>>,
) -> Result<Box<dyn Writer>> {
    let Connection { session, target, .. } = &connection;
    if target.lake {
        return Ok(Box::new(LakeWriter::new(connection, direct_writes, link)?));
    }
    let merged = Merged::read(session, target)?;
    match link {
        Some(link) => Ok(Box::new(HotWriter::new(NativeWriter::new(connection, low_lag)?, merged, link))),
        None if merged.is_empty() => Ok(Box::new(NativeWriter::new(connection, low_lag)?)),
        None => Err(Error::input(format!(
            "{} is a tiered mirror, and some of its rows are in a lake alone: give lake := '...' and hot := '...'",
            target.shown()
        ))),
    }
}
