//! Records in `maniac_changed_ids` the ids that have come to mean another row.
//!
//! The table is part of the database, so its rows commit with their merge, outlive the log, and
//! reach every branch that includes that merge.

use std::collections::{BTreeMap, BTreeSet};

use maniac_base::{BranchId, Version};
use maniac_sql::sql;
use maniac_sqlite_host::private_connection::to_snapshot;
use maniac_sqlite_host::{Connection, edit_draft};
use maniac_store::{Snapshot, Store};

use crate::error::Result;
use crate::schema_cache::schema_of;
use crate::three_way::{Pair, Side};

const TABLE: &str = "maniac_changed_ids";
const COLUMNS: &str = "event TEXT, table_name TEXT, old_id INTEGER, new_id INTEGER";

/// The prefixes of the events of [`push_event`], [`keep_event`], [`pruned_event`] and
/// [`return_event`].
pub(crate) const PUSH: &str = "push/";
pub(crate) const KEEP: &str = "keep/";
pub(crate) const PRUNED: &str = "pruned/";
pub(crate) const RETURN: &str = "return/";
/// The prefixes of the events of [`commit_event`], which matter only once the log is pruned.
pub(crate) const REPLACED: &str = "replaced/";
pub(crate) const RESTORED: &str = "restored/";

/// Names the store in an event. Versions are those of one store, but the records also reach its
/// clones, so every event says whose versions it means.
fn name_of(store: &Store) -> String {
    format!("{:016x}", store.id().halves()[1])
}

/// Names one side of a merge. A branch merges a version once.
pub(crate) fn merge_event(store: &Store, branch: BranchId, source: Version, side: Side) -> String {
    format!(
        "merge/{}/{}/{source}/{}",
        name_of(store),
        branch.0,
        match side {
            Side::Ours => "ours",
            Side::Theirs => "theirs",
        }
    )
}

/// Names the undo that a branch commits on top of the version `head`.
pub(crate) fn undo_event(store: &Store, branch: BranchId, head: Version) -> String {
    format!("undo/{}/{}/{head}", name_of(store), branch.0)
}

/// Names the commit on top of `head`, with the prefix [`REPLACED`] or [`RESTORED`].
pub(crate) fn commit_event(prefix: &str, head: &Snapshot) -> String {
    format!(
        "{prefix}{}/{}/{}",
        name_of(head.store()),
        head.branch().0,
        head.version()
    )
}

/// Names the push that creates the origin's commit with this number.
pub(crate) fn push_event(store: &Store, commit: u64) -> String {
    format!("{PUSH}{}/{commit}", name_of(store))
}

/// Names the push that brings back a row, whose record had this checksum when the origin lost it.
pub(crate) fn return_event(store: &Store, commit: u64, checksum: u64) -> String {
    format!("{RETURN}{}/{commit}/{checksum:016x}", name_of(store))
}

/// Returns the checksum in the name of a [`return_event`], or `None` for any other event.
pub(crate) fn returned_checksum(event: &str) -> Option<u64> {
    let (_, digits) = event.strip_prefix(RETURN)?.rsplit_once('/')?;
    u64::from_str_radix(digits, 16).ok()
}

/// Names the pull that keeps rows although this version of the origin has deleted them.
pub(crate) fn keep_event(store: &Store, origin: Version) -> String {
    format!("{KEEP}{}/{origin}", name_of(store))
}

/// Names the changes of a clone since this merge base, whose log was pruned before their push.
pub(crate) fn pruned_event(store: &Store, base: Version) -> String {
    format!("{PRUNED}{}/{base}", name_of(store))
}

/// The primary key of a record.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct RecordKey {
    /// The name of the operation that changed the id, such as a [`merge_event`].
    pub event: String,
    pub table: String,
    pub old_id: i64,
}

impl RecordKey {
    pub(crate) fn new(event: &str, table: &str, old_id: i64) -> RecordKey {
        RecordKey {
            event: event.to_owned(),
            table: table.to_owned(),
            old_id,
        }
    }
}

