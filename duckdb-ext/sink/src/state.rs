//! Reads and writes a mirror's metadata tables, which commit atomically with its data.
//!
//! `_maniac_state` has the [`StateRow`], and `_maniac_columns` describes the mirrored columns.
//!
//! The state row guarantees that each batch is applied exactly once. A batch updates it only if it
//! holds the expected version and the token of the batch's [`Owner`](crate::Owner). A repeated
//! batch, or one from a previous owner, matches no row or conflicts, and is rolled back.

use std::time::Duration;

use maniac_base::Version;
use maniac_model::config::{Attachment, Interval, Options};

use super::{Connection, MaintenanceSettings, Target};
use maniac_duckdb_host::{Row, Session, TableWriter, Texts};
use maniac_model::error::{DatabaseCause, Error, Result};
use maniac_model::schema::{
    AdmissionRules, COLUMNS_TABLE, CONFIG_TABLE, Cell, EVOLUTIONS_TABLE, MirrorColumn, MirrorTable,
    OnMismatch, STATE_TABLE, Selection, Tables,
};
use maniac_model::sql::{Joined, Name, Sql, literal, sql};

/// The format of a mirror's stored state. State without a number counts as format 0.
pub const FORMAT: u32 = 1;
/// Ends the type of a column in `_maniac_columns`, if it has read numbers as times.
const FROM_NUMBERS: &str = " FROM NUMBERS";

/// The *state row*: the single row of `_maniac_state`, which records a mirror's source, its applied
/// version and its [`Owner`](crate::Owner).
#[derive(Clone, Debug, Default, PartialEq)]
pub struct StateRow {
    /// The format of all that the mirror stores. It is at most [`FORMAT`].
    pub format: u32,
    /// The id of the source store.
    pub store: String,
    /// The id of the mirrored branch.
    pub branch_id: u32,
    /// The name of the mirrored branch.
    pub branch: String,
    /// The path or URL of the source.
    pub location: String,
    /// The applied version, or a lower bound of it if `open_since` is set.
    pub version: Version,
    /// The commit time of `version` in Unix milliseconds. It distinguishes versions that have the
    /// same number in diverged histories.
    pub committed_ms: Option<i64>,
    /// The lake snapshot after which labels may have newer versions; see [`crate::upgrade`].
    pub open_since: Option<i64>,
    /// The maintenance settings.
    pub maintenance: MaintenanceSettings,
    /// The owner's token. Empty after a clean detach.
    pub owner: String,
    /// The source tables that are mirrored.
    pub selection: Selection,
    /// The policy for type mismatches.
    pub on_mismatch: OnMismatch,
    /// The source and the other options, as JSON. State of format 0 may lack them.
    pub attachment_json: Option<String>,
}

impl StateRow {
    /// Returns the source and all options with which the mirror was last attached.
    ///
    /// # Errors
    /// Fails with the reason if the stored text is not valid.
    pub fn attachment(&self) -> std::result::Result<Attachment, serde_json::Error> {
        let mut attachment = match &self.attachment_json {
            Some(text) => serde_json::from_str(text)?,
            None => Attachment::default(),
        };
        attachment.options.mirror.branch = Some(self.branch.clone());
        let stored = StoredOptions {
            selection: self.selection.clone(),
            on_mismatch: self.on_mismatch,
            maintenance: self.maintenance,
            attachment,
        };
        Ok(Attachment {
            options: stored.all_options(),
            ..stored.attachment
        })
    }
}

/// The options of a mirror that are stored in its state row.
pub struct StoredOptions {
    /// The source tables that are mirrored.
    pub selection: Selection,
    /// The policy for type mismatches.
    pub on_mismatch: OnMismatch,
    /// The maintenance settings.
    pub maintenance: MaintenanceSettings,
    /// The source and the other options.
    pub attachment: Attachment,
}

