//! Finds the rows that one migration has inserted on both branches, under different ids.
//!
//! That happens if one branch had inserted rows of its own before. If the tool records the
//! migration in a later transaction, its inserts count as edits, and both copies would be kept.
//! Without a unique key, nothing proves that they are one row.

use std::collections::HashMap;

use super::edits::UpgradedSide;
use crate::bookkeeping::is_bookkeeping;
use crate::conflict::{Conflict, Policy};
use crate::constraints::has_unique_key;
use crate::error::Result;
use crate::identity::ids::RowsById;
use crate::schema_cache::schema_of;
use crate::three_way::Pair;

/// Returns a conflict for each table that has such rows, unless the migration has created it.
pub(crate) fn duplicates(
    Pair { ours, theirs }: &Pair<UpgradedSide>,
    policy: Policy,
) -> Result<Vec<Conflict>> {
    let schema = schema_of(&ours.head)?;
    let mut conflicts = Vec::new();
    for table in &schema.tables {
        let name = &table.name;
        // Other steps match the rows of a new table, and a unique key would expose the copies.
        if ours.created.contains(name.as_str())
            || is_bookkeeping(table)
            || has_unique_key(&schema, name)
        {
            continue;
        }
        let our_rows = ids_by_checksum(ours, name)?;
        let mut pairs = Vec::new();
        for (checksum, their_ids) in ids_by_checksum(theirs, name)? {
            // Equal rows under one id merge into one, so look for an id that only each side has.
            if let Some(our_ids) = our_rows.get(&checksum)
                && let Some(their_id) = their_ids.iter().find(|id| !our_ids.contains(id))
                && let Some(our_id) = our_ids.iter().find(|id| !their_ids.contains(id))
            {
                pairs.push((*our_id, *their_id));
            }
        }
        if let Some((our_id, their_id)) = pairs.iter().min() {
            let reason = format!(
                "the migration may have inserted equal rows under different ids, such as {our_id} here and {their_id} on the \
                 other branch (a policy keeps both copies; to keep one, first delete the others on their branch)"
            );
            conflicts.push(Conflict::of_object("table", name, &reason, policy));
        }
    }
    Ok(conflicts)
}

/// Returns the rows that a side's upgrade may have inserted into a table, and that it still has.
/// They are grouped by the checksum of their values, which does not include the id.
fn ids_by_checksum(side: &UpgradedSide, table: &str) -> Result<HashMap<u64, Vec<i64>>> {
    let mut ids = HashMap::<_, Vec<_>>::new();
    let Some(inserted) = side.inserted.get(table) else {
        return Ok(ids);
    };
    let (Some(upgraded), Some(head)) = (
        RowsById::open(&side.snapshot, table)?,
        RowsById::open(&side.head, table)?,
    ) else {
        return Ok(ids);
    };
    for &id in inserted {
        if let Some(checksum) = upgraded.checksum(id)?
            && head.has(id)?
        {
            ids.entry(checksum).or_default().push(id);
        }
    }
    Ok(ids)
}
