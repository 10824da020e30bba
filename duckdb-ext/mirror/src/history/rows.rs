//! Brings a history up to date by comparing it with its table.
//!
//! ```text
//!   sales         sales_history
//!   id  amount    id  amount  valid_from  valid_to  from_version  to_version  is_last
//!   1   12        1   10      09:00       09:05     1             3           false
//!                 1   12      09:05       NULL      3             NULL        true
//! ```
//!
//! A soft-delete history has only the last version of a row, with the time of its deletion.
//!
//! The comparison covers the changed keys after a commit, and all keys after a reload. See
//! [`super::commits`] for a batch of several commits.
//!
//! In the statements, `t` is a row of the table or of its history, and `k` a changed key or its new
//! row.

use maniac_base::Version;
use maniac_duckdb_host::Session;
use maniac_model::error::{Error, Result};
use maniac_model::schema::{ColumnType, History, HistoryKind, MirrorTable};
use maniac_model::source::{Value, now_ms};
use maniac_model::sql::{Joined, Name, Sql, ident, sql};
use maniac_sink::{Connection, Sink, Target, delta, reuse, upsert};

use crate::history::columns::{self as history_columns, HistoryColumns};
use crate::state::MirrorState;
use crate::state::mapper::Mapper;

/// Holds each key whose row has changed, and whether that row still exists.
const CHANGED: &str = "temp.main._maniac_versions";

/// The columns that record when a row of a history table stopped being current. Both are NULL for
/// as long as it is.
pub(crate) struct EndColumns {
    pub time: &'static str,
    pub version: &'static str,
}

impl EndColumns {
    pub(crate) fn of(history: &History) -> EndColumns {
        match history.kind {
            HistoryKind::Versions => EndColumns {
                time: "valid_to",
                version: "to_version",
            },
            HistoryKind::SoftDeletes => EndColumns {
                time: "deleted_at",
                version: "deleted_version",
            },
        }
    }
}

/// Returns the condition that the rows `t` and `k` have the same key.
pub(crate) fn has_same_key(table: &MirrorTable) -> Sql {
    table
        .key_columns()
        .map(|column| sql!("t.{0} IS NOT DISTINCT FROM k.{0}", ident(&column.name)))
        .joined(" AND ")
}

/// Returns the condition under which the new row `k` replaces the soft-deleted row `t` with its
/// key. SQLite reuses rowids, so a row with such a key must repeat all non-NULL values of the
/// deleted row.
pub(crate) fn repeats_values(table: &MirrorTable) -> Sql {
    let columns = if table.key_is_rowid {
        table.output_columns()
    } else {
        Vec::new()
    };
    let same = columns.into_iter().map(|(name, _)| {
        sql!(
            " AND (t.{0} IS NULL OR t.{0}::VARCHAR = k.{0}::VARCHAR)",
            ident(name)
        )
    });
    sql!("(true{})", same.collect::<Sql>())
}

/// Runs the statements in order, and stops at the first error.
pub(crate) fn run_all(session: &Session, statements: &[Sql]) -> Result<()> {
    for statement in statements {
        session.run(statement)?;
    }
    Ok(())
}

/// Brings a table's history, if it has one, to the version `at`. `changed` lists the keys whose
/// rows may have changed; `None` compares all rows.
pub(crate) fn record(
    sink: &mut Sink,
    state: &mut MirrorState,
    index: usize,
    at: Version,
    changed: Option<&[&[Value]]>,
) -> Result<()> {
    let now = sink.target().table(&state.tables[index].name);
    record_from(sink, state, index, at, changed, &now)
}

