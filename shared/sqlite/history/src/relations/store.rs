//! `maniac_store`: one row about the store.

use std::sync::Arc;

use maniac_base::{BranchId, Version};
use maniac_status::{StoreRow, Time};
use maniac_store::{FORMAT, Store};

use super::{Relation, Rows, Type};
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
        ("dropped_branch_bytes", Type::Integer),
        ("warning", Type::Text),
    ],
};

/// Returns the row of `maniac_store`, for a caller that reads `branch` at `version`.
///
/// # Errors
/// `Store` if the branch does not exist or the store cannot be read.
pub fn store(store: &Arc<Store>, branch: BranchId, version: Version) -> Result<Rows, HistoryError> {
    let status = store.status()?;
    let row = StoreRow {
        path: store.path().display().to_string(),
        format: FORMAT.into(),
        branch: store.refs().branch_by_id(branch)?.name,
        version: version.0 as i64,
        latest_version: status.head.0 as i64,
        durable_version: status.durable.0 as i64,
        page_size: store.page_size().into(),
        log_bytes: status.log_bytes as i64,
        segments: status.segments as i64,
        index_bytes: status.index_bytes as i64,
        page_images: status.page_images as i64,
        checkpoint_version: if status.checkpoint == Version(0) {
            None
        } else {
            Some(status.checkpoint.0 as i64)
        },
        pack_bytes: status.pack_bytes as i64,
        plain_bytes: status.plain_bytes as i64,
        packs: status.packs as i64,
        retention: status.retention.to_string(),
        compression: status.compression.to_string(),
        older_key_bytes: status.older_key_bytes.map(|bytes| bytes as i64),
        checkpoint_error: status.checkpoint_error,
        history_bytes: status.history.bytes as i64,
        max_history_bytes: status.history.max_bytes as i64,
        free_bytes: status.history.free_bytes as i64,
        min_free_bytes: status.history.min_free_bytes as i64,
        oldest_version: status.history.oldest_version.0 as i64,
        oldest_time: Time {
            unix_ms: status.history.oldest_ms,
        },
        thread_error: status.thread_error.map(String::from),
        // The status must also be available while the log is corrupt, so this is then unknown.
        dropped_branch_bytes: store.dropped_branch_bytes().ok().map(|bytes| bytes as i64),
        warning: status.warning,
    };
    Ok(Box::new(std::iter::once(Ok(STORE.row(&row)))))
}
