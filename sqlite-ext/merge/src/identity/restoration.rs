//! Finds what an undo or a reset must record, so that a merge knows of it without the log.
//!
//! Net changes show neither that an id has come to mean another row, nor that a new row is an old
//! one come back. Both matter only if the restored version lacks a merge base with another branch,
//! so most undos and resets record nothing.

use std::collections::BTreeSet;
use std::sync::Arc;

use maniac_changeset::Op;
use maniac_store::{Snapshot, Store};

use super::history::stored_bases;
use super::ids::{RowsById, changed_ids, tables_with_ids};
use super::ledger::{Ledger, REPLACED, RESTORED, RecordKey, commit_event};
use super::trace::Tracer;
use crate::error::Result;
use crate::planner::changes;
use crate::schema_cache::schema_of;
use crate::spool::Spool;

/// Returns false for a store with nothing to merge, and for one that follows a file. That file
/// belongs to its application, and would get the records of any branch that is merged into it.
pub(crate) fn needs_records(store: &Arc<Store>) -> Result<bool> {
    Ok(store.refs().all_branches()?.len() > 1 && store.followed_file().path()?.is_none())
}

/// An undo or a reset of the branch whose newest version is `head`.
pub(crate) struct Restoration<'s> {
    pub head: &'s Snapshot,
    /// The stored version whose rows come back.
    pub restored: &'s Snapshot,
    /// The last version that an undo takes back. A reset has none.
    pub undone: Option<&'s Snapshot>,
}

impl Restoration<'_> {
    /// Returns the records that the commit needs.
    pub(crate) fn records(&self) -> Result<BTreeSet<RecordKey>> {
        let mut records = BTreeSet::new();
        if !needs_records(self.head.store())? {
            return Ok(records);
        }
        for base in self.crossed_bases()? {
            let ledger = Ledger::open(&[&base, self.head, self.restored])?;
            let (written, _) = changes(self.undone.unwrap_or(&base), self.restored)?;
            for table in tables_with_ids(&*schema_of(self.restored)?) {
                let Some(base_rows) = RowsById::open(&base, &table.name)? else {
                    continue;
                };
                if let Some(id) = self.lowest_replaced(&base_rows, &ledger, &written)? {
                    records.insert(RecordKey::new(
                        &commit_event(REPLACED, self.head),
                        &table.name,
                        id,
                    ));
                    records.insert(RecordKey::new(
                        &commit_event(RESTORED, self.head),
                        &table.name,
                        id,
                    ));
                }
                for id in changed_ids(&written, &table.name, Op::Insert)? {
                    if !base_rows.has(id)? {
                        records.insert(RecordKey::new(
                            &commit_event(RESTORED, self.head),
                            &table.name,
                            id,
                        ));
                        break;
                    }
                }
            }
        }
        Ok(records)
    }

    /// Returns the merge bases with other branches that the restored version does not include.
    fn crossed_bases(&self) -> Result<Vec<Snapshot>> {
        let store = self.head.store();
        let mut crossed: Vec<Snapshot> = Vec::new();
        for branch in store.refs().all_branches()? {
            if branch.id == self.head.branch() {
                continue;
            }
            let (_, other) = store.newest_snapshot(branch.id)?;
            for base in stored_bases(self.head, &other)?.unwrap_or_default() {
                let is_listed = crossed
                    .iter()
                    .any(|listed| listed.version() == base.version());
                if !is_listed && !self.restored.includes(&base) {
                    crossed.push(base);
                }
            }
        }
        Ok(crossed)
    }

    /// Returns the lowest id of a base's row that may mean another row from now on.
    fn lowest_replaced(
        &self,
        base: &RowsById,
        ledger: &Ledger,
        written: &Spool,
    ) -> Result<Option<i64>> {
        let table = &base.table.name;
        let mut replaced = Vec::new();

        // A reset also restores the counter of AUTOINCREMENT, which then repeats the ids above it.
        if self.undone.is_none()
            && let Some(base_counter) = base.counter()?
            && let Some(restored) = RowsById::open(self.restored, table)?
            && restored.last_id()? < base_counter
        {
            replaced.push(restored.last_id()? + 1);
        }

        let mut ids = changed_ids(written, table, Op::Update)?;
        ids.extend(changed_ids(written, table, Op::Insert)?);
        let mut ids = Vec::from_iter(ids.into_iter().map(Some));
        base.retain_present(&mut ids)?;
        let restored_ids =
            Tracer::new(ledger, table).correspond(&base.snapshot, self.restored, &ids)?;
        for (n, id) in ids.iter().enumerate() {
            // If the history is incomplete, any of these rows may be another one.
            let is_same_row = restored_ids
                .as_ref()
                .is_some_and(|restored| restored[n] == *id);
            if !is_same_row {
                replaced.extend(*id);
            }
        }
        Ok(replaced.into_iter().min())
    }
}