/// Records that a row has moved to `new`, or is gone.
pub(crate) fn record(db: &Connection, key: &RecordKey, new: Option<i64>) -> Result<()> {
    db.execute_batch(&sql!(
        "CREATE TABLE IF NOT EXISTS main.{TABLE}({COLUMNS}, PRIMARY KEY (table_name, event, old_id)) WITHOUT ROWID"
    ))?;
    db.execute(
        &sql!("INSERT OR REPLACE INTO main.{TABLE} VALUES (?, ?, ?, ?)"),
        (&key.event, &key.table, key.old_id, new),
    )?;
    Ok(())
}

pub(crate) fn remove(db: &Connection, key: &RecordKey) -> Result<()> {
    db.execute(
        &sql!("DELETE FROM main.{TABLE} WHERE (event, table_name, old_id) = (?, ?, ?)"),
        (&key.event, &key.table, key.old_id),
    )?;
    Ok(())
}

/// Returns true if a snapshot has the table.
pub(crate) fn exists(snapshot: &Snapshot) -> Result<bool> {
    Ok(schema_of(snapshot)?.table(TABLE).is_some())
}

/// Returns a draft of a merge base without its records, so that the merge keeps those of both
/// sides. The base loses the table too if a side lacks it.
pub(crate) fn without_records(base: &Snapshot, sides: Pair<&Snapshot>) -> Result<Snapshot> {
    let command = if exists(sides.ours)? && exists(sides.theirs)? {
        "DELETE FROM"
    } else {
        "DROP TABLE"
    };
    edit_draft(base, |db| {
        Ok(db.execute_batch(&sql!("{command} main.{TABLE}"))?)
    })
}

/// The records that some snapshots have in `maniac_changed_ids`, the *ledger*.
///
/// A record has an event, a table, an old id and a new id, which is NULL if the row is gone. An
/// *event* names the operation that changed the id, such as one side of a merge, an undo or a push.
pub(crate) struct Ledger(Vec<Connection>);

impl Ledger {
    /// Opens a connection to each of the snapshots that has the table.
    pub(crate) fn open(snapshots: &[&Snapshot]) -> Result<Ledger> {
        let mut connections = Vec::new();
        for snapshot in snapshots {
            if exists(snapshot)? {
                connections.push(to_snapshot(snapshot)?);
            }
        }
        Ok(Ledger(connections))
    }

    /// Returns the number of records.
    pub(crate) fn count(&self) -> Result<i64> {
        let sql = sql!("SELECT count(*) FROM {TABLE}");
        let mut count = 0;
        for db in &self.0 {
            count += db.query_row(&sql, [], |row| row.get::<_, i64>(0))?;
        }
        Ok(count)
    }

    /// Returns the number of records, without those that matter only once the log is pruned.
    pub(crate) fn count_of_changed_ids(&self) -> Result<i64> {
        let sql = sql!(
            "SELECT count(*) FROM {TABLE} WHERE event NOT GLOB '{REPLACED}*' AND event NOT GLOB '{RESTORED}*'"
        );
        let mut count = 0;
        for db in &self.0 {
            count += db.query_row(&sql, [], |row| row.get::<_, i64>(0))?;
        }
        Ok(count)
    }

    /// Returns true if a merge or an undo in this store has changed an id of the table.
    pub(crate) fn has_moves(&self, store: &Store, table: &str) -> Result<bool> {
        // The range selects the events with a prefix, because '~' sorts after their characters.
        let sql =
            sql!("SELECT 1 FROM {TABLE} WHERE table_name = ?1 AND event BETWEEN ?2 AND ?2 || '~'");
        for db in &self.0 {
            for operation in ["merge", "undo"] {
                let prefix = format!("{operation}/{}/", name_of(store));
                if db.prepare(&sql)?.exists([table, &prefix])? {
                    return Ok(true);
                }
            }
        }
        Ok(false)
    }