impl StoredOptions {
    /// Returns the options that say which tables and columns the mirror takes.
    pub fn admission_rules(&self) -> AdmissionRules<'_> {
        let admit = &self.attachment.options.mirror.admit;
        AdmissionRules {
            selection: &self.selection,
            admit: admit.as_deref().unwrap_or_default(),
        }
    }

    /// Returns the attachment's options, with those that have columns of their own.
    pub fn all_options(&self) -> Options {
        let mut options = self.attachment.options.clone();
        let patterns = |list: &Vec<String>| (!list.is_empty()).then(|| list.clone());
        options.mirror.tables = patterns(&self.selection.tables);
        options.mirror.exclude_tables = patterns(&self.selection.exclude);
        options.mirror.on_mismatch = Some(self.on_mismatch);
        // Only a mirror with a lake has maintenance.
        if options.mirror.lake.is_some() {
            options.maintenance.maintenance_interval = Some(Interval(self.maintenance.every));
            options.maintenance.snapshot_retention = Some(Interval(self.maintenance.keep));
            options.maintenance.thin_after = Some(Interval(self.maintenance.thin_after));
        }
        options
    }

    /// Returns the value of the column `attachment`.
    fn attachment_literal(&self, connection: &Connection) -> Result<Sql> {
        let mut attachment = self.attachment.clone();
        attachment.cluster = connection.branch.cluster;
        if connection.target.is_lake() {
            // Every reader of the lake sees this row, and none needs to know where the key is, so
            // its path is not stored.
            attachment.options.mirror.keyfile = None;
        }
        let json = serde_json::to_string(&attachment).map_err(Error::source)?;
        Ok(literal(&json))
    }
}

/// The versions before and after a batch.
#[derive(Clone, Copy)]
pub struct VersionChange {
    /// The applied version before the batch.
    pub from: Version,
    /// The last version of the batch.
    pub to: Version,
    /// The commit time of `to`, in Unix milliseconds.
    pub time_ms: i64,
    /// True if the batch has created, altered or dropped a table, or has changed the definition.
    pub is_altered: bool,
}

/// Returns whether the target's schema exists, and the mirror's state if it has one. This accesses
/// the catalogs of all attached databases.
///
/// # Errors
/// Fails if a catalog or the state row cannot be read.
pub fn find(session: &Session, target: &Target) -> Result<(bool, Option<StateRow>)> {
    // Try a direct lookup first, which is much cheaper than listing the tables of all mirrors.
    if !target.is_lake() && target.columns(session, STATE_TABLE).is_some() {
        return Ok((true, Some(read(session, target)?)));
    }
    if session.count(&target.listing("schemas"))? == 0 {
        return Ok((false, None));
    }
    let table = sql!(
        "SELECT table_name FROM {} WHERE table_name = '{STATE_TABLE}'",
        target.listing("tables")
    );
    match session.value(&table)? {
        Some(_) => Ok((true, Some(read(session, target)?))),
        None => Ok((true, None)),
    }
}

/// Returns true if the mirror's schema has this table.
///
/// # Errors
/// Fails if a lake's catalog cannot be read, which says nothing about the table.
pub fn has_table(session: &Session, target: &Target, table: &str) -> Result<bool> {
    if !target.is_lake() {
        return Ok(target.columns(session, table).is_some());
    }
    let is_found = || target.columns(session, table).is_some();
    if is_found() {
        return Ok(true);
    }

    // The lookup also finds nothing if the catalog is unreachable. So it is repeated between two
    // queries that would report that as an error.
    let lake = literal(&target.catalog);
    let probe = sql!("SELECT id::VARCHAR FROM ducklake_current_snapshot({lake})");
    session.value(&probe)?;
    if is_found() {
        return Ok(true);
    }
    session.value(&probe)?;
    Ok(false)
}

/// Returns true if the state table has exactly one row.
///
/// # Errors
/// Fails if the table cannot be read.
pub fn has_row(session: &Session, target: &Target) -> Result<bool> {
    let rows = session.query(&sql!("SELECT owner FROM {}", target.table(STATE_TABLE)))?;
    Ok(rows.len() == 1)
}

