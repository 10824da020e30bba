//! `maniac_store`: one row about the store.

use std::sync::Arc;

use maniac_base::{BranchId, Version};
use maniac_store::{FORMAT, Store};

use super::{Field, Relation, Rows, Type};
use crate::HistoryError;

/// The declaration of `maniac_store`.
pub const STORE: Relation = Relation {
    name: "maniac_store",
    description: "Reports the store's versions, sizes and settings.",
    columns: &[
        ("path", Type::Text),
        ("format", Type::Integer),
        ("branch", Type::Text),
        ("version", Type::Integer),
        ("latest_version", Type::Integer),
        ("durable_version", Type::Integer),
        ("page_size", Type::Integer),
        ("log_bytes", Type::Integer),
        ("segments", Type::Integer),
        ("index_bytes", Type::Integer),
        ("page_images", Type::Integer),
        ("checkpoint_version", Type::Integer),
        ("pack_bytes", Type::Integer),
        ("plain_bytes", Type::Integer),
        ("packs", Type::Integer),
        ("retention", Type::Text),
        ("compression", Type::Text),
        ("older_key_bytes", Type::Integer),
        ("checkpoint_error", Type::Text),
        ("history_bytes", Type::Integer),
        ("max_history_bytes", Type::Integer),
        ("free_bytes", Type::Integer),
        ("min_free_bytes", Type::Integer),
        ("oldest_version", Type::Integer),
        ("oldest_time", Type::Time),
        ("thread_error", Type::Text),
    ],
};

/// Returns the row of `maniac_store`, for a caller that reads `branch` at `version`.
///
/// # Errors
/// `Store` if the branch does not exist or the store cannot be read.
pub fn store(store: &Arc<Store>, branch: BranchId, version: Version) -> Result<Rows, HistoryError> {
    let status = store.status()?;
    let row = vec![
        Field::text(store.path().display().to_string()),
        Field::count(FORMAT),
        Field::text(store.refs().branch_by_id(branch)?.name),
        Field::count(version.0),
        Field::count(status.head.0),
        Field::count(status.durable.0),
        Field::count(store.page_size()),
        Field::count(status.log_bytes),
        Field::count(status.segments),
        Field::count(status.index_bytes),
        Field::count(status.page_images),
        // Version 0 means that there is no checkpoint yet.
        if status.checkpoint == Version(0) {
            Field::Null
        } else {
            Field::count(status.checkpoint.0)
        },
        Field::count(status.pack_bytes),
        Field::count(status.plain_bytes),
        Field::count(status.packs),
        Field::text(status.retention.to_string()),
        Field::text(status.compression.to_string()),
        status.older_key_bytes.map_or(Field::Null, Field::count),
        status.checkpoint_error.map_or(Field::Null, Field::text),
        Field::count(status.history.bytes),
        Field::count(status.history.max_bytes),
        Field::count(status.history.free_bytes),
        Field::count(status.history.min_free_bytes),
        Field::count(status.history.oldest_version.0),
        Field::Time(status.history.oldest_ms),
        status.thread_error.map_or(Field::Null, Field::text),
    ];
    Ok(Box::new(std::iter::once(Ok(row))))
}
