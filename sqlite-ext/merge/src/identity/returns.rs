//! Finds the rows that the origin has deleted, and that a clone's next push brings back.
//!
//! A push has only the net changes, so other clones would take such a row for a new one with a
//! reused id. The push therefore records which deleted row it is.

use std::collections::{BTreeMap, BTreeSet};

use maniac_base::BranchId;
use maniac_store::{Entry, Snapshot};

use super::fate::Fate;
use super::history::{read_log, stored_bases};
use super::ids::RowsById;
use super::ledger::{Ledger, RecordKey, return_event};
use super::trace::{Node, Tracer};
use crate::conflict::RESOLVED_CONFLICTS_TABLE;
use crate::error::Result;
use crate::spool::each;

/// Returns the stored versions of `main` from which its unpushed commits may have got rows back:
/// those that an undo or a reset has restored, and those before a pull whose policy may
/// have kept a row.
pub(crate) fn unpushed_sources(head: &Snapshot, origin: &Snapshot) -> Result<Vec<Snapshot>> {
    let mut versions = BTreeSet::new();
    let end = (head.version(), head.branch());
    read_log(head, origin.newest_of_main(), end, &mut |entry| {
        versions.extend(entry.restored);
        if entry.is_merge && !entry.fast_forward && may_have_resolved_conflicts(&entry)? {
            versions.insert(entry.base);
        }
        Ok(())
    })?;
    let mut sources = Vec::new();
    for version in versions {
        sources.extend(head.ancestor((BranchId::MAIN, version))?);
    }
    Ok(sources)
}

/// Returns false if the changes of a merge show that it has recorded no resolved conflict.
fn may_have_resolved_conflicts(merge: &Entry) -> Result<bool> {
    // The changeset of a derived entry is not stored, so it may have any table.
    let mut has_records = merge.derived;
    each(&merge.changeset, |header, _| {
        has_records |= header.name == RESOLVED_CONFLICTS_TABLE
    })?;
    Ok(has_records)
}

/// A push of `head`, which becomes the commit with the number `commit` after `origin`.
pub(crate) struct Push<'p> {
    pub head: &'p Snapshot,
    pub origin: &'p Snapshot,
    pub commit: u64,
    /// The records of `head`.
    pub ledger: &'p Ledger,
    /// The result of [`unpushed_sources`].
    pub sources: &'p [Snapshot],
}

impl Push<'_> {
    /// Returns a record, with its new id, for each returned row among the `new_rows` of a table.
    /// A row needs none if it has the id and the values with which it was deleted, and replaces no
    /// other row.
    pub(crate) fn returned_rows(
        &self,
        table: &str,
        new_rows: &BTreeSet<i64>,
    ) -> Result<BTreeMap<RecordKey, i64>> {
        let mut records = BTreeMap::new();
        let (Some(rows), Some(pushed_rows)) = (
            RowsById::open(self.head, table)?,
            RowsById::open(self.origin, table)?,
        ) else {
            return Ok(records);
        };
        if new_rows.is_empty() || self.sources.is_empty() {
            return Ok(records);
        }

        let store = self.head.store();
        let tracer = Tracer::new(self.ledger, table);
        // A returned row may have had other ids before, so follow all that the ledger connects.
        let related_ids = self.ledger.related_ids(table, new_rows)?;
        for source in self.sources {
            // Follow the rows from a version that both the source and the origin include, to `head`
            // and to the origin. If no such version is stored, nothing can be proved.
            for shared in stored_bases(source, self.origin)?.unwrap_or_default() {
                let Some(shared_rows) = RowsById::open(&shared, table)? else {
                    continue;
                };
                let mut ids = Vec::from_iter(related_ids.iter().copied().map(Some));
                shared_rows.retain_present(&mut ids)?;
                ids.retain(Option::is_some);
                if ids.is_empty() {
                    continue;
                }
                let head_ids = tracer.follow(
                    &Node::stored(&shared),
                    &Node::stored(self.head),
                    ids.clone(),
                )?;
                let origin_fates = tracer.fates(&shared, self.origin, ids)?;
                for (fate, head_id) in origin_fates.into_iter().zip(head_ids) {
                    // To other clones, a row that a reset has moved looks deleted by this push, so
                    // treat it as deleted.
                    let fate = match fate {
                        Fate::At(id) if head_id != Some(id) => {
                            Fate::deleted(Some(&pushed_rows), id)?
                        }
                        other => other,
                    };
                    if let (Fate::Deleted { id, checksum }, Some(head_id)) = (fate, head_id)
                        && new_rows.contains(&head_id)
                        && (head_id != id
                            || rows.checksum(id)? != Some(checksum)
                            || pushed_rows.has(id)?)
                    {
                        let event = return_event(store, self.commit, checksum);
                        records.insert(RecordKey::new(&event, table, id), head_id);
                    }
                }
            }
        }
        Ok(records)
    }
}
