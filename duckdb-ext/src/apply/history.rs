//! Histories of mapped tables: each version of a row, in a table beside the mapped one.
//!
//! ```text
//!   sales    id  amount      sales_history   id  amount  valid_from  valid_to  from_version  to_version  is_last
//!            1   12                          1   10      09:00       09:05     1             3           false
//!                                            1   12      09:05       NULL      3             NULL        true
//! ```
//!
//! One for soft deletes has only the last version of each row, with `deleted_at` and `deleted_version`.
//!
//! What is new is found by comparing the mapped table with the rows that are valid in its history: of the changed keys, or all of
//! them after a copy.

use std::sync::Arc;

use maniac_base::Version;

use super::Applier;
use super::configured::Mapped;
use crate::error::{Error, Result};
use crate::host::columns;
use crate::schema::{History, Mapping, MirrorColumn, MirrorTable, Step, Tables, quote};
use crate::source::{Commit, Value, now_ms};
use crate::target::{Connection, delta, state, upsert};

/// What a history has beside the columns of its table: one with versions, and one for soft deletes.
const OF_VERSIONS: [(&str, &str); 5] = [
    ("valid_from", "TIMESTAMP"),
    ("valid_to", "TIMESTAMP"),
    ("from_version", "BIGINT"),
    ("to_version", "BIGINT"),
    ("is_last", "BOOLEAN"),
];
const OF_DELETES: [(&str, &str); 2] = [("deleted_at", "TIMESTAMP"), ("deleted_version", "BIGINT")];
/// The keys whose rows are not what they were, and whether there is a row now.
const CHANGED: &str = "temp.main._maniac_versions";

/// The columns that tell when a row has ended: the time, and the version.
fn end_of(history: &History) -> (&'static str, &'static str) {
    if history.has_versions { ("valid_to", "to_version") } else { ("deleted_at", "deleted_version") }
}

impl Applier {
    /// Whether a batch has to end with the commit: two versions of a row can't come from one.
    pub fn ends_batch(&self, commit: &Commit) -> bool {
        let mappings = self.mappings();
        let has_history = |table: &str| mappings.get(table).is_some_and(Mapping::has_history);
        let mut tables = commit.tables.iter().map(|changes| &changes.table).chain(commit.unfollowed());
        self.has_histories() && (commit.schema.is_some() || tables.any(|table| has_history(table)))
    }

    pub(super) fn has_histories(&self) -> bool {
        self.mappings().iter().any(|(_, mapping)| mapping.has_history())
    }

    /// The tables with histories, by their names.
    pub(super) fn histories(&self) -> Vec<String> {
        self.tables.iter().filter_map(|table| table.history()).map(|history| history.name.clone()).collect()
    }