/// Like [`record`], with the rows of the version `at` in the table `now`. That must be the mapped
/// table itself if `changed` is given.
pub(crate) fn record_from(
    sink: &mut Sink,
    state: &mut MirrorState,
    index: usize,
    at: Version,
    changed: Option<&[&[Value]]>,
    now: &Sql,
) -> Result<()> {
    let table = state.tables[index].clone();
    let Some(definition @ History { name, kind }) = table.history() else {
        return Ok(());
    };
    let ended_at = EndColumns::of(definition).time;
    let Connection {
        session, target, ..
    } = sink.connection();
    // Another client may have dropped the history. It is then recreated from all rows.
    let exists = target.columns(session, name).is_some();
    // A history that was inherited from another mirror may be ahead of this one, and then has these
    // changes already.
    if exists && at.0 < state.mapper.histories_at() {
        return Ok(());
    }
    let mut changed = if exists { changed } else { None };
    // A full comparison follows a load, after which the history may have a gap to close, or the
    // table other columns.
    if changed.is_none() {
        state.mapper.close_gap(name, at, !exists);
        history_columns::create_or_alter(sink, state, index)?;
    }

    let connection @ Connection {
        session, target, ..
    } = sink.connection();
    let mut columns = HistoryColumns::read(connection, &table, definition)?;
    if let Some(keys) = changed
        && columns.may_need_widening()
    {
        let widen = |rows: &Sql| columns.widen_for(&sql!("(SELECT t.* FROM {rows})"));
        // The views of a rewritten history are rebuilt, which a full comparison arranges.
        if upsert::of_keys(session, target, &table, keys, widen)? {
            columns = HistoryColumns::read(connection, &table, definition)?;
            changed = None;
        }
    }

    // Collect in `CHANGED` the keys whose rows differ from the history's current rows.
    let history = target.table(name);
    // This is the list of the columns that the table has in the mirror.
    let projected = delta::columns_of(&table);
    let keys = table.key_list();
    let converted = columns.in_stored_types();
    // `_maniac_new` is true if the key has a new row, and false if its row was deleted.
    let compare = |now: &Sql, valid: &Sql| {
        let now = sql!("SELECT {converted} FROM {now}");
        let valid = sql!("SELECT {projected} FROM {valid}");
        session.run(&sql!(
            "CREATE OR REPLACE TEMP TABLE {CHANGED} AS SELECT {keys}, bool_or(_maniac_new) AS _maniac_new FROM \
                 (SELECT {keys}, false AS _maniac_new FROM ({valid} EXCEPT {now}) \
                 UNION ALL SELECT {keys}, true FROM ({now} EXCEPT {valid})) GROUP BY {keys}"
        ))
    };
    match changed {
        None => compare(now, &sql!("{history} WHERE {ended_at} IS NULL"))?,
        // `of_keys` passes the text after FROM that selects the rows with these keys.
        Some(changed) => upsert::of_keys(session, target, &table, changed, |now| {
            let history = MirrorTable {
                name: name.clone(),
                ..MirrorTable::clone(&table)
            };
            upsert::of_keys(session, target, &history, changed, |rows| {
                compare(now, &sql!("{rows} AND {ended_at} IS NULL"))
            })
        })?,
    };

    // End the current versions of those keys, and insert their new ones.
    let same = has_same_key(&table);
    // `repeats` holds if a new row is the soft-deleted one come back. SQLite reuses rowids, so a
    // row with such a key must also repeat the deleted row's values.
    let repeats = repeats_values(&table);
    let time = time_of(sink.connection(), &state.mapper, at)?;
    let new = sql!("FROM {now} AS t JOIN {CHANGED} AS k ON {same} WHERE k._maniac_new");
    // A history table ends the last version, unless a deletion has done so, and appends the new
    // one. A soft-delete table replaces the key's row, or marks it as deleted.
    let statements = match kind {
        HistoryKind::Versions => vec![
            sql!(
                "UPDATE {history} AS t SET valid_to = ifnull(t.valid_to, {time}), to_version = ifnull(t.to_version, {at}), \
                     is_last = NOT k._maniac_new FROM {CHANGED} AS k WHERE t.is_last AND {same}"
            ),
            sql!(
                "INSERT INTO {history} ({projected}, valid_from, from_version, is_last) SELECT t.*, {time}, {at}, true {new}"
            ),
        ],
        HistoryKind::SoftDeletes => vec![
            sql!(
                "DELETE FROM {history} AS t USING (SELECT t.* {new}) AS k \
                     WHERE {same} AND (t.deleted_at IS NULL OR {repeats})"
            ),
            sql!(
                "UPDATE {history} AS t SET deleted_at = {time}, deleted_version = {at} FROM {CHANGED} AS k \
                     WHERE NOT k._maniac_new AND t.deleted_at IS NULL AND {same}"
            ),
            sql!("INSERT INTO {history} ({projected}) SELECT t.* {new}"),
        ],
    };
    let write = || run_all(session, &statements);
    // Materialized views may read the history. They get the change of these keys, or are rebuilt.
    match changed {
        Some(keys) => state
            .views
            .around_history(sink.connection(), &table, keys, write)?,
        None => {
            write()?;
            state.views.history_reloaded(name);
        }
    }

    // The value that kept a column wide may have been overwritten just now, so try the cast
    // again.
    if changed.is_none() && *kind == HistoryKind::SoftDeletes {
        HistoryColumns::read(sink.connection(), &table, definition)?.take_types_of_table()?;
    }
    Ok(())
}

/// Moves a history's changes after `common`, which a restored store no longer has, to the version
/// `at`. Their rows keep their times, and are valid at no version.
pub(crate) fn abandon_versions(
    connection: &Connection,
    history: &History,
    common: Version,
    at: Version,
) -> Result<()> {
    if !connection.has_table(&history.name) {
        return Ok(());
    }
    let versions: &[_] = match history.kind {
        HistoryKind::Versions => &["from_version", "to_version"],
        HistoryKind::SoftDeletes => &["deleted_version"],
    };
    let table = connection.target.table(&history.name);
    for column in versions {
        let update = sql!("UPDATE {table} SET {column} = {at} WHERE {column} > {common}");
        connection.session.run(&update)?;
    }
    Ok(())
}