/// Appends the configuration, and in `stopped` the JSON of the mapper's state, which includes the
/// stopped tables. Earlier rows are kept as a history. A
/// *stopped* table is one that the mirror no longer updates.
///
/// # Errors
/// Fails if DuckDB rejects a statement.
pub fn write_config(session: &Session, target: &Target, config: &str, stopped: &str) -> Result<()> {
    let name = target.table(CONFIG_TABLE);
    session.run(&sql!(
        "CREATE TABLE IF NOT EXISTS {name} (number BIGINT, config VARCHAR, stopped VARCHAR)"
    ))?;
    let config = literal(config);
    let stopped = literal(stopped);
    session.run(&sql!(
        "INSERT INTO {name} SELECT ifnull(max(number), 0) + 1, {config}, {stopped} FROM {name}"
    ))?;
    Ok(())
}

/// Returns the values of the last [`write_config`], if any.
///
/// # Errors
/// Fails if DuckDB rejects a statement.
pub fn read_config(session: &Session, target: &Target) -> Result<Option<(String, String)>> {
    if !has_table(session, target, CONFIG_TABLE)? {
        return Ok(None);
    }
    let name = target.table(CONFIG_TABLE);
    let rows = session.query(&sql!(
        "SELECT config, stopped FROM {name} ORDER BY number DESC LIMIT 1"
    ))?;
    let Some(mut row) = rows.into_iter().next().map(Row::from) else {
        return Ok(None);
    };
    let config = row.optional()?;
    let stopped = row.optional()?;
    Ok(config.zip(stopped))
}

/// Appends the state of the mirror's evolutions, as JSON. An *evolution* is a change of a table's
/// mapping that is carried out while the mirror runs.
///
/// # Errors
/// Fails if DuckDB rejects a statement.
pub fn write_evolutions(session: &Session, target: &Target, evolutions: &str) -> Result<()> {
    let name = target.table(EVOLUTIONS_TABLE);
    let evolutions = literal(evolutions);
    session.run(&sql!(
        "CREATE TABLE IF NOT EXISTS {name} (number BIGINT, evolutions VARCHAR)"
    ))?;
    session.run(&sql!(
        "INSERT INTO {name} SELECT ifnull(max(number), 0) + 1, {evolutions} FROM {name}"
    ))?;
    Ok(())
}

/// Returns the value of the last [`write_evolutions`], if any.
///
/// # Errors
/// Fails if DuckDB rejects a statement.
pub fn read_evolutions(session: &Session, target: &Target) -> Result<Option<String>> {
    if !has_table(session, target, EVOLUTIONS_TABLE)? {
        return Ok(None);
    }
    session.value(&sql!(
        "SELECT arg_max(evolutions, number) FROM {}",
        target.table(EVOLUTIONS_TABLE)
    ))
}

/// Replaces the JSON document in the single row of a table, which is created if necessary.
///
/// # Errors
/// Fails if the document cannot be serialized or written.
pub fn write_document(
    Connection {
        session, target, ..
    }: &Connection,
    table: &str,
    document: &impl serde::Serialize,
) -> Result<()> {
    let table = target.table(table);
    let document = literal(&serde_json::to_string(document).map_err(Error::source)?);
    session.run(&sql!(
        "CREATE TABLE IF NOT EXISTS {table} (document VARCHAR)"
    ))?;
    session.run(&sql!("DELETE FROM {table}"))?;
    session.run(&sql!("INSERT INTO {table} VALUES ({document})"))?;
    Ok(())
}

/// Returns the document that [`write_document`] stored, if any.
///
/// # Errors
/// Fails if the document cannot be read or parsed.
pub fn read_document<T: serde::de::DeserializeOwned>(
    session: &Session,
    target: &Target,
    table: &str,
) -> Result<Option<T>> {
    if !has_table(session, target, table)? {
        return Ok(None);
    }
    let Some(json) = session.value(&sql!("SELECT document FROM {}", target.table(table)))? else {
        return Ok(None);
    };
    let document = serde_json::from_str(&json).map_err(Error::source)?;
    Ok(Some(document))
}