    /// Brings a table's history to the version that the table shows now. `changed` are the keys that may have other rows than
    /// before; `None` for all.
    pub(super) fn record(&mut self, place: usize, at: Version, changed: Option<&[&[Value]]>) -> Result<()> {
        let table = self.tables[place].clone();
        let Some(kept @ History { name, has_versions }) = table.history() else { return Ok(()) };
        let (ended, _) = end_of(kept);
        let Connection { session, target, .. } = self.writer.connection();
        // Somebody may have dropped it.
        let exists = columns(session, &target.catalog, &target.schema, name).is_some();
        if exists && at.0 < self.mapped.histories_at {
            return Ok(());
        }
        let changed = changed.filter(|_| exists);
        self.writer.choose_view_storage(table.has_fractions())?;
        if changed.is_none() {
            self.writer.pin_schema();
            self.rename_keys(&table, name)?;
            self.shape_history(&table, kept)?;
            self.writer.pin_schema();
        }
        let Connection { session, target, .. } = self.writer.connection();
        let (now, history) = (target.table(&table.name), target.table(name));
        let shown = delta::columns_of(&table);
        let keys = table.key_list();
        let compare = |now: &str, valid: &str| {
            let (now, valid) = (format!("SELECT {shown} FROM {now}"), format!("SELECT {shown} FROM {valid}"));
            session.run(&format!(
                "CREATE OR REPLACE TEMP TABLE {CHANGED} AS SELECT {keys}, bool_or(_maniac_new) AS _maniac_new FROM \
                 (SELECT {keys}, false AS _maniac_new FROM ({valid} EXCEPT {now}) \
                 UNION ALL SELECT {keys}, true FROM ({now} EXCEPT {valid})) GROUP BY {keys}"
            ))
        };
        match changed {
            None => compare(&now, &format!("{history} WHERE {ended} IS NULL"))?,
            Some(changed) => upsert::of_keys(session, target, &table, changed, |now| {
                let history = MirrorTable { name: name.to_string(), ..MirrorTable::clone(&table) };
                upsert::of_keys(session, target, &history, changed, |rows| {
                    compare(now, &format!("{rows} AND {ended} IS NULL"))
                })
            })?,
        };
        let same = table.key_columns().map(|column| quote(&column.name));
        let same = same.map(|key| format!("t.{key} IS NOT DISTINCT FROM k.{key}")).collect::<Vec<_>>().join(" AND ");
        let time = self.time_of(at)?;
        let new = format!("FROM {now} AS t JOIN {CHANGED} AS k ON {same} WHERE k._maniac_new");
        // SQLite reuses rowids, so a deleted row is replaced only by a row that has all of its values.
        let is_back = table.shown().into_iter().filter(|_| table.key_is_rowid).map(|(column, _)| quote(column));
        let is_back: String = is_back
            .map(|column| format!(" AND (t.{column} IS NULL OR t.{column}::VARCHAR = k.{column}::VARCHAR)"))
            .collect();
        let statements = match has_versions {
            true => vec![
                format!(
                    "UPDATE {history} AS t SET valid_to = ifnull(t.valid_to, {time}), to_version = ifnull(t.to_version, {at}), \
                     is_last = NOT k._maniac_new FROM {CHANGED} AS k WHERE t.is_last AND {same}"
                ),
                format!(
                    "INSERT INTO {history} ({shown}, valid_from, from_version, is_last) SELECT t.*, {time}, {at}, true {new}"
                ),
            ],
            false => vec![
                format!(
                    "DELETE FROM {history} AS t USING (SELECT t.* {new}) AS k \
                     WHERE {same} AND (t.deleted_at IS NULL OR true{is_back})"
                ),
                format!(
                    "UPDATE {history} AS t SET deleted_at = {time}, deleted_version = {at} FROM {CHANGED} AS k \
                     WHERE NOT k._maniac_new AND t.deleted_at IS NULL AND {same}"
                ),
                format!("INSERT INTO {history} ({shown}) SELECT t.* {new}"),
            ],
        };
        let write = || statements.iter().try_for_each(|statement| session.run(statement).map(drop));
        match changed {
            Some(keys) => self.maintained.around_history(self.writer.connection(), &table, keys, write)?,
            None => write().map(|()| self.maintained.copied_history(name))?,
        }
        // The value that kept a column VARCHAR may have been overwritten just now.
        if changed.is_none() && !has_versions {
            self.shape_history(&table, kept)?;
            self.writer.pin_schema();
        }
        self.writer.choose_view_storage(false)
    }

    /// Ends what was valid of the tables that are gone: of those that there were `before`, and of those that had stopped.
    pub(super) fn end_histories(&self, before: &Tables, mapped: &Mapped, at: Version) -> Result<()> {
        let has_stopped =
            |name: &String| self.mapped.stopped.values().any(|stopped| stopped.table.as_ref() == Some(name));
        let gone = before.unlike(&self.tables).filter(|table| self.tables.place(&table.source).is_none());
        let gone = gone
            .filter(|table| !has_stopped(&table.name))
            .filter_map(|table| mapped.config.tables.get(&table.source)?.history().ok()?);
        let stopped = mapped.stopped.iter().filter(|(_, stopped)| !stopped.table.as_ref().is_none_or(has_stopped));
        let stopped = stopped.filter_map(|(source, _)| mapped.config.tables.get(source)?.history().ok()?);
        // It may have gone on under another name.
        let mut ended = gone.chain(stopped).filter(|history| !self.histories().contains(&history.name));
        ended.try_for_each(|history| self.end_history(&history, at))
    }

