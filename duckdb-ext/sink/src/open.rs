//! Selects the sink for a target, and gives features access to the sinks that have them.

use std::any::Any;
use std::sync::Arc;

use super::ducklake::DuckLakeSink;
use super::native::NativeSink;
use super::target::TargetKind;
use super::tiered::TierLink;
use super::tiered::{MergedTable, TieredSink};
use super::{Connection, Sharing, Sink};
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
    match connection.target.kind() {
        TargetKind::Lake => Ok(Box::new(DuckLakeSink::new(connection, link)?)),
        TargetKind::Native | TargetKind::HotTier => open_native(connection, low_lag, link),
    }
}

fn open_native(
    connection: Connection,
    low_lag: bool,
    link: Option<Arc<TierLink>>,
) -> Result<Box<dyn Sink>> {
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

/// Returns the sink as a `T`, such as a [`DuckLakeSink`], for a feature that only `T` has.
pub fn downcast<T: Sink>(sink: &dyn Sink) -> Option<&T> {
    (sink as &dyn Any).downcast_ref()
}

/// Returns the mutable form of [`downcast`].
pub fn downcast_mut<T: Sink>(sink: &mut dyn Sink) -> Option<&mut T> {
    (sink as &mut dyn Any).downcast_mut()
}

/// Returns the tables that a sink shares with the mirrors of other branches.
///
/// # Errors
/// Returns an input error if the sink cannot share its tables, as a hot tier cannot.
pub fn sharing(sink: &mut dyn Sink) -> Result<Sharing<'_>> {
    let sink: &mut dyn Any = sink;
    let sharing = if sink.is::<NativeSink>() {
        sink.downcast_mut().map(NativeSink::sharing)
    } else {
        sink.downcast_mut().map(DuckLakeSink::sharing)
    };
    sharing.ok_or_else(|| {
        Error::input(
            "base_mirror := ... can't name a tiered mirror: omit base_mirror to copy the tables",
        )
    })
}
