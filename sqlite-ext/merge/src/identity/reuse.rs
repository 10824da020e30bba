//! Finds ids that have passed from a deleted row to a new one, which a difference shows as an
//! update.
//!
//! The row that had the id is *replaced*. The [`Ledger`] records such ids for other clones.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use maniac_changeset::Op;
use maniac_sql::{Joined, sql};
use maniac_sqlite_format::quote_identifier;
use maniac_sqlite_host::private_connection::{to_branch, to_snapshot};
use maniac_sqlite_host::{Atomic, Branch, ForeignKey, edit_draft};
use maniac_store::Snapshot;
use maniac_sync::Tracking;

use super::history::read_log;
use super::ids::{RowsById, changed_ids, tables_with_ids};
use super::ledger::{self, Ledger, PRUNED, PUSH, RETURN, RecordKey, push_event};
use super::pruned::doubtful_ids;
use super::returns::{Push, unpushed_sources};
use super::trace::{Node, Tracer};
use crate::apply::guard::SettingsGuard;
use crate::conflict::{Conflict, Kind};
use crate::error::Result;
use crate::planner::changes;
use crate::rules::Rules;
use crate::schema_cache::schema_of;
use crate::spool::each;

/// Returns those of the seemingly updated rows that `side` has deleted.
pub(crate) fn replaced(
    ledger: &Ledger,
    [base, side]: [&Node; 2],
    table: &str,
    updated: &[i64],
) -> Result<Vec<i64>> {
    if updated.is_empty() || RowsById::open(&base.snapshot, table)?.is_none() {
        return Ok(Vec::new());
    }
    let tracer = Tracer::new(ledger, table);
    // A row that is gone, or is at another id, is not the row that has its id now.
    let current_ids = tracer.follow(base, side, updated.iter().copied().map(Some).collect())?;
    Ok(updated
        .iter()
        .zip(current_ids)
        .filter(|(id, now)| Some(**id) != *now)
        .map(|(id, _)| *id)
        .collect())
}

/// Adds to `children` the rows of a side that refer to one of `parents`, and differ from the base's
/// rows with their ids. Such a reference is in no difference if the base's row has it too.
pub(crate) fn add_children(
    [base, side]: [&Snapshot; 2],
    rules: &Rules,
    parents: &BTreeSet<(String, i64)>,
    children: &mut BTreeMap<String, BTreeSet<i64>>,
) -> Result<()> {
    if parents.is_empty() {
        return Ok(());
    }
    let db = to_snapshot(side)?;
    for key in rules.foreign_keys(&db, &*schema_of(side)?)? {
        let ForeignKey {
            child,
            parent,
            columns,
            ..
        } = key;
        // Only a key of one column, in a table with integer ids, is followed.
        let (Some(old), Some(new), [(from, _)]) = (
            RowsById::open(base, &child)?,
            RowsById::open(side, &child)?,
            &columns[..],
        ) else {
            continue;
        };
        let ids = parents
            .iter()
            .filter(|(table, _)| *table == parent)
            .map(|(_, id)| id);
        let table = quote_identifier(&child);
        let from = quote_identifier(from);
        let ids = ids.joined(", ");
        let mut query = db.prepare(&sql!("SELECT _rowid_ FROM {table} WHERE {from} IN ({ids})"))?;
        for id in query.query_map([], |row| row.get(0))? {
            let id = id?;
            if old.has(id)? && old.record(id)? != new.record(id)? {
                children.entry(child.to_string()).or_default().insert(id);
            }
        }
    }
    Ok(())
}

/// Returns a base without the rows. Each then collides with its successor, as two new rows do.
pub(crate) fn without(base: &Snapshot, rows: &BTreeSet<(String, i64)>) -> Result<Snapshot> {
    edit_draft(base, |db| {
        let _guard = SettingsGuard::new(db)?;
        for (table, id) in rows {
            db.execute(
                &sql!(
                    "DELETE FROM main.{} WHERE _rowid_ = ?",
                    quote_identifier(table)
                ),
                [id],
            )?;
        }
        Ok(())
    })
}

/// Gives the conflicts of these rows their true cause.
pub(crate) fn explain(conflicts: &mut [Conflict], rows: &BTreeSet<(String, i64)>) {
    for conflict in conflicts {
        if conflict.kind != Kind::Both {
            continue;
        }
        let Conflict {
            table, key, reason, ..
        } = conflict;
        // The key is a JSON object, whose last value is the id.
        let last_value = key.trim_end_matches('}').rsplit(':').next();
        if let Some(Ok(id)) = last_value.map(str::parse::<i64>)
            && rows.contains(&(table.clone(), id))
        {
            *reason = Some(format!(
                "one side deleted row {id} of \"{table}\" and reused its id, which the other side uses too (give the \
                 new row another id; AUTOINCREMENT prevents reuse)"
            ));
        }
    }
}