    /// Moves the changes after `common`, which a restored store no longer has, to the version `at`.
    /// Their rows keep their times, and are valid at no version.
    pub(super) fn abandon_versions(&mut self, common: Version, at: Version) -> Result<()> {
        let mapped = Arc::make_mut(&mut self.mapped);
        (mapped.histories_at, mapped.resynced_ms) = (0, now_ms());
        self.writer.choose_view_storage(true)?;
        let Connection { session, target, .. } = self.writer.connection();
        for History { name, has_versions } in
            self.mappings().iter().filter_map(|(_, mapping)| mapping.history().ok()?)
        {
            let versions: &[_] = if has_versions { &["from_version", "to_version"] } else { &["deleted_version"] };
            for column in versions.iter().filter(|_| columns(session, &target.catalog, &target.schema, &name).is_some())
            {
                session
                    .run(&format!("UPDATE {} SET {column} = {at} WHERE {column} > {common}", target.table(&name)))?;
            }
        }
        self.writer.choose_view_storage(false)
    }

    fn end_history(&self, history: &History, at: Version) -> Result<()> {
        let (name, (ended, version)) = (&history.name, end_of(history));
        let Connection { session, target, .. } = self.writer.connection();
        if columns(session, &target.catalog, &target.schema, name).is_none() {
            return Ok(());
        }
        session
            .run(&format!(
                "UPDATE {} SET {ended} = {}, {version} = {at} WHERE {ended} IS NULL",
                target.table(name),
                self.time_of(at)?
            ))
            .map(drop)
    }

    /// Returns the commit time of a version, in SQL. It is the current time for the version that a
    /// branch starts from, and for a head that is older than the retention.
    fn time_of(&self, at: Version) -> Result<String> {
        let time = match self.source.pending(Version(at.0.saturating_sub(1)), 1) {
            Err(Error::Forgotten(_)) => None,
            pending => pending?.1,
        };
        Ok(format!("make_timestamp({})", time.unwrap_or_else(now_ms).max(self.mapped.resynced_ms).saturating_mul(1000)))
    }

    /// Gives the columns by which a history finds its rows the names that they have in the table now.
    fn rename_keys(&mut self, table: &MirrorTable, history: &str) -> Result<()> {
        let Connection { session, target, .. } = self.writer.connection();
        let Some(found) = columns(session, &target.catalog, &target.schema, history) else { return Ok(()) };
        let has = |name: &str| found.iter().any(|(column, _)| column.eq_ignore_ascii_case(name));
        let keys = |table: &MirrorTable| table.key_columns().map(|column| column.name.clone()).collect::<Vec<_>>();
        if keys(table).iter().all(|key| has(key)) {
            return Ok(());
        }
        // What is written down is as it was before the transaction.
        let stored = state::read_tables(session, target)?;
        let former = stored.place(&table.source).map_or(Vec::new(), |place| keys(&stored[place]));
        // Where the table still has that column, it has got another key.
        let is_gone = |name: &str| table.shown().iter().all(|(column, _)| !column.eq_ignore_ascii_case(name));
        let renamed = former.into_iter().zip(keys(table)).filter(|(from, to)| has(from) && is_gone(from) && !has(to));
        for (from, to) in renamed {
            self.writer.alter(&Step::RenameColumn { table: history.to_string(), from, to })?;
        }
        Ok(())
    }

