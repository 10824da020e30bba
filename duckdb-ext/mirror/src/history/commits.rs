//! Records the row versions of many commits in a history table, with one set of statements.
//!
//! The mapped table receives only a batch's net changes, so the versions come from the source:
//!
//! ```text
//!   source rows after each commit ──mapping──┐
//!   the history's current rows ──────────────┴─> VERSIONS ──drop repetitions──> CHANGES ──> history
//! ```
//!
//! The result equals that of [`super::rows::record`] after each commit.
//!
//! In the statements, `t` is a row of the history, and `k` a changed key.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use maniac_base::Version;
use maniac_duckdb_host::{Handle, Session};
use maniac_model::error::{Error, Result};
use maniac_model::schema::{
    ColumnType, History, HistoryKind, MirrorColumn, MirrorTable, OnMismatch, OutputColumn,
};
use maniac_model::source::{Commit, Row, Source, Value};
use maniac_model::sql::{Joined, Name, Sql, ident, sql};
use maniac_sink::netting::{Key, Net, NetTable, Nets};
use maniac_sink::{Connection, RowsJob, Sink, StagedHistory, delta, upsert};

use crate::convert::changed_rows::{fits, register_mapped};
use crate::convert::rejects::{Rejects, make_fit};
use crate::convert::transform::reject_failed_rows;
use crate::convert::whole_rows::{Patches, complete, look_up};
use crate::history::columns::HistoryColumns;
use crate::history::rows::{EndColumns, has_same_key, repeats_values, run_all};
use crate::state::MirrorState;
use crate::state::mapper::Mapper;

/// Holds the state of a key after each commit that changed it, and before the batch as version -1.
const VERSIONS: &str = "temp.main._maniac_row_versions";
/// Holds those states that differ from their predecessors.
const CHANGES: &str = "temp.main._maniac_row_changes";
/// The column that joins a changed key with its mapped row.
const ORDINAL: &str = "_maniac_ordinal";

/// The result of an attempt to record commits.
pub(crate) enum Recorded {
    Done,
    /// The commits were recorded, but a column has become a text for them. The rows of other keys
    /// may therefore differ from the table's now, as 2.0 does from 2.
    Widened,
    /// Nothing was written, because two source rows have this key in the mirror. Only a comparison
    /// with the table can record that.
    KeysClash(String),
}

/// Records the row versions of commits in a table's history, which must exist. None of the commits
/// may [need a batch of its own](crate::plan::needs_own_batch).
pub(crate) fn record(
    sink: &mut Sink,
    state: &mut MirrorState,
    rejects: &mut Rejects,
    on_mismatch: OnMismatch,
    index: usize,
    commits: &[Commit],
) -> Result<Recorded> {
    let table = state.tables[index].clone();
    let Some(history) = table.history() else {
        return Ok(Recorded::Done);
    };
    let connection @ Connection {
        session, target, ..
    } = sink.connection();
    let versions = RowVersions::read(&*connection.source, &state.mapper, &table, commits)?;
    if versions.keys.is_empty() {
        return Ok(Recorded::Done);
    }

    // Each entry begins with its key. Collect the distinct keys.
    let mut seen_keys = HashSet::new();
    let keys = versions
        .keys
        .iter()
        .map(|row| row[..table.key.len()].to_vec());
    let keys: Vec<Row> = keys.filter(|key| seen_keys.insert(Key::of(key))).collect();
    let keys: Vec<&[Value]> = keys.iter().map(Vec::as_slice).collect();
    let last = &commits[commits.len() - 1];
    versions.write(connection, rejects, on_mismatch, &table, last)?;
    let mut columns = HistoryColumns::read(connection, &table, history)?;
    let mut recorded = Recorded::Done;
    if columns.widen_for(&Sql::new(VERSIONS))? {
        recorded = Recorded::Widened;
        state.views.history_reloaded(&history.name);
        columns = HistoryColumns::read(connection, &table, history)?;
    }

    // Each statement would read all of a lake's history, so run them on a copy of the keys' rows.
    let mut staged = None;
    if StagedHistory::suits(target, &table) {
        let (_handle, former) = former_rows(connection, &table, &keys, state.version)?;
        staged = StagedHistory::read(connection, &table, columns.layout(), &keys, &former)?;
    }
    let add_current = |rows: &Sql| add_current_rows(session, &table, history, rows);
    let written_table = if let Some(staged) = &staged {
        add_current(&sql!("{} AS t", staged.name()))?;
        staged.name()
    } else {
        let history_table = MirrorTable {
            name: history.name.clone(),
            ..MirrorTable::clone(&table)
        };
        upsert::of_keys(session, target, &history_table, &keys, add_current)?;
        target.table(&history.name)
    };
    if let Some(key) = clashing_key(session, &table)? {
        return Ok(Recorded::KeysClash(key));
    }
    find_changes(session, &table)?;

    let write = || {
        run_all(session, &statements(&table, history, &written_table))?;
        match &staged {
            Some(staged) => staged.write_back(),
            None => Ok(()),
        }
    };
    // `around_history` runs `write`, and passes its effect on to the views that read the history.
    state
        .views
        .around_history(connection, &table, &keys, write)?;
    Ok(recorded)
}