/// Ends all current rows of a history at the version `at`, unless a client has dropped the history.
pub(crate) fn close_rows(
    connection: &Connection,
    mapper: &Mapper,
    history: &History,
    at: Version,
) -> Result<()> {
    let name = &history.name;
    let EndColumns {
        time: ended_at,
        version,
    } = EndColumns::of(history);
    let Connection {
        session, target, ..
    } = connection;
    if target.columns(session, name).is_none() {
        return Ok(());
    }
    session.run(&sql!(
        "UPDATE {} SET {ended_at} = {}, {version} = {at} WHERE {ended_at} IS NULL",
        target.table(name),
        time_of(connection, mapper, at)?
    ))?;
    Ok(())
}

/// Returns the commit time of a version. It is the current time for the version that a branch
/// starts from, and for a head that is older than the retention.
fn time_of(connection: &Connection, mapper: &Mapper, at: Version) -> Result<Sql> {
    // The first commit after the previous version is that of `at`.
    let previous = Version(at.0.saturating_sub(1));
    let time = match connection.source.pending(previous, 1) {
        Ok((_, time_ms)) => time_ms,
        Err(Error::HistoryPruned(_)) => None,
        Err(error) => return Err(error),
    };
    // After a resync, the source's times may precede rows that the history already has, so use no
    // time before the resync. DuckDB takes microseconds.
    Ok(sql!(
        "make_timestamp({})",
        time.unwrap_or_else(now_ms)
            .max(mapper.resynced_ms())
            .saturating_mul(1000)
    ))
}

/// The rows of a history that an earlier copy lacks: those of the keys changed since its version.
pub(crate) struct ChangesSince {
    pub keys: Sql,
    pub version: u64,
}

/// Copies a history from another schema, without the `omitted` columns. With `changes`, an earlier
/// copy is only brought up to date.
pub(crate) fn copy_from(
    connection: &Connection,
    from: &Target,
    name: &Name,
    omitted: &[Name],
    changes: Option<ChangesSince>,
) -> Result<()> {
    let Connection {
        session, target, ..
    } = connection;
    // The source cannot supply these rows again, so a lake must protect the history's files.
    connection.with_continuity(|continuity| continuity.files().histories.insert(name.to_string()));
    let mut columns = from.columns(session, name).unwrap_or_default();
    columns.retain(|(column, _)| history_columns::is_metadata(column) || !omitted.contains(column));
    let mut selected = Vec::new();
    for (column, column_type) in &mut columns {
        // A lake would round a HUGEINT.
        if *column_type == Some(ColumnType::HugeInt) && !target.has_hugeint() {
            *column_type = Some(ColumnType::Varchar);
            selected.push(sql!("{0}::VARCHAR AS {0}", ident(column)));
        } else {
            selected.push(ident(column));
        }
    }
    let selected = selected.iter().joined(", ");
    let original = sql!("(SELECT {selected} FROM {})", from.table(name));
    let copy = target.table(name);

    // A partial copy needs the same columns on both sides.
    let has_same_columns = target.columns(session, name).is_some_and(|copied| {
        let mut pairs = copied.iter().zip(&columns);
        copied == columns && pairs.all(|((one, _), (other, _))| one.is_spelled(other))
    });
    let ChangesSince { keys, version } = match changes {
        Some(changes) if has_same_columns => changes,
        _ => return reuse::replace_rows(connection, name, &sql!("FROM {original}")),
    };
    // A soft-delete table does not record when a row was written, so all its rows are compared.
    let recent = if history_columns::has_versions(&columns) {
        sql!("from_version >= {version} OR to_version >= {version}")
    } else {
        "true".into()
    };
    let changed = sql!("hash({keys}) IN (FROM temp.main._maniac_changed)");
    let statements = [
        sql!(
            "CREATE OR REPLACE TEMP TABLE _maniac_changed AS SELECT hash({keys}) \
             FROM (FROM {original} WHERE {recent} EXCEPT FROM {copy} WHERE {recent})"
        ),
        sql!("DELETE FROM {copy} WHERE {changed}"),
        sql!("INSERT INTO {copy} FROM {original} WHERE {changed}"),
    ];
    run_all(session, &statements)
}

/// Returns a query for the `version` and the `time` of each change that a history has recorded. It
/// has no rows if the history does not exist.
pub(crate) fn recorded_changes(session: &Session, target: &Target, name: &str) -> Sql {
    let table = target.table(name);
    match target.columns(session, name) {
        None => sql!("SELECT 0 AS version, NULL::TIMESTAMP AS time WHERE false"),
        Some(columns) if history_columns::has_versions(&columns) => sql!(
            "SELECT from_version AS version, valid_from AS time FROM {table} \
             UNION SELECT to_version, valid_to FROM {table} WHERE to_version IS NOT NULL"
        ),
        Some(_) => sql!(
            "SELECT deleted_version AS version, deleted_at AS time FROM {table} \
             WHERE deleted_version IS NOT NULL"
        ),
    }
}