/// Records the source, the selection and the version of a mirror whose tables were reloaded. The
/// version may be lower than before.
///
/// # Errors
/// Returns [`Error::Fenced`] if another applier has taken over. Also fails if DuckDB rejects the
/// statement.
pub fn rebase(connection: &Connection, version: Version, selection: &Selection) -> Result<()> {
    let identity = &connection.branch;
    let committed = committed(connection, version);
    let location = literal(&identity.location);
    let store = literal(&identity.store);
    let branch = literal(&identity.branch);
    let selection = literal(&selection.to_text());
    let set = sql!(
        "source = {location}, store = {store}, branch = {branch}, branch_id = {}, selection = {selection}, \
         version = {version}, committed = {committed}",
        identity.branch_id
    );
    // The condition is `true` because the version may move in either direction.
    update_row(connection, &set, &Sql::new("true"))
}

/// Reads the state row of an existing mirror.
///
/// # Errors
/// Returns [`Error::Gone`] if the table is missing, [`Error::NewerFormat`] if a later release has
/// written it, and an input error if it is otherwise unreadable or invalid.
pub fn read(session: &Session, target: &Target) -> Result<StateRow> {
    let state = read_row(session, target);
    let format = match &state {
        Ok(state) => state.format,
        // A newer format may have other columns, so ask for its number alone.
        Err(_) => {
            let table = target.table(STATE_TABLE);
            let format = session.parsed_value(&sql!("SELECT max(format)::VARCHAR FROM {table}"));
            format.unwrap_or_default().unwrap_or_default()
        }
    };
    if format > FORMAT {
        return Err(Error::NewerFormat(format!(
            "{} has its state in format {format}, and this build reads formats up to {FORMAT}: upgrade Maniac",
            target.display_name()
        )));
    }
    state
}

fn read_row(session: &Session, target: &Target) -> Result<StateRow> {
    // The union with an empty relation adds the columns that format 0 may lack, as NULLs.
    let rows = session.query(&sql!(
        "SELECT format::VARCHAR, store, branch_id::VARCHAR, branch, source, version::VARCHAR, epoch_ms(committed)::VARCHAR, \
         open_since::VARCHAR, thin_after_s::VARCHAR, maintain_every_s::VARCHAR, keep_snapshots_s::VARCHAR, \
         owner, selection, on_mismatch, attachment \
         FROM (FROM {} UNION ALL BY NAME SELECT 0 AS format, 0 AS thin_after_s, '' AS attachment WHERE false)",
        target.table(STATE_TABLE)
    ));
    let rows = rows.map_err(|error| unreadable(session, target, &error))?;

    let invalid = || {
        Error::input(format!(
            "{} does not hold the state of a mirror: drop the schema {} to start over",
            target.table(STATE_TABLE),
            target.display_name()
        ))
    };
    let Ok([row]) = <[_; 1]>::try_from(rows) else {
        return Err(invalid());
    };
    parse_state_row(Row::from(row)).map_err(|_| invalid())
}

/// Reads the columns of the query in [`read_row`].
fn parse_state_row(mut row: Row) -> Result<StateRow> {
    let format = row.optional()?.unwrap_or_default();
    let store = row.get()?;
    let branch_id = row.get()?;
    let branch = row.get()?;
    let location = row.get()?;
    let version = Version(row.get()?);
    let committed_ms = row.optional()?;
    let open_since = row.optional()?;
    let thin_after = match row.optional()? {
        Some(seconds) => Duration::from_secs(seconds),
        None => MaintenanceSettings::default().thin_after,
    };
    let maintenance = MaintenanceSettings {
        every: Duration::from_secs(row.get()?),
        keep: Duration::from_secs(row.get()?),
        thin_after,
    };
    let owner = row.optional()?.unwrap_or_default();
    let selection = Selection::from_text(&row.get::<String>()?)
        .ok_or_else(|| Error::input("the selection of tables is not valid"))?;
    Ok(StateRow {
        format,
        store,
        branch_id,
        branch,
        location,
        version,
        committed_ms,
        open_since,
        maintenance,
        owner,
        selection,
        on_mismatch: row.get()?,
        attachment_json: row.optional()?,
    })
}

