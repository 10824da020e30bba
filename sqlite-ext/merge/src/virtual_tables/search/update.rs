//! Collects the keys of the rows that a merge changes, and then corrects their documents.
//!
//! TEMP triggers collect the keys, so it does not matter which step of the merge changes a row, or
//! how often. A rollback removes them too.

use std::collections::HashSet;

use maniac_base::Value;
use maniac_history::JsonObject;
use maniac_sql::{AsSql, Sql, sql};
use maniac_sqlite_format::{column_list, quote_identifier};
use maniac_sqlite_host::{Connection, HostError, base_value, sql_value};
use rusqlite::{ErrorCode, Statement, params_from_iter};

use super::documents::{DocumentMerge, Entry};
use super::index::{Document, SearchIndex, Storage};
use super::reader::{Reader, Row};
use crate::conflict::{Conflict, Kind, Policy, Resolution};
use crate::error::Result;
use crate::three_way::{Role, Side, ThreeWay};

/// The most keys that are in memory at once.
const BATCH: usize = 50_000;
/// The events that change a row, each with the row images whose keys are collected.
const EVENTS: [(&str, &[&str]); 3] = [
    ("insert", &["new"]),
    ("update", &["old", "new"]),
    ("delete", &["old"]),
];

/// Returns the name of the TEMP table that collects the keys for the index with this number.
fn key_table(n: usize) -> Sql {
    sql!("maniac_search_{n}")
}

/// Starts collecting keys. Must be called before any row changes.
pub(crate) fn begin(db: &Connection, indexes: &[SearchIndex]) -> Result<()> {
    for (n, index) in indexes.iter().enumerate() {
        let [table, key] = [&index.link.table, &index.link.key].map(|name| quote_identifier(name));
        let keys = key_table(n);
        db.execute_batch(&sql!("CREATE TEMP TABLE IF NOT EXISTS {keys}(key)"))?;
        // All rows will be examined, so no keys need collecting.
        if index.examines_all {
            continue;
        }
        for (event, rows) in EVENTS {
            let body = Sql::from_iter(
                rows.iter()
                    .map(|row| sql!("INSERT INTO {keys} VALUES ({row}.{key});")),
            );
            db.execute_batch(&sql!(
                "CREATE TEMP TRIGGER {keys}_{event} AFTER {event} ON main.{table} BEGIN {body} END"
            ))?;
        }
    }
    Ok(())
}

/// Updates the indexes, and returns their conflicts. Must be called after the last change of a row.
pub(crate) fn finish(
    db: &Connection,
    indexes: &[SearchIndex],
    policy: Policy,
) -> Result<Vec<Conflict>> {
    let mut conflicts = Vec::new();
    for (n, index) in indexes.iter().enumerate() {
        let keys = key_table(n);
        let with_table_name =
            |error| HostError::from(error).context(format!("table {}", index.name));
        if index.examines_all
            || index.changed_documents.rows() > 0
            || db.prepare(&sql!("SELECT 1 FROM temp.{keys}"))?.exists([])?
        {
            let mut update = IndexUpdate::new(db, index, policy).map_err(with_table_name)?;
            update.add_keys_of_changed_documents(&keys)?;
            conflicts.extend(update.run(&keys).map_err(with_table_name)?);
        }
        for (event, _) in EVENTS {
            db.execute_batch(&sql!("DROP TRIGGER IF EXISTS temp.{keys}_{event}"))?;
        }
        drop_temp_table(db, &keys)?;
    }
    Ok(conflicts)
}

/// Empties a TEMP table, and drops it if that is possible.
pub(crate) fn drop_temp_table(db: &Connection, name: impl AsSql) -> rusqlite::Result<()> {
    match db.execute_batch(&sql!("DELETE FROM temp.{name}; DROP TABLE temp.{name}")) {
        // SQLite drops no table while the calling statement reads one. The next merge reuses it.
        Err(error) if error.sqlite_error_code() == Some(ErrorCode::DatabaseLocked) => Ok(()),
        dropped => dropped,
    }
}

/// The correction of one index.
struct IndexUpdate<'c> {
    db: &'c Connection,
    index: &'c SearchIndex,
    policy: Policy,
    merged: Reader<'c>,
    versions: ThreeWay<Option<Reader<'c>>>,
    /// The keys that our rows have given up.
    vacated: HashSet<i64>,
    insert: Statement<'c>,
    delete: Statement<'c>,
    /// True if a document had to be written or removed, but its values are unknown.
    is_incomplete: bool,
    conflicts: Vec<Conflict>,
}

