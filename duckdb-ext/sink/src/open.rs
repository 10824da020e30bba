//! Selects the kind of sink for a target.
//!
//! A *tiered* mirror has two sinks: its hot tier keeps recent rows in native tables, and its lake
//! tier has all rows.

use std::sync::Arc;

use super::ducklake::DuckLakeSink;
use super::native::NativeSink;
use super::tiered::TierLink;
use super::tiered::{MergedTable, TieredSink};
use super::{Connection, Sink};
use maniac_model::error::{Error, Result};

/// Opens the sink for the connection's target.
///
/// - `low_lag` indexes larger native tables during their load.
/// - `link` makes the sink one tier of a tiered mirror.
///
/// # Errors
/// Returns an input error if the target has rows in a lake tier but `link` is `None`. Also fails if
/// DuckDB rejects a statement.
pub fn open(
    connection: Connection,
    low_lag: bool,
    link: Option<Arc<TierLink>>,
) -> Result<Box<dyn Sink>> {
    if connection.target.lake {
        return Ok(Box::new(DuckLakeSink::new(connection, link)?));
    }
    // A merged table is a view that reads some of its rows from the lake tier.
    let merged = MergedTable::read(&connection)?;
    match link {
        Some(link) => Ok(Box::new(TieredSink::new(
            NativeSink::new(connection, low_lag)?,
            merged,
            link,
        ))),
        None if merged.is_empty() => Ok(Box::new(NativeSink::new(connection, low_lag)?)),
        None => Err(Error::input(format!(
            "{} is a tiered mirror, and some of its rows exist only in a lake: give that lake and \
             tiered := true. To leave the tiers, move it to the lake alone with tiered := false. \
             After that, drop this schema, or delete its database file if that has nothing else",
            connection.target.display_name()
        ))),
    }
}
