//! Maintains history tables, which record each version of a mapped table's rows.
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
//! New versions are found by comparing the table with the current rows of its history: for the
//! changed keys after a commit, and for all keys after a reload. See `history_batch` for a batch of
//! several commits.
//!
//! - A *mapping* is the user's rule that selects, renames or computes a table's columns, and
//!   filters its rows.
//! - A *gap* is a range of versions of which a history has only the net change.
//! - A *stopped* table keeps its rows but receives no changes, because its mapping fails or it
//!   might reveal a concealed column.
//! - The *sink* writes the mirror's tables, either in a DuckDB database or in a DuckLake (a
//!   *lake*).
//!
//! In the statements, `t` is a row of the table or of its history, and `k` a changed key or its new
//! row.

use maniac_base::Version;
use maniac_duckdb_host::{Row, Session};
use maniac_model::error::{Error, Result};
use maniac_model::schema::{History, MirrorColumn, MirrorTable, Step, Tables};
use maniac_model::source::{Value, now_ms};
use maniac_model::sql::{Joined, Sql, ident, sql};
use maniac_sink::{Connection, Sink, Target, delta, reuse, state, upsert};

use crate::apply::mapper::Mapper;
use crate::apply::state::MirrorState;

const VERSION_COLUMNS: [(&str, &str); 5] = [
    ("valid_from", "TIMESTAMP"),
    ("valid_to", "TIMESTAMP"),
    ("from_version", "BIGINT"),
    ("to_version", "BIGINT"),
    ("is_last", "BOOLEAN"),
];
const SOFT_DELETE_COLUMNS: [(&str, &str); 2] =
    [("deleted_at", "TIMESTAMP"), ("deleted_version", "BIGINT")];
/// Holds each key whose row has changed, and whether that row still exists.
const CHANGED: &str = "temp.main._maniac_versions";

