//! Describes what has become of a row that is followed through the history.

use std::collections::{BTreeMap, BTreeSet};

use super::ids::{Ids, RowsById};
use crate::error::Result;

/// What has become of a row that is followed through the history.
///
/// The checksum of a deleted row's values lets the trace recognize the row if it is inserted again.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) enum Fate {
    /// The row has this id.
    At(i64),
    /// The row was deleted with this id, and with a record of this checksum.
    Deleted { id: i64, checksum: u64 },
    /// The row is gone, and its last values are unknown.
    Gone,
}

impl Fate {
    pub(crate) fn of(id: Option<i64>) -> Fate {
        id.map_or(Fate::Gone, Fate::At)
    }

    /// Returns the fate of the row that had `id` in `rows`, and has been deleted since.
    /// `rows` is `None` if that version is no longer stored. The values are then unknown.
    pub(crate) fn deleted(rows: Option<&RowsById>, id: i64) -> Result<Fate> {
        let checksum = match rows {
            Some(rows) => rows.checksum(id)?,
            None => None,
        };
        Ok(checksum.map_or(Fate::Gone, |checksum| Fate::Deleted { id, checksum }))
    }

    pub(crate) fn id(self) -> Option<i64> {
        match self {
            Fate::At(id) => Some(id),
            Fate::Deleted { .. } | Fate::Gone => None,
        }
    }
}

pub(crate) fn ids_of(fates: &[Fate]) -> Ids {
    fates.iter().map(|fate| fate.id()).collect()
}

/// Marks the rows as gone whose ids a version lacks.
pub(crate) fn clear_missing(rows: &RowsById, fates: &mut [Fate]) -> Result<()> {
    for fate in fates {
        if let Fate::At(id) = *fate
            && !rows.has(id)?
        {
            *fate = Fate::Gone;
        }
    }
    Ok(())
}

/// Returns the indexes of the rows that have each id, or had it when they were deleted.
pub(crate) fn by_last_id(fates: &[Fate]) -> BTreeMap<i64, Vec<usize>> {
    let mut indexes = BTreeMap::<_, Vec<_>>::new();
    for (index, fate) in fates.iter().enumerate() {
        if let Fate::At(id) | Fate::Deleted { id, .. } = fate {
            indexes.entry(*id).or_default().push(index);
        }
    }
    indexes
}

/// Adds to the fates after a merge what one parent knows of the missing rows, so that they can
/// return. `earlier` are the fates in that parent, and `before` its rows.
pub(crate) fn add_deletions(
    fates: &mut [Fate],
    earlier: &[Fate],
    [before, merged]: [Option<&RowsById>; 2],
) -> Result<()> {
    let taken = BTreeSet::from_iter(fates.iter().filter_map(|fate| fate.id()));
    for (fate, &earlier) in fates.iter_mut().zip(earlier) {
        // Only a row of which nothing is known after the merge takes what the parent knows.
        *fate = match (*fate, earlier) {
            (Fate::Gone, Fate::At(id)) => Fate::deleted(before, id)?,
            // The undo of a followed file arrives as an insert of the same values, so such an
            // insert brings the row back.
            (Fate::Gone, Fate::Deleted { id, .. })
                if !taken.contains(&id) && Fate::deleted(merged, id)? == earlier =>
            {
                Fate::At(id)
            }
            (Fate::Gone, _) => earlier,
            (settled, _) => settled,
        };
    }
    Ok(())
}

/// Adds what another path has found. A row exists if any path has kept it.
pub(crate) fn combine(fates: &mut [Fate], others: Vec<Fate>) {
    for (fate, other) in fates.iter_mut().zip(others) {
        if *fate == Fate::Gone || (fate.id().is_none() && other.id().is_some()) {
            *fate = other;
        }
    }
}