    /// Makes the history's table, or gives the one that is there the columns that the mapped table has.
    fn shape_history(&self, table: &MirrorTable, history: &History) -> Result<()> {
        let name = &history.name;
        let own_columns: &[_] = if history.has_versions { &OF_VERSIONS } else { &OF_DELETES };
        let Connection { session, target, .. } = self.writer.connection();
        let complain =
            |message| Error::Mapping { table: table.source.clone(), key: history.key().to_string(), message };
        let is_taken = |other: &MirrorTable| {
            other.name.eq_ignore_ascii_case(name)
                || other.source != table.source
                    && other.history().is_some_and(|its| its.name.eq_ignore_ascii_case(name))
        };
        let place = target.table(name);
        let shown = table.shown();
        if self.tables.iter().any(|other| is_taken(other)) {
            return Err(complain(format!("the mirror has a table {name} already: choose another name")));
        }
        let own = |column: &str| own_columns.iter().any(|(own, _)| own.eq_ignore_ascii_case(column));
        if let Some((column, _)) = shown.iter().find(|(column, _)| own(column)) {
            return Err(complain(format!("{name} has a column {column} of its own: rename the table's")));
        }
        if columns(session, &target.catalog, &target.schema, name).is_none() {
            let own = own_columns.iter().map(|(name, data_type)| format!("{name} {data_type}"));
            let columns = shown.iter().map(|(name, data_type)| format!("{} {data_type}", quote(name))).chain(own);
            return session
                .run(&format!("CREATE TABLE {place} ({})", columns.collect::<Vec<_>>().join(", ")))
                .map(drop);
        }
        let found = session.query(&format!("SELECT column_name, column_type FROM (DESCRIBE {place})"))?;
        let type_of = |name: &str| {
            let same =
                |row: &&Vec<Option<String>>| row[0].as_deref().is_some_and(|known| known.eq_ignore_ascii_case(name));
            found.iter().find(same).and_then(|row| row[1].as_deref())
        };
        if own_columns.iter().any(|(name, data_type)| type_of(name) != Some(data_type)) {
            let wanted = if history.has_versions { "is no history" } else { "has no soft deletes" };
            return Err(complain(format!("there is a table {name} that {wanted}: choose another name, or drop it")));
        }
        let mut casts = Vec::new();
        for (column, data_type) in &shown {
            let Some(before) = type_of(column).filter(|before| before != data_type) else { continue };
            // Old rows are nowhere else, and must not be rounded.
            let is_plain = |(index, plain): (usize, &MirrorColumn)| {
                plain.name == *column && plain.column_type.to_string() == *data_type && !table.in_key(index)
            };
            let may_stay = before == "VARCHAR" && table.columns.iter().enumerate().any(is_plain);
            let (column, cast) = (quote(column), format!("CAST({} AS {data_type})", quote(column)));
            let changed = format!("TRY_CAST(TRY_{cast} AS {before}) IS DISTINCT FROM {column}");
            if session.value(&format!("SELECT 'one' FROM {place} WHERE {changed} LIMIT 1"))?.is_some() {
                if may_stay {
                    continue;
                }
                return Err(complain(format!(
                    "{column} of {name} is {before} and can't become {data_type}: choose another name for a new one"
                )));
            }
            casts.push(format!("{cast} AS {column}"));
        }
        let mut added = shown.iter().filter(|(column, _)| type_of(column).is_none());
        let run = |sql: String| session.run(&sql).map(drop).map_err(|error| complain(format!("{name}: {error}")));
        if casts.is_empty() {
            return added.try_for_each(|(column, data_type)| {
                run(format!("ALTER TABLE {place} ADD COLUMN {} {data_type}", quote(column)))
            });
        }
        // DuckLake alters few types in place.
        let added: String =
            added.map(|(column, data_type)| format!(", NULL::{data_type} AS {}", quote(column))).collect();
        run(format!("CREATE OR REPLACE TABLE {place} AS SELECT * REPLACE ({}){added} FROM {place}", casts.join(", ")))
    }
}