/// Turns a failure to read a metadata table into an error that explains the remedy. It
/// distinguishes a detached database from a missing table.
pub fn unreadable(session: &Session, target: &Target, error: &Error) -> Error {
    match target.is_attached(session) {
        Ok(false) => Error::input(format!(
            "the state of the mirror cannot be read: {error}. {} is detached: attach it again, and the mirror resumes",
            target.catalog
        )),
        Ok(_) if error.database_cause() == Some(&DatabaseCause::MissingObject) => {
            Error::Gone(format!(
                "the state of the mirror is gone: {error}. CALL maniac_detach('{}') if the mirror is attached, drop what is \
             left of the schema {}, and attach again, which reloads the tables",
                target.schema,
                target.display_name()
            ))
        }
        _ => Error::with_kind(
            error.kind(),
            format!("the state of the mirror cannot be read: {error}"),
        ),
    }
}

/// Creates `_maniac_state` and `_maniac_columns` for a mirror loaded at `version`.
///
/// # Errors
/// Fails if DuckDB rejects a statement.
pub fn create(connection: &Connection, version: Version, options: &StoredOptions) -> Result<()> {
    let Connection {
        session,
        target,
        owner,
        branch: identity,
        ..
    } = connection;
    session.run(&sql!(
        "CREATE TABLE {} (source VARCHAR, store VARCHAR, branch VARCHAR, branch_id BIGINT, version BIGINT, \
         open_since BIGINT, thin_after_s BIGINT, maintain_every_s BIGINT, keep_snapshots_s BIGINT, \
         committed TIMESTAMP, owner VARCHAR, selection VARCHAR, on_mismatch VARCHAR, attachment VARCHAR, \
         format BIGINT)",
        target.table(STATE_TABLE)
    ))?;
    session.run(&sql!(
        "CREATE TABLE {} (table_name VARCHAR, mirror_table VARCHAR, position BIGINT, column_name VARCHAR, \
         mirror_column VARCHAR, declared_type VARCHAR, mirror_type VARCHAR, key_position BIGINT, rowid_key BOOLEAN)",
        target.table(COLUMNS_TABLE)
    ))?;
    session.run(&sql!(
        "INSERT INTO {} VALUES ({}, {}, {}, {}, {version}, NULL, {}, {}, {}, {}, {}, {}, {}, {}, {FORMAT})",
        target.table(STATE_TABLE),
        literal(&identity.location),
        literal(&identity.store),
        literal(&identity.branch),
        identity.branch_id,
        options.maintenance.thin_after.as_secs(),
        options.maintenance.every.as_secs(),
        options.maintenance.keep.as_secs(),
        committed(connection, version),
        literal(&owner.token()),
        literal(&options.selection.to_text()),
        literal(&options.on_mismatch.to_string()),
        options.attachment_literal(connection)?,
    ))?;
    Ok(())
}

/// Returns the expression for the column `committed`. It is NULL if the store no longer has that
/// commit.
fn committed(connection: &Connection, version: Version) -> Sql {
    connection
        .source
        .time_of(version)
        .map_or("NULL".into(), |time| sql!("epoch_ms({time})"))
}

/// Like `committed`, but keeps the time of the stored version, which may be from another history.
fn kept_or_committed(connection: &Connection, version: Version) -> Sql {
    sql!(
        "CASE WHEN version = {version} THEN committed ELSE {} END",
        committed(connection, version)
    )
}