/// Returns a FROM item with the mapped rows that the keys have at the version `before`, which is
/// valid while the handle lives. It omits the rows that are hard to get or to convert.
fn former_rows(
    connection: &Connection,
    table: &MirrorTable,
    keys: &[&[Value]],
    before: Version,
) -> Result<(Handle, Sql)> {
    let found = match look_up(&*connection.source, table, keys, before) {
        Err(Error::HistoryPruned(_)) => Vec::new(),
        found => found?,
    };
    let mut rows: Vec<Row> = found.into_iter().flatten().collect();
    rows.retain(|row| fits(table, row));
    Ok(register_mapped(&connection.session, table, rows))
}

/// The changes of one table, commit by commit.
#[derive(Default)]
struct RowVersions {
    /// Each changed key, followed by its ordinal, version, commit time in ms, and whether it is
    /// new.
    keys: Vec<Row>,
    /// Each new source row, followed by the ordinal of its key.
    rows: NetTable,
}

impl RowVersions {
    /// Computes the whole row after each change that the commits make to the table.
    fn read(
        source: &dyn Source,
        mapper: &Mapper,
        table: &MirrorTable,
        commits: &[Commit],
    ) -> Result<RowVersions> {
        let net_of = |commit: &Commit| {
            let mut nets = Nets::default();
            for changes in commit
                .tables
                .iter()
                .filter(|changes| changes.table == table.source)
            {
                nets.add(changes);
            }
            nets.finish()
                .pop()
                .map_or(Vec::new(), |(_, net)| net.changes)
        };
        // A history that was inherited from another mirror may contain the first commits already.
        let already_recorded =
            commits.partition_point(|commit| commit.version.0 < mapper.histories_at());
        let commits = &commits[already_recorded..];
        let Some(first) = commits.first() else {
            return Ok(RowVersions::default());
        };
        let changes: Vec<Vec<(Row, Net)>> = commits.iter().map(net_of).collect();
        // `rows` holds the latest known row of each key, to which the next patch applies.
        let mut rows = initial_rows(source, table, changes.iter().flatten(), first.version)?;

        let mut versions = RowVersions::default();
        for (commit, changes) in commits.iter().zip(changes) {
            // No history row may be older than the last resync, which reloaded all tables.
            let time_ms = commit.time_ms.max(mapper.resynced_ms());
            for (key, net) in changes {
                let ordinal = versions.keys.len() as i64;
                // These fill the ordinal, `_maniac_version`, `_maniac_time` and `_maniac_is_new`.
                // The ordinal later joins the key to its row.
                let numbers = [
                    ordinal,
                    commit.version.0 as i64,
                    time_ms,
                    (!net.was_there()).into(),
                ];
                versions.keys.push(
                    key.iter()
                        .cloned()
                        .chain(numbers.map(Value::Integer))
                        .collect(),
                );
                let row = match net {
                    // A key without a row in `versions.rows` counts as deleted.
                    Net::Delete => continue,
                    Net::Insert(row) | Net::Replace(row) => row,
                    Net::Patch(values) => {
                        let missing = || {
                            Error::source(format!(
                                "version {} updates a missing row of {}",
                                commit.version, table.source
                            ))
                        };
                        let mut row = rows.remove(&Key::of(&key)).ok_or_else(missing)?;
                        for (old, new) in row.iter_mut().zip(values) {
                            if let Some(new) = new {
                                *old = new;
                            }
                        }
                        row
                    }
                };
                let numbered = row
                    .iter()
                    .cloned()
                    .chain([Value::Integer(ordinal)])
                    .collect();
                rows.insert(Key::of(&key), row);
                versions.rows.changes.push((key, Net::Insert(numbered)));
            }
        }
        Ok(versions)
    }

