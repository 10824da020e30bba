//! `maniac_remote`: where a store is copied to, and how far that has come. No row if it isn't.

use std::sync::Arc;

use maniac_store::Store;

use super::{Field, Relation, Rows, Type};
use crate::HistoryError;

pub const REMOTE: Relation = Relation {
    name: "maniac_remote",
    columns: &[
        ("url", Type::Text),
        ("version", Type::Integer),
        ("committed", Type::Time),
        ("versions_behind", Type::Integer),
        ("bytes_behind", Type::Integer),
        ("ms_behind", Type::Integer),
        ("requests", Type::Integer),
        ("bytes_sent", Type::Integer),
        ("failures", Type::Integer),
        ("last_error", Type::Text),
    ],
};

pub fn remote(store: &Arc<Store>) -> Result<Rows, HistoryError> {
    let Some(remote) = store.remote()? else { return Ok(Box::new(std::iter::empty())) };
    let (head, shipped) = (store.refresh()?, store.shipped()?);
    let versions = head.0.saturating_sub(shipped.version.0);
    // The age of the oldest commit that is not there, or what that can be at most.
    let oldest = store.end_of(shipped.version.next()).ok().flatten();
    let oldest_ms = oldest.map_or(shipped.time_ms.max(store.created_ms()), |(_, time_ms)| time_ms);
    let ms = if versions == 0 { 0 } else { store.now_ms() - oldest_ms };
    let row = vec![
        Field::Text(remote.url),
        Field::count(shipped.version.0),
        if shipped.time_ms == 0 { Field::Null } else { Field::Time(shipped.time_ms) },
        Field::count(versions),
        Field::count(store.bytes_behind(&shipped)?),
        Field::Integer(ms.max(0)),
        Field::count(shipped.requests),
        Field::count(shipped.bytes),
        Field::count(shipped.failures),
        shipped.error.into(),
    ];
    Ok(Box::new(std::iter::once(Ok(row))))
}