/// Advances a native mirror's version. Fails with `Fenced` if the version or the owner differs.
pub(crate) fn advance(
    Connection {
        session,
        target,
        owner,
        ..
    }: &Connection,
    change: VersionChange,
) -> Result<()> {
    // The new values are looked up by the row's version instead of being literals, so that the
    // statement's plan can be cached. Each lookup is NULL unless that version is `from`.
    let from = change.from.0 as i64;
    let register = |value: String| Texts::register(session, [(from, value)].into());
    let handles = [
        register(change.to.to_string()),
        // `make_timestamp` takes microseconds.
        register(change.time_ms.saturating_mul(1000).to_string()),
        register(owner.token()),
    ];
    let [to, time, token] = handles.each_ref().map(|value| value.of("version"));
    let updated = session.run_recurring(&sql!(
        "UPDATE {} SET version = {to}::BIGINT, committed = make_timestamp({time}::BIGINT) WHERE owner = {token}",
        target.table(STATE_TABLE)
    ))?;
    if updated == 1 {
        Ok(())
    } else {
        Err(fenced(target))
    }
}

/// Works like [`advance`] in a lake, where a plan cannot be cached.
pub(crate) fn advance_in_lake(connection: &Connection, change: VersionChange) -> Result<()> {
    let set = sql!(
        "version = {}, committed = make_timestamp({})",
        change.to,
        change.time_ms.saturating_mul(1000)
    );
    update_row(connection, &set, &sql!("version = {}", change.from))
}

/// Writes the applied version to the state row. That also makes the transaction conflict with a
/// takeover.
///
/// # Errors
/// Returns [`Error::Fenced`] if another applier has taken over. Also fails if DuckDB rejects the
/// statement.
pub fn write_version(connection: &Connection, version: Version) -> Result<()> {
    let set = sql!(
        "version = {version}, committed = {}",
        kept_or_committed(connection, version)
    );
    update_row(connection, &set, &sql!("version <= {version}"))
}

/// Updates the state row, provided that this applier owns it and it meets `condition`.
fn update_row(
    Connection {
        session,
        target,
        owner,
        ..
    }: &Connection,
    set: &Sql,
    condition: &Sql,
) -> Result<()> {
    let table = target.table(STATE_TABLE);
    let owner = literal(&owner.token());
    // Clearing `open_since` declares that the row's version is exact.
    let update =
        sql!("UPDATE {table} SET {set}, open_since = NULL WHERE {condition} AND owner = {owner}");
    if target.change(session, &update)? == 1 {
        Ok(())
    } else {
        Err(fenced(target))
    }
}

/// Verifies that this applier owns the mirror.
///
/// # Errors
/// Returns [`Error::Fenced`] if another applier has taken over. Also fails if DuckDB rejects the
/// statement.
pub fn check_owner(
    Connection {
        session,
        target,
        owner,
        ..
    }: &Connection,
) -> Result<()> {
    let stored_owner = session.value(&sql!("SELECT owner FROM {}", target.table(STATE_TABLE)))?;
    if stored_owner == Some(owner.token()) {
        Ok(())
    } else {
        Err(fenced(target))
    }
}

/// Returns the error for an applier that no longer owns its mirror.
pub fn fenced(target: &Target) -> Error {
    Error::Fenced(format!(
        "{} is no longer applied by this process: another one attached it, or its state was changed. Call maniac_detach, \
         or attach again to take it back",
        target.display_name()
    ))
}

/// Makes `owner` the mirror's owner, and stores its options, apart from the selection.
///
/// # Errors
/// Returns an input error if the owner has changed since `read`. Also fails if DuckDB rejects a
/// statement.
pub fn claim(connection: &Connection, read: &StateRow, options: &StoredOptions) -> Result<()> {
    let Connection {
        session,
        target,
        owner,
        ..
    } = connection;
    let table = target.table(STATE_TABLE);
    let updated = session.run(&sql!(
        "UPDATE {table} SET owner = {}, maintain_every_s = {}, keep_snapshots_s = {}, on_mismatch = {}, \
         attachment = {}, thin_after_s = {} WHERE owner = {}",
        literal(&owner.token()),
        options.maintenance.every.as_secs(),
        options.maintenance.keep.as_secs(),
        literal(&options.on_mismatch.to_string()),
        options.attachment_literal(connection)?,
        options.maintenance.thin_after.as_secs(),
        literal(&read.owner),
    ))?;
    if updated != 1 {
        return Err(Error::input(format!(
            "{} was just attached or detached by another process: try again",
            target.display_name()
        )));
    }
    Ok(())
}