    /// Creates `VERSIONS` with the mapped rows. A key that the filter omits counts as deleted.
    fn write(
        mut self,
        connection: &Connection,
        rejects: &mut Rejects,
        on_mismatch: OnMismatch,
        table: &MirrorTable,
        last: &Commit,
    ) -> Result<()> {
        let Connection { session, .. } = connection;
        let numbered = with_ordinal(table);
        // Round or remove the values that do not fit their columns, as the mapped table does.
        make_fit(&numbered, &mut self.rows, on_mismatch);
        let rows = RowsJob::take(&numbered, &mut self.rows);
        // Under this policy, a failing expression must stop the mirror even if a later commit of
        // the batch overwrites its row.
        if on_mismatch == OnMismatch::Error {
            reject_failed_rows(
                connection,
                table,
                rejects,
                on_mismatch,
                last.version,
                &|| Ok(rows.register(session)),
            )?;
        }

        // Declared types keep a computed value's collation out of the comparisons.
        let typed = table
            .output_columns()
            .into_iter()
            .map(|(name, data_type)| sql!("{} {data_type}", ident(name)));
        session.run(&sql!(
            "CREATE OR REPLACE TEMP TABLE {VERSIONS} ({}, _maniac_version BIGINT, _maniac_time TIMESTAMP, \
             _maniac_is_new BOOLEAN, _maniac_exists BOOLEAN)",
            typed.joined(", ")
        ))?;

        // The rows are available to SQL for as long as these handles live.
        let (_keys, keys) = register_keys(session, table, self.keys);
        let (_rows, rows) = rows.register(session);
        let rows = match &numbered.projection {
            Some(projection) => projection.table_of(&rows),
            None => rows,
        };
        // A deleted key has no row in `r`, so the key columns come from `k`.
        let value = |(name, _): (&Name, Sql)| {
            let alias = if is_key(table, name) { "k" } else { "r" };
            sql!("{alias}.{}", ident(name))
        };
        session.run(&sql!(
            "INSERT INTO {VERSIONS} SELECT {}, k._maniac_version, epoch_ms(k._maniac_time), k._maniac_is_new = 1, \
             r.{ORDINAL} IS NOT NULL FROM {keys} AS k LEFT JOIN {rows} AS r ON k.{ORDINAL} = r.{ORDINAL}",
            table.output_columns().into_iter().map(value).joined(", ")
        ))?;
        Ok(())
    }
}

/// Returns the rows whose first change is a patch, as they are after the first commit `at`. If that
/// commit has the patch, applying it again changes nothing.
fn initial_rows<'c>(
    source: &dyn Source,
    table: &MirrorTable,
    changes: impl Iterator<Item = &'c (Row, Net)>,
    at: Version,
) -> Result<HashMap<Key, Row>> {
    let mut seen_keys = HashSet::new();
    let first =
        changes.filter(|(key, net)| seen_keys.insert(Key::of(key)) && matches!(net, Net::Patch(_)));
    let mut patches = NetTable {
        changes: first.cloned().collect(),
        ..NetTable::default()
    };
    complete(source, table, Patches::Accepted, &mut patches, at)?;
    Ok(patches
        .changes
        .iter()
        .filter_map(|(key, net)| Some((Key::of(key), net.row()?.clone())))
        .collect())
}

fn is_key(table: &MirrorTable, column: &str) -> bool {
    table.key_columns().any(|key| key.name == column)
}

fn integer_column(name: &str) -> MirrorColumn {
    MirrorColumn {
        name: name.into(),
        column_type: ColumnType::BigInt,
        ..MirrorColumn::default()
    }
}

/// Returns a FROM item for the entries of `RowVersions::keys`, which is valid while the handle
/// lives.
fn register_keys(session: &Session, table: &MirrorTable, rows: Vec<Row>) -> (Handle, Sql) {
    let mut table = table.key_table();
    table
        .columns
        .extend([ORDINAL, "_maniac_version", "_maniac_time", "_maniac_is_new"].map(integer_column));
    Arc::new(RowsJob { table, rows }).register(session)
}

/// Returns the table with a last column that its mapping passes through.
fn with_ordinal(table: &MirrorTable) -> MirrorTable {
    let mut table = table.clone();
    table.columns.push(integer_column(ORDINAL));
    if let Some(projection) = table.projection.as_mut().map(Arc::make_mut) {
        projection.inputs.push(ORDINAL.into());
        projection.outputs.push(OutputColumn {
            name: ORDINAL.into(),
            expression: Sql::new(ORDINAL),
            is_computed: false,
            data_type: Sql::new("BIGINT"),
        });
    }
    table
}

/// Adds the history's current rows to `VERSIONS`. `rows` is the text after FROM that selects the
/// rows of the changed keys, under alias `t`.
fn add_current_rows(
    session: &Session,
    table: &MirrorTable,
    history: &History,
    rows: &Sql,
) -> Result<()> {
    let projected = delta::columns_of(table);
    let ended_at = EndColumns::of(history).time;
    session.run(&sql!(
        "INSERT INTO {VERSIONS} SELECT {projected}, -1, NULL, true, true \
         FROM (SELECT t.* FROM {rows}) WHERE {ended_at} IS NULL"
    ))?;
    Ok(())
}