/// Records the ids that `head` has reused since the last push, and the rows that it has brought
/// back. Other clones could not detect them, because they see only the net effect of a push.
/// Returns true if that took a commit.
pub(crate) fn record_reused_ids(
    main: &Branch,
    tracking: &Tracking,
    head: &Snapshot,
) -> Result<bool> {
    let schema = schema_of(head)?;
    // Before the first push, no other clone can have a row whose id could be reused.
    if tracking.commits() == 0 || tables_with_ids(&schema).next().is_none() {
        return Ok(false);
    }
    let base = head.merge_bases(&tracking.snapshot)?.newest;
    // These ids may have been reused in a part of the log that is pruned.
    let doubtful = doubtful_ids(&Node::stored(&base), head)?;
    // `may_have_deleted` is false if the log rules out both a reused id and a returned row.
    if doubtful.is_empty() && !may_have_deleted(&base, head)? {
        return Ok(false);
    }

    let ledger = Ledger::open(&[head])?;
    let pushed = Ledger::open(&[&base])?;
    let (changes, _) = changes(&base, head)?;
    let push = Push {
        head,
        origin: &tracking.snapshot,
        commit: tracking.commits() + 1,
        ledger: &ledger,
        sources: &unpushed_sources(head, &tracking.snapshot)?,
    };
    let event = push_event(&main.store, push.commit);
    let nodes = [&base, head].map(Node::stored);
    let rules = Rules::read(head)?;

    // Compare the records that this push needs with those that `head` has and has not pushed.
    let mut needed = BTreeMap::new();
    let mut recorded = BTreeMap::new();
    for table in tables_with_ids(&schema).map(|table| &table.name) {
        if rules.is_local(table) {
            continue;
        }
        let updated = changed_ids(&changes, table, Op::Update)?;
        let reused = replaced(&ledger, nodes.each_ref(), table, &updated)?;
        let mut new_rows = BTreeSet::from_iter(changed_ids(&changes, table, Op::Insert)?);
        new_rows.extend(&reused);
        // A record without a new id says that the row which had this id is gone.
        for id in reused {
            needed.insert(RecordKey::new(&event, table, id), None);
        }
        for (key, id) in push.returned_rows(table, &new_rows)? {
            needed.insert(key, Some(id));
        }
        for key in doubtful.iter().filter(|key| table.is_spelled(&key.table)) {
            needed.insert(key.clone(), None);
        }

        let mut unpushed = &ledger.since(&pushed, PRUNED, table)? & &doubtful;
        // The records of a push that has failed may be wrong after a pull, so check them too.
        unpushed.extend(ledger.since(&pushed, PUSH, table)?);
        recorded.extend(unpushed.into_iter().map(|key| (key, None)));
        for key in ledger.since(&pushed, RETURN, table)? {
            let new_id = ledger.of_event(&key.event, table)?[&key.old_id];
            recorded.insert(key, new_id);
        }
    }
    if needed == recorded {
        return Ok(false);
    }

    let db = &to_branch(&main.store, main.id)?;
    // The connection that has started a sync may be closing while it holds the write lock, so wait
    // briefly for that lock.
    db.busy_timeout(Duration::from_secs(1))?;
    // With `true`, the write lock is taken at once.
    let atomic = Atomic::begin_immediate(db, main.vfs)?;
    for key in recorded.keys() {
        ledger::remove(db, key)?;
    }
    for (key, new_id) in &needed {
        ledger::record(db, key, *new_id)?;
    }
    atomic.commit()?;
    Ok(true)
}

/// Returns false if the log shows that a comparison would find no reused id and no returned row.
fn may_have_deleted(base: &Snapshot, head: &Snapshot) -> Result<bool> {
    // This is the commit that has merged `base` into `main`, if there is one.
    let merge = head.merge_of(base);
    let mut may_have_deleted = false;
    let end = (head.version(), head.branch());
    read_log(head, base.version(), end, &mut |entry| {
        // The changeset of such a commit may not show every deletion.
        may_have_deleted |= !entry.fast_forward
            && (entry.derived
                || entry.restored.is_some()
                || !entry.reused_ids.is_empty()
                || entry.references.is_some()
                || Some(entry.version) == merge);
        each(&entry.changeset, |_, change| {
            may_have_deleted |= change.op == Op::Delete
        })
    })?;
    Ok(may_have_deleted)
}