/// Returns the columns for the time and the version at which a row stopped being current.
pub(crate) fn end_of(history: &History) -> (&'static str, &'static str) {
    if history.has_versions {
        ("valid_to", "to_version")
    } else {
        ("deleted_at", "deleted_version")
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
    sink: &mut dyn Sink,
    state: &mut MirrorState,
    index: usize,
    at: Version,
    changed: Option<&[&[Value]]>,
) -> Result<()> {
    let table = state.tables[index].clone();
    let Some(definition @ History { name, has_versions }) = table.history() else {
        return Ok(());
    };
    // `ended` is the column that stays NULL for as long as a history row is current.
    let (ended, _) = end_of(definition);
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
    let changed = if exists { changed } else { None };
    // A full comparison follows a load, after which the history may have a gap to close, or the
    // table other columns.
    if changed.is_none() {
        if state.mapper.close_gap(name, at, !exists) {
            state.mapper.write(sink)?;
        }
        rename_keys(sink, &table, name)?;
        create_or_alter(sink.connection(), &state.tables, &table, definition)?;
    }

    // Collect in `CHANGED` the keys whose rows differ from the history's current rows.
    let Connection {
        session, target, ..
    } = sink.connection();
    let now = target.table(&table.name);
    let history = target.table(name);
    // This is the list of the columns that the table has in the mirror.
    let projected = delta::columns_of(&table);
    let keys = table.key_list();
    // `_maniac_new` is true if the key has a new row, and false if its row was deleted.
    let compare = |now: &Sql, valid: &Sql| {
        let now = sql!("SELECT {projected} FROM {now}");
        let valid = sql!("SELECT {projected} FROM {valid}");
        session.run(&sql!(
            "CREATE OR REPLACE TEMP TABLE {CHANGED} AS SELECT {keys}, bool_or(_maniac_new) AS _maniac_new FROM \
                 (SELECT {keys}, false AS _maniac_new FROM ({valid} EXCEPT {now}) \
                 UNION ALL SELECT {keys}, true FROM ({now} EXCEPT {valid})) GROUP BY {keys}"
        ))
    };
    match changed {
        None => compare(&now, &sql!("{history} WHERE {ended} IS NULL"))?,
        // `of_keys` passes the text after FROM that selects the rows with these keys.
        Some(changed) => upsert::of_keys(session, target, &table, changed, |now| {
            let history = MirrorTable {
                name: name.to_string(),
                ..MirrorTable::clone(&table)
            };
            upsert::of_keys(session, target, &history, changed, |rows| {
                compare(now, &sql!("{rows} AND {ended} IS NULL"))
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
    let statements = if *has_versions {
        vec![
            sql!(
                "UPDATE {history} AS t SET valid_to = ifnull(t.valid_to, {time}), to_version = ifnull(t.to_version, {at}), \
                     is_last = NOT k._maniac_new FROM {CHANGED} AS k WHERE t.is_last AND {same}"
            ),
            sql!(
                "INSERT INTO {history} ({projected}, valid_from, from_version, is_last) SELECT t.*, {time}, {at}, true {new}"
            ),
        ]
    } else {
        vec![
            sql!(
                "DELETE FROM {history} AS t USING (SELECT t.* {new}) AS k \
                     WHERE {same} AND (t.deleted_at IS NULL OR {repeats})"
            ),
            sql!(
                "UPDATE {history} AS t SET deleted_at = {time}, deleted_version = {at} FROM {CHANGED} AS k \
                     WHERE NOT k._maniac_new AND t.deleted_at IS NULL AND {same}"
            ),
            sql!("INSERT INTO {history} ({projected}) SELECT t.* {new}"),
        ]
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

    // The value that kept a column VARCHAR may have been overwritten just now, so try the cast
    // again.
    if changed.is_none() && !has_versions {
        create_or_alter(sink.connection(), &state.tables, &table, definition)?;
    }
    Ok(())
}

/// Closes the current history rows of dropped tables. `before` and `mapper` are the earlier state.
pub(crate) fn close_dropped(
    connection: &Connection,
    state: &MirrorState,
    before: &Tables,
    mapper: &Mapper,
    at: Version,
) -> Result<()> {
    // A table that has stopped is missing from `tables` too, but its history must stay open.
    let has_stopped = |name: &String| {
        state
            .mapper
            .stopped()
            .values()
            .any(|stopped| stopped.table.as_ref() == Some(name))
    };
    let history_of = |source: &str| mapper.mappings().get(source)?.history().ok()?;
    let of_dropped_tables = before
        .unlike(&state.tables)
        .filter(|table| state.tables.position(&table.source).is_none())
        .filter(|table| !has_stopped(&table.name))
        .filter_map(|table| history_of(&table.source));
    // These tables were stopped before, and are not any more: they were dropped, or have restarted.
    let of_dropped_stopped_tables = mapper
        .stopped()
        .iter()
        .filter(|(_, stopped)| {
            stopped
                .table
                .as_ref()
                .is_some_and(|name| !has_stopped(name))
        })
        .filter_map(|(source, _)| history_of(source));

    for history in of_dropped_tables.chain(of_dropped_stopped_tables) {
        // The history continues if its table was only renamed.
        if !state.history_names().contains(&history.name) {
            close_rows(connection, &state.mapper, &history, at)?;
        }
    }
    Ok(())
}

/// Moves the changes after `common`, which a restored store no longer has, to the version `at`.
/// Their rows keep their times, and are valid at no version.
pub(crate) fn abandon_versions(
    sink: &mut dyn Sink,
    mapper: &mut Mapper,
    common: Version,
    at: Version,
) -> Result<()> {
    // No history is ahead of the source any more, and later rows must not get times before now.
    mapper.set_history_start(0, now_ms());
    let Connection {
        session, target, ..
    } = sink.connection();
    for History { name, has_versions } in mapper
        .mappings()
        .iter()
        .filter_map(|(_, mapping)| mapping.history().ok()?)
    {
        let versions: &[_] = if has_versions {
            &["from_version", "to_version"]
        } else {
            &["deleted_version"]
        };
        for column in versions {
            if target.columns(session, &name).is_none() {
                continue;
            }
            session.run(&sql!(
                "UPDATE {} SET {column} = {at} WHERE {column} > {common}",
                target.table(&name)
            ))?;
        }
    }
    Ok(())
}

/// Ends all current rows of a history at the version `at`, unless a client has dropped the history.
fn close_rows(
    connection: &Connection,
    mapper: &Mapper,
    history: &History,
    at: Version,
) -> Result<()> {
    let name = &history.name;
    let (ended, version) = end_of(history);
    let Connection {
        session, target, ..
    } = connection;
    if target.columns(session, name).is_none() {
        return Ok(());
    }
    session.run(&sql!(
        "UPDATE {} SET {ended} = {}, {version} = {at} WHERE {ended} IS NULL",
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

/// Renames a history's key columns to the names that they now have in the table.
fn rename_keys(sink: &mut dyn Sink, table: &MirrorTable, history: &str) -> Result<()> {
    let Connection {
        session, target, ..
    } = sink.connection();
    // A history that does not exist yet has nothing to rename.
    let Some(history_columns) = target.columns(session, history) else {
        return Ok(());
    };
    let history_has = |name: &str| {
        history_columns
            .iter()
            .any(|(column, _)| column.eq_ignore_ascii_case(name))
    };
    let keys = |table: &MirrorTable| {
        table
            .key_columns()
            .map(|column| column.name.clone())
            .collect::<Vec<_>>()
    };
    if keys(table).iter().all(|key| history_has(key)) {
        return Ok(());
    }

    // The stored metadata still has the names from before this transaction.
    let stored = state::read_tables(session, target)?;
    let former = stored
        .position(&table.source)
        .map_or(Vec::new(), |index| keys(&stored[index]));
    // If the old column still exists, the key was replaced rather than renamed.
    let is_gone = |name: &str| {
        table
            .output_columns()
            .iter()
            .all(|(column, _)| !column.eq_ignore_ascii_case(name))
    };
    let renamed = former
        .into_iter()
        .zip(keys(table))
        .filter(|(from, to)| history_has(from) && is_gone(from) && !history_has(to));
    for (from, to) in renamed {
        sink.alter(&Step::RenameColumn {
            table: history.to_string(),
            from,
            to,
        })?;
    }
    Ok(())
}

/// Creates a history table, or gives the existing one the columns and types of the mapped table.
fn create_or_alter(
    connection: &Connection,
    tables: &Tables,
    table: &MirrorTable,
    history: &History,
) -> Result<()> {
    let name = &history.name;
    let metadata_columns: &[_] = if history.has_versions {
        &VERSION_COLUMNS
    } else {
        &SOFT_DELETE_COLUMNS
    };
    let Connection {
        session, target, ..
    } = connection;
    let mapping_error = |message| Error::Mapping {
        table: table.source.clone(),
        key: history.key().to_string(),
        message,
    };
    // The name must be neither that of a mirrored table nor that of another table's history.
    let is_taken = |other: &MirrorTable| {
        other.name.eq_ignore_ascii_case(name)
            || (other.source != table.source
                && other
                    .history()
                    .is_some_and(|taken| taken.name.eq_ignore_ascii_case(name)))
    };
    let qualified = target.table(name);
    let projected = table.output_columns();
    if tables.iter().any(|other| is_taken(other)) {
        return Err(mapping_error(format!(
            "the mirror has a table {name} already: choose another name"
        )));
    }
    let is_metadata = |column: &str| {
        metadata_columns
            .iter()
            .any(|(reserved, _)| reserved.eq_ignore_ascii_case(column))
    };
    if let Some((column, _)) = projected.iter().find(|(column, _)| is_metadata(column)) {
        return Err(mapping_error(format!(
            "{name} has a column {column} of its own: rename the table's"
        )));
    }

    if target.columns(session, name).is_none() {
        let metadata_definitions = metadata_columns
            .iter()
            .map(|(name, data_type)| sql!("{name} {data_type}"));
        let columns = projected
            .iter()
            .map(|(name, data_type)| sql!("{} {data_type}", ident(name)))
            .chain(metadata_definitions);
        session.run(&sql!("CREATE TABLE {qualified} ({})", columns.joined(", ")))?;
        return Ok(());
    }

    // The table exists. Check that it is a history of the same kind.
    let describe = sql!("SELECT column_name, column_type FROM (DESCRIBE {qualified})");
    let mut existing_columns: Vec<(String, String)> = Vec::new();
    for mut row in session.query(&describe)?.into_iter().map(Row::from) {
        existing_columns.push((row.get()?, row.get()?));
    }
    let type_of = |name: &str| {
        existing_columns
            .iter()
            .find(|(column, _)| column.eq_ignore_ascii_case(name))
            .map(|(_, data_type)| data_type.as_str())
    };
    if metadata_columns
        .iter()
        .any(|(name, data_type)| type_of(name) != Some(data_type))
    {
        let problem = if history.has_versions {
            "is not a history table"
        } else {
            "has no soft deletes"
        };
        return Err(mapping_error(format!(
            "there is a table {name} that {problem}: choose another name, or drop it"
        )));
    }

    // Find the columns whose types must change.
    let mut casts = Vec::new();
    for (column, data_type) in &projected {
        let Some(before) = type_of(column).filter(|before| data_type != before) else {
            continue;
        };
        // Old row versions exist only in the history, so the cast must be lossless.
        let is_plain = |(index, plain): (usize, &MirrorColumn)| {
            plain.name == *column
                && plain.column_type.to_string() == data_type.as_str()
                && !table.in_key(index)
        };
        // A plain VARCHAR column outside the key may keep its type if old values do not fit the new
        // one.
        let may_stay = before == "VARCHAR" && table.columns.iter().enumerate().any(is_plain);
        let column = ident(column);
        let cast = sql!("CAST({column} AS {data_type})");
        let before = Sql::unchecked(before);
        // A value is lost if casting it to the new type and back changes it.
        let changed = sql!("TRY_CAST(TRY_{cast} AS {before}) IS DISTINCT FROM {column}");
        let lossy_row = sql!("SELECT 'one' FROM {qualified} WHERE {changed} LIMIT 1");
        if session.value(&lossy_row)?.is_some() {
            if may_stay {
                continue;
            }
            return Err(mapping_error(format!(
                "{column} of {name} is {before} and can't become {data_type}: choose another name for a new one"
            )));
        }
        casts.push(sql!("{cast} AS {column}"));
    }

    let added = projected
        .iter()
        .filter(|(column, _)| type_of(column).is_none());
    if casts.is_empty() {
        for (column, data_type) in added {
            let add_column = sql!(
                "ALTER TABLE {qualified} ADD COLUMN {} {data_type}",
                ident(column)
            );
            session
                .run(&add_column)
                .map_err(|error| mapping_error(format!("{name}: {error}")))?;
        }
        return Ok(());
    }

    // DuckLake supports few type changes in ALTER TABLE, so the table is rewritten.
    let added: Sql = added
        .map(|(column, data_type)| sql!(", NULL::{data_type} AS {}", ident(column)))
        .collect();
    let converted = sql!(
        "SELECT * REPLACE ({}){added} FROM {qualified}",
        casts.iter().joined(", ")
    );
    reuse::replace_rows(connection, name, &converted)
        .map_err(|error| mapping_error(format!("{name}: {error}")))
}

/// Copies a history from another mirror. `earlier` has its key columns and the version of an
/// earlier copy; then only the keys that have changed since are copied.
pub(crate) fn copy_from(
    sink: &mut dyn Sink,
    from: &Target,
    history: &History,
    earlier: Option<(Sql, u64)>,
) -> Result<()> {
    let Connection {
        session, target, ..
    } = sink.connection();
    // The source cannot supply these rows again, so a lake must protect the history's files.
    sink.connection()
        .with_continuity(|continuity| continuity.files().histories.insert(history.name.clone()));
    let original = from.table(&history.name);
    let copy = target.table(&history.name);
    let shape = |of: &Target| of.columns(session, &history.name);
    let statements = match earlier {
        // A partial copy needs the same columns on both sides. Otherwise all rows are replaced.
        Some((keys, since)) if shape(from) == shape(target) => {
            // A soft-delete table does not record when a row was written, so all its rows are
            // compared.
            let recent = if history.has_versions {
                sql!("from_version >= {since} OR to_version >= {since}")
            } else {
                "true".into()
            };
            let changed = sql!("hash({keys}) IN (FROM temp.main._maniac_changed)");
            vec![
                sql!(
                    "CREATE OR REPLACE TEMP TABLE _maniac_changed AS SELECT hash({keys}) \
                         FROM (FROM {original} WHERE {recent} EXCEPT FROM {copy} WHERE {recent})"
                ),
                sql!("DELETE FROM {copy} WHERE {changed}"),
                sql!("INSERT INTO {copy} FROM {original} WHERE {changed}"),
            ]
        }
        _ => {
            return reuse::replace_rows(sink.connection(), &history.name, &sql!("FROM {original}"));
        }
    };
    run_all(session, &statements)
}