/// Gives the table of a state row the columns that format 0 may lack. The format stays 0.
///
/// # Errors
/// Fails if DuckDB rejects a statement.
pub fn add_missing_columns(session: &Session, target: &Target, state: &StateRow) -> Result<()> {
    if state.format > 0 {
        return Ok(());
    }
    let table = target.table(STATE_TABLE);
    for column in ["thin_after_s BIGINT", "attachment VARCHAR", "format BIGINT"] {
        session.run(&sql!(
            "ALTER TABLE {table} ADD COLUMN IF NOT EXISTS {column}"
        ))?;
    }
    Ok(())
}

/// Records that the mirror's state has the current format.
///
/// # Errors
/// Returns [`Error::Fenced`] if another applier has taken over. Also fails if DuckDB rejects the
/// statement.
pub fn write_format(connection: &Connection) -> Result<()> {
    update_row(connection, &sql!("format = {FORMAT}"), &Sql::new("true"))
}

/// Replaces the column `attachment` of a mirror that does not run.
///
/// # Errors
/// Fails if DuckDB rejects a statement.
pub fn write_attachment(session: &Session, target: &Target, attachment: &Attachment) -> Result<()> {
    let table = target.table(STATE_TABLE);
    add_missing_columns(session, target, &read(session, target)?)?;
    let text = serde_json::to_string(attachment).map_err(Error::source)?;
    session.run(&sql!("UPDATE {table} SET attachment = {}", literal(&text)))?;
    Ok(())
}

/// Stores the version and clears the owner, so that the next applier needs no liveness check. Does
/// nothing if another applier owns the mirror.
///
/// # Errors
/// Fails if DuckDB rejects a statement.
pub fn release(
    connection @ Connection {
        session,
        target,
        owner,
        ..
    }: &Connection,
    version: Version,
) -> Result<()> {
    let committed = kept_or_committed(connection, version);
    let table = target.table(STATE_TABLE);
    let is_own = sql!("owner = {}", literal(&owner.token()));
    if target.is_lake() {
        session.run(&sql!(
            "UPDATE {table} SET owner = '', version = {version}, committed = {committed} WHERE {is_own}"
        ))?;
        return Ok(());
    }

    // After an UPDATE, the transaction of the call that detaches would prevent its own checkpoint.
    session.run(&sql!(
        "INSERT INTO {table} SELECT * REPLACE ('' AS owner, {version} AS version, {committed} AS committed) \
         FROM {table} WHERE {is_own}"
    ))?;
    session.run(&sql!("DELETE FROM {table} WHERE {is_own}"))?;
    Ok(())
}

/// Updates `_maniac_columns` for the tables that differ between `before` and `tables`.
///
/// # Errors
/// Fails if DuckDB rejects a statement.
pub fn write_tables(
    session: &Session,
    target: &Target,
    before: &Tables,
    tables: &Tables,
) -> Result<()> {
    // `unlike` returns the tables that the other list lacks, or has with another definition.
    let outdated: Vec<Sql> = before
        .unlike(tables)
        .map(|table| literal(&table.source))
        .collect();
    if !outdated.is_empty() {
        let name = target.table(COLUMNS_TABLE);
        session.run(&sql!(
            "DELETE FROM {name} WHERE table_name IN ({})",
            outdated.iter().joined(", ")
        ))?;
    }

    let mut new = tables.unlike(before).peekable();
    if new.peek().is_none() {
        return Ok(());
    }
    let mut writer = TableWriter::open(session, &target.catalog, &target.schema, COLUMNS_TABLE)?;
    for table in new {
        for (index, column) in table.columns.iter().enumerate() {
            // Positions in the key count from 1, and other columns have 0.
            let key_position = table
                .key
                .iter()
                .position(|key| *key == index)
                .map_or(0, |at| at + 1);
            // `steps` lists the column's earlier and current types, as in `BIGINT -> DOUBLE`.
            let mut types = column.steps();
            if column.has_numeric_times {
                types.push_str(FROM_NUMBERS);
            }
            writer.push([
                Cell::Bytes(table.source.as_bytes()),
                Cell::Bytes(table.name.as_bytes()),
                Cell::Integer(index as i64),
                Cell::Bytes(column.source.as_bytes()),
                Cell::Bytes(column.name.as_bytes()),
                Cell::Bytes(column.declared.as_bytes()),
                Cell::Bytes(types.as_bytes()),
                Cell::Integer(key_position as i64),
                Cell::Bool(table.key_is_rowid),
            ])?;
        }
    }
    writer.finish()
}