/// Returns the clause for the window `w`, which has the states of one key in their order.
fn window_of_key(table: &MirrorTable) -> Sql {
    sql!(
        "WINDOW w AS (PARTITION BY {} ORDER BY _maniac_version)",
        table.key_list()
    )
}

/// Returns a key of `VERSIONS` that stands for distinct source keys, such as 1 and '1'.
fn clashing_key(session: &Session, table: &MirrorTable) -> Result<Option<String>> {
    if !table.keys_may_clash() {
        return Ok(None);
    }
    // That shows as an insert of a key that exists, or as two changes of a key in one commit.
    let is_duplicate = "lag(_maniac_exists) OVER w AND _maniac_is_new OR lag(_maniac_version) OVER w = _maniac_version";
    session.value(&sql!(
        "SELECT row({})::VARCHAR FROM {VERSIONS} {} QUALIFY {is_duplicate} LIMIT 1",
        table.key_list(),
        window_of_key(table)
    ))
}

/// Creates `CHANGES` from `VERSIONS`.
fn find_changes(session: &Session, table: &MirrorTable) -> Result<()> {
    let key = table.key_list();
    let window = window_of_key(table);
    let values = table
        .output_columns()
        .into_iter()
        .filter(|(name, _)| !is_key(table, name));
    let differs: Sql = values
        .map(|(name, _)| sql!(" OR {0} IS DISTINCT FROM lag({0}) OVER w", ident(name)))
        .collect();
    // Keep the states that differ from the previous one, and give each the version and time of the
    // next. The history's own rows, with version -1, serve only for that comparison.
    session.run(&sql!(
        "CREATE OR REPLACE TEMP TABLE {CHANGES} AS SELECT *, row_number() OVER w = 1 AS _maniac_is_first, \
         lead(_maniac_version) OVER w AS _maniac_next_version, lead(_maniac_time) OVER w AS _maniac_next_time, \
         lead(_maniac_exists, 1, false) OVER w AS _maniac_is_updated, \
         max(CASE WHEN _maniac_exists THEN _maniac_version END) OVER (PARTITION BY {key}) AS _maniac_last_version \
         FROM (FROM {VERSIONS} {window} QUALIFY _maniac_exists <> lag(_maniac_exists, 1, false) OVER w{differs}) \
         WHERE _maniac_version >= 0 {window}"
    ))?;
    Ok(())
}

/// Returns the statements that apply `CHANGES` to the history table `name`.
fn statements(table: &MirrorTable, history: &History, name: &Sql) -> Vec<Sql> {
    let projected = delta::columns_of(table);
    let same = has_same_key(table);
    // `repeats` holds if a new row is the soft-deleted one come back. SQLite reuses rowids, so a
    // row with such a key must also repeat the deleted row's values.
    let repeats = repeats_values(table);
    // A history table ends each key's last version at its first change, and gets all new versions.
    // A soft-delete table drops the rows that return, marks those that were deleted, and gets the
    // last state of each new row.
    match history.kind {
        HistoryKind::Versions => vec![
            sql!(
                "UPDATE {name} AS t SET valid_to = ifnull(t.valid_to, k._maniac_time), \
                 to_version = ifnull(t.to_version, k._maniac_version), is_last = k._maniac_last_version IS NULL \
                 FROM {CHANGES} AS k WHERE k._maniac_is_first AND t.is_last AND {same}"
            ),
            sql!(
                "INSERT INTO {name} ({projected}, valid_from, valid_to, from_version, to_version, is_last) \
                 SELECT {projected}, _maniac_time, _maniac_next_time, _maniac_version, _maniac_next_version, \
                 _maniac_version = _maniac_last_version FROM {CHANGES} WHERE _maniac_exists ORDER BY _maniac_version"
            ),
        ],
        HistoryKind::SoftDeletes => vec![
            sql!(
                "DELETE FROM {name} AS t WHERE EXISTS (FROM {CHANGES} AS k WHERE {same} AND k._maniac_exists \
                 AND (t.deleted_at IS NULL AND k._maniac_is_first OR {repeats}))"
            ),
            sql!(
                "UPDATE {name} AS t SET deleted_at = k._maniac_time, deleted_version = k._maniac_version \
                 FROM {CHANGES} AS k WHERE k._maniac_is_first AND t.deleted_at IS NULL AND {same}"
            ),
            sql!(
                "INSERT INTO {name} ({projected}, deleted_at, deleted_version) \
                 SELECT {projected}, _maniac_next_time, _maniac_next_version FROM {CHANGES} AS t \
                 WHERE _maniac_exists AND NOT _maniac_is_updated AND NOT EXISTS (FROM {CHANGES} AS k \
                 WHERE {same} AND k._maniac_exists AND k._maniac_version > t._maniac_version AND {repeats})"
            ),
        ],
    }
}