impl<'c> IndexUpdate<'c> {
    fn new(
        db: &'c Connection,
        index: &'c SearchIndex,
        policy: Policy,
    ) -> rusqlite::Result<IndexUpdate<'c>> {
        let name = quote_identifier(&index.name);
        let marks = Sql::from_iter(std::iter::repeat_n(", ?", index.columns.len()));
        let columns = column_list(&index.columns);
        // Without stored documents, FTS5 needs the indexed values to remove one.
        let delete = match index.storage {
            Storage::Own | Storage::Contentless { can_delete: true } => {
                sql!("DELETE FROM main.{name} WHERE rowid = ?")
            }
            _ => sql!(
                "INSERT INTO main.{name}({name}, rowid, {columns}) VALUES ('delete', ?{marks})"
            ),
        };
        let merged = Reader::new(db, &index.link.table, index)?;
        let versions = index.versions.as_ref().try_map(|version| match version {
            Some(version) => Reader::new(&version.db, &version.table, index).map(Some),
            None => Ok(None),
        })?;
        Ok(IndexUpdate {
            db,
            index,
            policy,
            merged,
            versions,
            vacated: index.old_keys.values().copied().collect(),
            insert: db.prepare(&sql!(
                "INSERT INTO main.{name}(rowid, {columns}) VALUES (?{marks})"
            ))?,
            delete: db.prepare(&delete)?,
            is_incomplete: false,
            conflicts: Vec::new(),
        })
    }

    /// Adds to the table `keys` the merged key of each document that a side has changed.
    fn add_keys_of_changed_documents(&mut self, keys: &Sql) -> Result<()> {
        let mut insert = self
            .db
            .prepare(&sql!("INSERT INTO temp.{keys} VALUES (?)"))?;
        self.index.changed_documents.try_for_each(&mut |_, change| {
            // The first column of the shadow table is the document's rowid.
            let Some(Some(Value::Integer(rowid))) = change.keyed().values().next() else {
                return Ok(());
            };
            for version in self.versions.iter_mut().flatten() {
                let Some(mut key) = version.key_of(rowid)? else {
                    continue;
                };
                // The row may have another key after the merge, so find it there.
                if let Some(row) = version.row(&key)? {
                    key = self.merged.same_row(&row)?.unwrap_or(row).key;
                }
                insert.execute([sql_value(&key)])?;
            }
            Ok(())
        })
    }

    /// Corrects the documents of the keys in the table `keys`, and returns the conflicts.
    fn run(mut self, keys: &Sql) -> rusqlite::Result<Vec<Conflict>> {
        let db = self.db;
        let index = self.index;
        let [name, table, key] =
            [&index.name, &index.link.table, &index.link.key].map(|name| quote_identifier(name));
        // Examine all rows, and all documents, which include those without a row.
        if index.examines_all {
            db.execute_batch(&sql!(
                "INSERT INTO temp.{keys} SELECT t.{key} FROM main.{table} t UNION ALL SELECT key FROM ({})",
                self.merged.documents_sql
            ))?;
        }

        // Group the keys as `Reader::locate` compares them, and sort them, because FTS is fastest
        // with ascending rowids.
        let mut sorted = db.prepare(&sql!(
            "SELECT min(key) FROM (SELECT DISTINCT key FROM temp.{keys}) \
             GROUP BY iif(typeof(key) = 'blob', key, CAST(key AS TEXT)) ORDER BY 1"
        ))?;
        let mut sorted = sorted
            .query_map([], |row| Ok(base_value(row.get_ref(0)?).into_owned()))?
            .peekable();
        while sorted.peek().is_some() {
            let batch = sorted
                .by_ref()
                .take(BATCH)
                .collect::<rusqlite::Result<Vec<_>>>()?;
            // A key in a column has no index, so find the documents of the batch in one scan.
            if index.link.column.is_some() {
                self.locate(&batch)?;
            }
            for key in &batch {
                self.correct(key)?;
            }
        }

        if self.is_incomplete && index.storage == Storage::External {
            db.execute_batch(&sql!("INSERT INTO main.{name}({name}) VALUES ('rebuild')"))?;
        } else if self.is_incomplete {
            let reason = "it has documents that its triggers have not written, and does not store their text; to \
                          merge the rest, drop this table on both branches and recreate it afterwards";
            self.conflicts
                .push(Conflict::of_virtual_table(&index.name, reason));
        }
        Ok(self.conflicts)
    }

    /// Lets all readers find the documents of these keys, also under the keys of other versions.
    fn locate(&mut self, keys: &[Value<'static>]) -> rusqlite::Result<()> {
        let mut all = keys.to_vec();
        for key in keys {
            let merged = self.merged.row(key)?;
            for role in Role::ALL {
                if let Some((version_key, _)) = self.find(role, key, merged.as_ref())?
                    && version_key != *key
                {
                    all.push(version_key);
                }
            }
        }
        for reader in self.versions.iter_mut().flatten() {
            reader.locate(all.iter().cloned())?;
        }
        self.merged.locate(all.into_iter())
    }

    /// Returns the key and the row that correspond in one version to a key after the merge.
    /// Returns `None` if that version lacks the index, or has nothing that corresponds.
    fn find(
        &mut self,
        role: Role,
        key: &Value<'static>,
        merged: Option<&Row>,
    ) -> rusqlite::Result<Option<(Value<'static>, Option<Row>)>> {
        let Some(version) = &mut self.versions[role] else {
            return Ok(None);
        };
        // The key is a rowid that may differ in each version, so find the row by its primary key.
        if self.index.has_local_keys()
            && let Some(merged) = merged
        {
            return Ok(version
                .same_row(merged)?
                .map(|row| (row.key.clone(), Some(row))));
        }

        // Our renumbered rows have their old keys in our version.
        let mut key = key.clone();
        if role == Role::Side(Side::Ours)
            && let Some(id) = key.as_integer()
        {
            if let Some(&old) = self.index.old_keys.get(&id) {
                key = Value::Integer(old);
            } else if self.vacated.contains(&id) {
                return Ok(None);
            }
        }
        let row = version.row(&key)?;
        Ok(Some((key, row)))
    }

    /// Gives a key the documents that its merged row needs.
    fn correct(&mut self, key: &Value<'static>) -> rusqlite::Result<()> {
        let merged = self.merged.row(key)?;
        let mut entries = ThreeWay::<Entry>::default();
        for role in Role::ALL {
            if let Some((key, row)) = self.find(role, key, merged.as_ref())?
                && let Some(version) = &mut self.versions[role]
            {
                let (_, documents) = version.documents(&key, row.as_ref())?;
                entries[role] = Entry { row, documents };
            }
        }
        let mut merge = DocumentMerge {
            index: self.index,
            policy: self.policy,
            entries: &entries,
            winner: None,
        };
        let needed = merge.run(merged.as_ref());
        if let Some(winner) = merge.winner {
            self.conflicts.push(self.conflict(key, &entries, winner));
        }

        // An index without documents still has the words of the row that had this key on our side,
        // so derive its current documents from that row.
        let indexed = match &mut self.versions.ours {
            Some(ours) if self.index.storage != Storage::Own => ours.row(key)?,
            _ => None,
        };
        let (rowids, current) = self.merged.documents(key, indexed.as_ref())?;
        if current == needed {
            return Ok(());
        }
        // An empty document is one whose values are unknown, so it can be neither removed nor
        // written.
        if current.iter().chain(&needed).any(Vec::is_empty) {
            self.is_incomplete = true;
            return Ok(());
        }

        for (rowid, document) in rowids.iter().zip(&current) {
            write(&mut self.delete, &Value::Integer(*rowid), document)?;
        }
        for (n, document) in needed.iter().enumerate() {
            // If a column has the key, any rowid will do, so reuse that of a deleted document.
            let reused = rowids.get(n).copied().map_or(Value::Null, Value::Integer);
            let rowid = if self.index.link.column.is_some() {
                &reused
            } else {
                key
            };
            write(&mut self.insert, rowid, document)?;
        }
        Ok(())
    }

    /// Describes a document that could not be computed, and for which `winner` was chosen.
    fn conflict(&self, key: &Value<'_>, entries: &ThreeWay<Entry>, winner: Policy) -> Conflict {
        let json = |names: &[String], values: &[Value<'_>]| {
            let mut object = JsonObject::default();
            for (name, value) in names.iter().zip(values) {
                object.add(name, value);
            }
            object.finish()
        };
        let SearchIndex {
            name,
            columns,
            link,
            ..
        } = self.index;
        let ThreeWay {
            base: old,
            ours: current,
            theirs: new,
        } = entries.as_ref().map(|entry| {
            let mut objects = Vec::from_iter(
                entry
                    .documents
                    .iter()
                    .map(|document| json(columns, document)),
            );
            if objects.len() > 1 {
                Some(format!("[{}]", objects.join(",")))
            } else {
                objects.pop()
            }
        });
        let reason = format!(
            "the document cannot be computed from its row in \"{}\"; index that row again",
            link.table
        );
        let key = json(&[link.key.folded()], std::slice::from_ref(key));
        let resolution = if self.policy == Policy::Abort {
            Resolution::Aborted
        } else {
            winner.resolution()
        };
        Conflict {
            old,
            current,
            new,
            resolution,
            ..Conflict::new(Kind::Both, name, key, Some(reason))
        }
    }
}

/// Runs the INSERT or the DELETE of a document, with as many values as the statement takes.
fn write(
    statement: &mut Statement<'_>,
    rowid: &Value<'static>,
    document: &Document,
) -> rusqlite::Result<usize> {
    let values = [rowid]
        .into_iter()
        .chain(document)
        .take(statement.parameter_count());
    statement.execute(params_from_iter(values.map(sql_value)))
}