/// Reads the tables from `_maniac_columns`, in no particular order.
///
/// # Errors
/// Fails if that table is unreadable or names an unknown type.
pub fn read_tables(session: &Session, target: &Target) -> Result<Tables> {
    let rows = session.query(&sql!(
        "SELECT table_name, mirror_table, column_name, mirror_column, declared_type, mirror_type, \
         key_position::VARCHAR, rowid_key::VARCHAR FROM {} ORDER BY table_name, position",
        target.table(COLUMNS_TABLE)
    ));
    let rows = rows.map_err(|error| unreadable(session, target, &error))?;

    let mut column_rows = Vec::new();
    for row in rows {
        column_rows.push(ColumnRow::parse(Row::from(row), target)?);
    }
    let tables = column_rows.chunk_by(|one, next| one.table_source == next.table_source);
    Ok(tables.map(table_of).collect())
}

/// A row of `_maniac_columns`.
struct ColumnRow {
    table_source: Name,
    table_name: Name,
    column: MirrorColumn,
    /// The column's position in the key, counting from 1. It is 0 for other columns.
    key_position: usize,
    key_is_rowid: bool,
}

impl ColumnRow {
    /// Reads the columns of the query in [`read_tables`].
    fn parse(mut row: Row, target: &Target) -> Result<ColumnRow> {
        let table_source = row.optional()?.unwrap_or_default();
        let table_name = row.optional()?.unwrap_or_default();
        let source = row.optional()?.unwrap_or_default();
        let name = row.optional()?.unwrap_or_default();
        let declared = row.optional()?.unwrap_or_default();
        let mirror_type: String = row.optional()?.unwrap_or_default();
        let steps = MirrorColumn::parse_steps(mirror_type.trim_end_matches(FROM_NUMBERS));
        let Some((narrower, column_type)) = steps else {
            return Err(Error::input(format!(
                "{} names the unknown type {mirror_type}: it was written by another version of the extension. \
                 Drop the schema {} to start over",
                target.table(COLUMNS_TABLE),
                target.display_name()
            )));
        };
        Ok(ColumnRow {
            table_source,
            table_name,
            column: MirrorColumn {
                source,
                name,
                declared,
                column_type,
                narrower,
                has_numeric_times: mirror_type.ends_with(FROM_NUMBERS),
            },
            key_position: row.optional()?.unwrap_or(0),
            key_is_rowid: row.optional()?.unwrap_or(false),
        })
    }
}

/// Builds a table from the rows of its columns, of which there is at least one.
fn table_of(rows: &[ColumnRow]) -> MirrorTable {
    let mut key: Vec<usize> = (0..rows.len())
        .filter(|index| rows[*index].key_position > 0)
        .collect();
    key.sort_by_key(|index| rows[*index].key_position);
    MirrorTable {
        source: rows[0].table_source.clone(),
        name: rows[0].table_name.clone(),
        columns: rows.iter().map(|row| row.column.clone()).collect(),
        key,
        key_is_rowid: rows[0].key_is_rowid,
        ..MirrorTable::default()
    }
}
