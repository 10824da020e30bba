//! One changeset for a range of versions.

use std::sync::Arc;

use maniac_base::{BranchId, Version};
use maniac_changeset::Group;
use maniac_store::Store;

use crate::difference::whole_difference;
use crate::{HistoryError, Stream};

/// Returns the session changeset from version `from` of a branch to version `to`. It has the net
/// change of each row, and is empty if no row changed.
///
/// If the range has a schema change or an unreadable version, its changesets cannot be combined.
/// The two snapshots are then compared instead, using the columns of the newer one.
///
/// # Errors
/// `Backwards` if `from` is after `to`. `Store` if the range has been pruned or cannot be read.
pub fn changeset(
    store: &Arc<Store>,
    branch: BranchId,
    from: Version,
    to: Version,
) -> Result<Vec<u8>, HistoryError> {
    if from > to {
        return Err(HistoryError::Backwards { from, to });
    }
    let mut group = Group::new();
    for entry in Stream::new(store, branch).follow(from)?.up_to(to) {
        let entry = entry?;
        // An entry that `reaches` back before its base also covers earlier versions, in which a
        // table was unreadable.
        let can_combine =
            entry.schema.is_empty() && entry.unreadable.is_empty() && entry.reaches == entry.base;
        if !can_combine {
            let older = store.snapshot(branch, from)?;
            let newer = store.snapshot(branch, to)?;
            return whole_difference(&older, &newer);
        }
        group
            .add(&entry.changeset)
            .map_err(|source| HistoryError::Changeset {
                version: entry.version,
                source,
            })?;
    }
    Ok(group.finish())
}