    /// Returns true if any record gives a row of the table another id.
    pub(crate) fn has_moves_of_any_clone(&self, table: &str) -> Result<bool> {
        let sql = sql!("SELECT 1 FROM {TABLE} WHERE table_name = ? AND new_id <> old_id");
        for db in &self.0 {
            if db.prepare(&sql)?.exists([table])? {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Returns the old and the new id of each recorded move in the table.
    fn moves(&self, table: &str) -> Result<Vec<[i64; 2]>> {
        let sql =
            sql!("SELECT old_id, new_id FROM {TABLE} WHERE table_name = ? AND new_id NOT NULL");
        let mut moves = Vec::new();
        for db in &self.0 {
            let mut query = db.prepare(&sql)?;
            for old_and_new in query.query_map([table], |row| Ok([row.get(0)?, row.get(1)?]))? {
                moves.push(old_and_new?);
            }
        }
        Ok(moves)
    }

    /// Returns every id of the table that a row has left or has moved to.
    pub(crate) fn moved_ids(&self, table: &str) -> Result<BTreeSet<i64>> {
        Ok(self.moves(table)?.into_iter().flatten().collect())
    }

    /// Returns `ids`, and all others that their rows may have had. A reset can reverse a move.
    pub(crate) fn related_ids(&self, table: &str, ids: &BTreeSet<i64>) -> Result<BTreeSet<i64>> {
        let mut neighbours = BTreeMap::<i64, Vec<i64>>::new();
        for [old, new] in self.moves(table)? {
            neighbours.entry(old).or_default().push(new);
            neighbours.entry(new).or_default().push(old);
        }
        let mut related = ids.clone();
        let mut pending = Vec::from_iter(ids.iter().copied());
        while let Some(id) = pending.pop() {
            for other in neighbours.remove(&id).unwrap_or_default() {
                related.insert(other);
                pending.push(other);
            }
        }
        Ok(related)
    }

    /// Returns a draft of `earlier` that also has these records. An undo or a reset must keep them,
    /// because other branches and clones still have the ids that they describe.
    pub(crate) fn added_to(&self, earlier: &Snapshot) -> Result<Snapshot> {
        if self.count()? == 0 {
            return Ok(earlier.clone());
        }
        edit_draft(earlier, |target| {
            for db in &self.0 {
                let mut query = db.prepare(&sql!("SELECT * FROM {TABLE}"))?;
                let mut rows = query.query([])?;
                while let Some(row) = rows.next()? {
                    let key = RecordKey {
                        event: row.get(0)?,
                        table: row.get(1)?,
                        old_id: row.get(2)?,
                    };
                    record(target, &key, row.get(3)?)?;
                }
            }
            Ok(())
        })
    }

    /// Returns the new ids by the old ones. A row without a new id is gone.
    pub(crate) fn of_event(&self, event: &str, table: &str) -> Result<BTreeMap<i64, Option<i64>>> {
        let mut ids = Vec::new();
        for db in &self.0 {
            let mut query = db.prepare(&sql!(
                "SELECT old_id, new_id FROM {TABLE} WHERE table_name = ? AND event = ?"
            ))?;
            ids.extend(query.query_map([table, event], |row| Ok((row.get(0)?, row.get(1)?)))?);
        }
        Ok(ids.into_iter().collect::<rusqlite::Result<_>>()?)
    }

    /// Returns the records that an older ledger lacks, of the events with this prefix.
    pub(crate) fn since(
        &self,
        older: &Ledger,
        prefix: &str,
        table: &str,
    ) -> Result<BTreeSet<RecordKey>> {
        Ok(&self.records(prefix, table)? - &older.records(prefix, table)?)
    }

    /// Returns the keys of the table's records whose events begin with `prefix`.
    fn records(&self, prefix: &str, table: &str) -> rusqlite::Result<BTreeSet<RecordKey>> {
        // The range selects the prefix, because '~' sorts after the characters of an event.
        let sql = sql!(
            "SELECT event, old_id FROM {TABLE} WHERE table_name = ?1 AND event BETWEEN ?2 AND ?2 || '~'"
        );
        let mut keys = Vec::new();
        for db in &self.0 {
            let mut query = db.prepare(&sql)?;
            keys.extend(query.query_map([table, prefix], |row| {
                Ok(RecordKey {
                    event: row.get(0)?,
                    table: table.to_owned(),
                    old_id: row.get(1)?,
                })
            })?);
        }
        keys.into_iter().collect()
    }
}
