//! Gives a history table the columns and types that its mapped table needs.
//!
//! Old rows exist only in the history, so a change of type must alter none of them. A column takes
//! the first of these types that holds both its old and its new values:
//!
//! 1. the type that it has in the mapped table
//! 2. the type that it has now, which may be wider
//! 3. `VARCHAR`
//!
//! Keys are compared in the mapped table's type, so there the table keeps the wider type instead. A
//! rowid cannot, so the old keys that are no integers move to a column of their own.

use maniac_model::error::{Error, Result};
use maniac_model::schema::{
    ColumnType, History, HistoryKind, HistoryValues, Mapping, MirrorTable, Step, Tables,
};
use maniac_model::sql::{Joined, Name, Sql, ident, sql};
use maniac_sink::{Connection, HistoryLayout, Operation, Sink, reuse, state};

use crate::convert::expressions::bind;
use crate::state::MirrorState;
use crate::state::mapper::Mapper;

const VERSION_COLUMNS: [(&str, ColumnType); 5] = [
    ("valid_from", ColumnType::Timestamp),
    ("valid_to", ColumnType::Timestamp),
    ("from_version", ColumnType::BigInt),
    ("to_version", ColumnType::BigInt),
    ("is_last", ColumnType::Boolean),
];
const SOFT_DELETE_COLUMNS: [(&str, ColumnType); 2] = [
    ("deleted_at", ColumnType::Timestamp),
    ("deleted_version", ColumnType::BigInt),
];

/// Creates the history of the table at `index`, or adapts the existing one to the table's columns.
pub(crate) fn create_or_alter(sink: &mut Sink, state: &MirrorState, index: usize) -> Result<()> {
    let tables = &state.tables;
    let table = &tables[index];
    let Some(history) = table.history() else {
        return Ok(());
    };
    check_names(tables, table, history)?;
    if !sink.connection().has_table(&history.name) {
        return create(sink.connection(), table, history);
    }

    rename_keys(sink, table, &history.name)?;
    let connection = sink.connection();
    let stored = HistoryColumns::read(connection, table, history)?;
    stored.check_kind()?;
    let dropped = stored.dropped_columns(&state.mapper.mapping_of(&table.source))?;
    stored.alter(&stored.alteration_after_load(dropped)?)
}

/// Returns the mapping under which a history got its rows before the current transaction, or `None`
/// if the history has just been inherited together with its mapping.
fn former_mapping(connection: &Connection, history: &str) -> Result<Option<Mapping>> {
    let stored = Mapper::read(&connection.session, &connection.target)?.unwrap_or_default();
    if let Some((_, mapping)) = stored.mappings().with_history(history) {
        return Ok(Some(mapping.clone()));
    }
    // The mapping of an ended history is not known any more, so assume that it has shown
    // everything.
    let has_ended = stored.gaps().iter().any(|gap| gap.history == history);
    Ok(has_ended.then(Mapping::default))
}

/// Widens the key columns of a table that is about to be loaded, if its history has keys that their
/// types cannot hold. A rowid is always an integer, so it is left as it is.
pub(crate) fn widen_key_for_history(
    connection: &Connection,
    table: &mut MirrorTable,
) -> Result<()> {
    let Connection {
        session, target, ..
    } = connection;
    if table.key_is_rowid {
        return Ok(());
    }
    let Some(history) = table.history() else {
        return Ok(());
    };
    let old_rows = target.table(&history.name);
    let Some(stored_columns) = target.columns(session, &history.name) else {
        return Ok(());
    };

    let mut has_widened = false;
    for index in table.key.clone() {
        let column = &mut table.columns[index];
        let stored = stored_columns.iter().find(|(name, _)| *name == column.name);
        let Some(&(_, Some(stored_type))) = stored else {
            continue;
        };
        let from = sql!("{stored_type}");
        let to = sql!("{}", column.column_type);
        if from != to && !is_lossless(connection, &old_rows, &column.name, &from, &to)? {
            column.widen(stored_type);
            has_widened = true;
        }
    }
    if has_widened {
        // The types of computed columns may depend on the key, so infer them again.
        bind(session, target, table)?;
    }
    Ok(())
}

/// Returns true if every value of a column of `rows` survives a cast to another type and back.
fn is_lossless(
    connection: &Connection,
    rows: &Sql,
    column: &str,
    from: &Sql,
    to: &Sql,
) -> Result<bool> {
    let is_altered = is_altered_by_cast(column, from, to);
    let altered_row = sql!("SELECT 'one' FROM {rows} WHERE {is_altered} LIMIT 1");
    Ok(connection.session.value(&altered_row)?.is_none())
}

/// Returns the condition that a column's value does not survive a cast to another type and back.
fn is_altered_by_cast(column: &str, from: &Sql, to: &Sql) -> Sql {
    let column = ident(column);
    sql!("TRY_CAST(TRY_CAST({column} AS {to}) AS {from}) IS DISTINCT FROM {column}")
}

/// Returns true if a history with these columns keeps every version, and not only the last.
pub(crate) fn has_versions<T>(columns: &[(Name, T)]) -> bool {
    let is_present =
        |(name, _): &(&str, ColumnType)| columns.iter().any(|(column, _)| column.is_spelled(name));
    VERSION_COLUMNS.iter().all(is_present)
}

/// Returns true if a column of this name may record a history's versions or times.
pub(crate) fn is_metadata(column: &str) -> bool {
    let mut columns = VERSION_COLUMNS.iter().chain(&SOFT_DELETE_COLUMNS);
    columns.any(|(name, _)| *name == column)
}

/// Returns the names and types of the columns that a history has beside those of its table.
fn metadata_columns(history: &History) -> &'static [(&'static str, ColumnType)] {
    match history.kind {
        HistoryKind::Versions => &VERSION_COLUMNS,
        HistoryKind::SoftDeletes => &SOFT_DELETE_COLUMNS,
    }
}

fn mapping_error(table: &MirrorTable, history: &History, message: String) -> Error {
    Error::Mapping {
        table: table.source.to_string(),
        key: history.key().to_string(),
        message,
    }
}

/// Fails if the history's name is in use, or if the table has a column with a reserved name.
fn check_names(tables: &Tables, table: &MirrorTable, history: &History) -> Result<()> {
    let name = &history.name;
    // The name must be neither that of a mirrored table nor that of another table's history.
    let is_taken = |other: &MirrorTable| {
        other.name == *name
            || (other.source != table.source
                && other.history().is_some_and(|taken| taken.name == *name))
    };
    if tables.iter().any(|other| is_taken(other)) {
        let message = format!("the mirror has a table {name} already: choose another name");
        return Err(mapping_error(table, history, message));
    }

    for (column, _) in table.output_columns() {
        let mut reserved = metadata_columns(history).iter();
        if reserved.any(|(reserved, _)| column == reserved) {
            let message = format!("{name} has a column {column} of its own: rename the table's");
            return Err(mapping_error(table, history, message));
        }
    }
    Ok(())
}

fn create(connection: &Connection, table: &MirrorTable, history: &History) -> Result<()> {
    let mut columns = Vec::new();
    for (name, data_type) in table.output_columns() {
        columns.push(sql!("{} {data_type}", ident(name)));
    }
    for (name, data_type) in metadata_columns(history) {
        let data_type = connection.target.time_zone.apply(*data_type);
        columns.push(sql!("{name} {data_type}"));
    }
    connection.session.run(&sql!(
        "CREATE TABLE {} ({})",
        connection.target.table(&history.name),
        columns.iter().joined(", ")
    ))?;
    Ok(())
}

/// Renames a history's key columns to the names that they now have in the table.
fn rename_keys(sink: &mut Sink, table: &MirrorTable, history: &Name) -> Result<()> {
    let Connection {
        session, target, ..
    } = sink.connection();
    // A history that does not exist yet has nothing to rename.
    let Some(history_columns) = target.columns(session, history) else {
        return Ok(());
    };
    let history_has = |name: &str| history_columns.iter().any(|(column, _)| column == name);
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
            .all(|(column, _)| *column != name)
    };
    let renamed = former
        .into_iter()
        .zip(keys(table))
        .filter(|(from, to)| history_has(from) && is_gone(from) && !history_has(to));
    for (from, to) in renamed {
        sink.execute(Operation::Alter(&Step::RenameColumn {
            table: history.clone(),
            from,
            to,
        }))?;
    }
    Ok(())
}

/// The columns of an existing history table, and the mapped table whose rows it records.
pub(crate) struct HistoryColumns<'a> {
    connection: &'a Connection,
    table: &'a MirrorTable,
    history: &'a History,
    /// The names and types of the history's columns.
    columns: Vec<(Name, Sql)>,
}

/// A column that has one type in a mapped table, and another in its history.
struct DifferingColumn {
    name: Name,
    own_type: Sql,
    stored_type: Sql,
}

impl DifferingColumn {
    fn is_text(&self) -> bool {
        self.stored_type.as_str() == "VARCHAR"
    }

    /// Returns true if the history's type holds the values that `new_rows` have in this column.
    fn keeps_values_of(&self, connection: &Connection, new_rows: &Sql) -> Result<bool> {
        if self.is_text() {
            return Ok(true);
        }
        is_lossless(
            connection,
            new_rows,
            &self.name,
            &self.own_type,
            &self.stored_type,
        )
    }
}

/// The changes to a history's columns. The first two have names with their new types.
#[derive(Default)]
struct Alteration {
    casts: Vec<(Name, Sql)>,
    added: Vec<(Name, Sql)>,
    dropped: Vec<Name>,
    /// The keys with old values that do not fit the table's type.
    retyped_keys: Vec<DifferingColumn>,
}

impl<'a> HistoryColumns<'a> {
    pub(crate) fn read(
        connection: &'a Connection,
        table: &'a MirrorTable,
        history: &'a History,
    ) -> Result<HistoryColumns<'a>> {
        let described = connection
            .target
            .describe(&connection.session, &history.name)?;
        let columns = described
            .into_iter()
            .map(|(name, data_type)| (name, Sql::unchecked(data_type)));
        Ok(HistoryColumns {
            connection,
            table,
            history,
            columns: columns.collect(),
        })
    }

    /// Returns true if a column has a type that may not hold a new value of the mapped table.
    pub(crate) fn may_need_widening(&self) -> bool {
        let differing = self.differing_columns();
        differing.iter().any(|column| !column.is_text())
    }

    /// Widens the columns that would alter a value of `new_rows`, which is a FROM item with the
    /// mapped table's columns. Returns true if it has rewritten the history.
    pub(crate) fn widen_for(&self, new_rows: &Sql) -> Result<bool> {
        let mut alteration = Alteration::default();
        for column in self.differing_columns() {
            if !column.keeps_values_of(self.connection, new_rows)? {
                alteration.casts.push((column.name, Sql::new("VARCHAR")));
            }
        }
        self.alter(&alteration)?;
        Ok(!alteration.casts.is_empty())
    }

    /// Returns a select list of the mapped table's columns, in the types that the history has.
    pub(crate) fn in_stored_types(&self) -> Sql {
        let mut columns = Vec::new();
        for (name, own_type) in self.table.output_columns() {
            columns.push(match self.type_of(name) {
                Some(stored_type) if *stored_type != own_type => {
                    sql!("CAST({0} AS {stored_type}) AS {0}", ident(name))
                }
                _ => ident(name),
            });
        }
        columns.iter().joined(", ")
    }

    /// Describes the history for a [`StagedHistory`](maniac_sink::StagedHistory).
    pub(crate) fn layout(&self) -> HistoryLayout<'a> {
        let metadata_columns = metadata_columns(self.history);
        let is_metadata = |(name, _): &(Name, Sql)| {
            metadata_columns
                .iter()
                .any(|(other, _)| name.is_spelled(other))
        };
        let (metadata, values) = self.columns.iter().cloned().partition(is_metadata);
        // A version that has a successor is final. A soft-deleted row may return.
        let may_change = match self.history.kind {
            HistoryKind::Versions => "t.is_last",
            HistoryKind::SoftDeletes => "true",
        };
        HistoryLayout {
            name: &self.history.name,
            values,
            metadata,
            may_change: Sql::new(may_change),
        }
    }

    fn error(&self, message: String) -> Error {
        mapping_error(self.table, self.history, message)
    }

    fn type_of(&self, name: &str) -> Option<&Sql> {
        self.columns
            .iter()
            .find(|(column, _)| column == name)
            .map(|(_, data_type)| data_type)
    }

    /// Fails unless the table is a history of the kind that the mapping asks for.
    fn check_kind(&self) -> Result<()> {
        let is_present = |(name, data_type): &(&str, ColumnType)| {
            let stored = self.type_of(name).and_then(|stored| stored.parse().ok());
            stored.map(ColumnType::without_zone) == Some(*data_type)
        };
        if metadata_columns(self.history).iter().all(is_present) {
            return Ok(());
        }
        let problem = match self.history.kind {
            HistoryKind::Versions => "is not a history table",
            HistoryKind::SoftDeletes => "has no soft deletes",
        };
        Err(self.error(format!(
            "there is a table {} that {problem}: choose another name, or drop it",
            self.history.name
        )))
    }

    fn differing_columns(&self) -> Vec<DifferingColumn> {
        let mut differing = Vec::new();
        for (name, own_type) in self.table.output_columns() {
            if let Some(stored_type) = self.type_of(name)
                && *stored_type != own_type
            {
                differing.push(DifferingColumn {
                    name: name.clone(),
                    own_type,
                    stored_type: stored_type.clone(),
                });
            }
        }
        differing
    }

    /// Gives each column the mapped table's type, if its values now allow that.
    pub(crate) fn take_types_of_table(&self) -> Result<()> {
        self.alter(&self.alteration_after_load(Vec::new())?)
    }

    /// Chooses the columns and their types, now that the mapped table has been loaded. A `dropped`
    /// column that the table still has is added again, without its values.
    fn alteration_after_load(&self, dropped: Vec<Name>) -> Result<Alteration> {
        let is_dropped = |name: &Name| dropped.contains(name);
        let mut alteration = Alteration::default();
        for (name, data_type) in self.table.output_columns() {
            if self.type_of(name).is_none() || is_dropped(name) {
                alteration.added.push((name.clone(), data_type));
            }
        }

        let old_rows = self.connection.target.table(&self.history.name);
        let new_rows = self.connection.target.table(&self.table.name);
        for column in self.differing_columns() {
            let DifferingColumn {
                name,
                own_type,
                stored_type,
            } = &column;
            if is_dropped(name) {
                continue;
            }
            if is_lossless(self.connection, &old_rows, name, stored_type, own_type)? {
                alteration.casts.push((column.name, column.own_type));
            } else if self.table.key_columns().any(|key| key.name == *name) {
                alteration.retyped_keys.push(column);
            } else if !column.keeps_values_of(self.connection, &new_rows)? {
                alteration.casts.push((column.name, Sql::new("VARCHAR")));
            }
        }
        alteration.dropped = dropped;
        Ok(alteration)
    }

    /// Returns the columns whose old values the history loses, if `mapping` erases what it conceals.
    ///
    /// # Errors
    /// Fails if the mapping has just concealed a column, and the history has others that the table
    /// no longer has. One of those may be the same column under an earlier name.
    fn dropped_columns(&self, mapping: &Mapping) -> Result<Vec<Name>> {
        if mapping.history_values != Some(HistoryValues::Erase) {
            return Ok(Vec::new());
        }
        let mut dropped = self.omitted_columns(mapping)?;
        let former = former_mapping(self.connection, &self.history.name)?;
        let Some(former) = former.filter(|former| former != mapping) else {
            return Ok(dropped);
        };
        for (name, _) in &self.columns {
            let mut sources = self.table.columns.iter();
            let is_of_source = sources.any(|column| column.name == *name);
            let has_plain_values =
                !former.masks(name) || former.history_values == Some(HistoryValues::Keep);
            if is_of_source && mapping.masks(name) && has_plain_values {
                dropped.push(name.clone());
            }
        }
        let concealed = dropped.first().cloned();

        let mut unexplained = Vec::new();
        for (name, _) in &self.columns {
            if self.is_shown(name) || is_metadata(name) || dropped.contains(name) {
                continue;
            }
            if former.computed.get(name).is_some() {
                dropped.push(name.clone());
            } else {
                unexplained.push(name.as_str());
            }
        }
        if let Some(concealed) = concealed
            && !unexplained.is_empty()
        {
            return Err(self.error(format!(
                "{} has columns that its table no longer has ({}), and they may hold values of {concealed}, which \
                 this mapping conceals: drop them with ALTER TABLE, or name another history",
                self.history.name,
                unexplained.join(", ")
            )));
        }
        Ok(dropped)
    }

    /// Returns true if the mapped table has a column of this name.
    fn is_shown(&self, name: &str) -> bool {
        let outputs = self.table.output_columns();
        outputs.iter().any(|(output, _)| *output == name)
    }

    /// Returns the history's columns that the source still has, but the mapping leaves out.
    fn omitted_columns(&self, mapping: &Mapping) -> Result<Vec<Name>> {
        let Connection {
            session, target, ..
        } = self.connection;
        let mut omitted = self.table.columns.clone();
        // A waiting column is not shown either, but the user has not asked to erase it.
        let chosen = mapping.chosen();
        omitted.retain(|column| !self.is_shown(&column.name) && !chosen.has(&column.source));
        if omitted.is_empty() {
            return Ok(Vec::new());
        }

        // The former mapping may have renamed such a column, which the stored metadata still shows.
        let stored_tables = state::read_tables(session, target)?;
        let mut names = Vec::from_iter(omitted.iter().map(|column| &column.name));
        if let Some(index) = stored_tables.position(&self.table.source) {
            for former in &stored_tables[index].columns {
                if omitted
                    .iter()
                    .any(|column| column.source.is_spelled(&former.source))
                {
                    names.push(&former.name);
                }
            }
        }

        let mut dropped = Vec::new();
        for (column, _) in &self.columns {
            let is_omitted = names.contains(&column);
            if is_omitted && !self.is_shown(column) && !is_metadata(column) {
                dropped.push(column.clone());
            }
        }
        Ok(dropped)
    }

    fn alter(&self, alteration: &Alteration) -> Result<()> {
        let name = &self.history.name;
        for column in &alteration.dropped {
            tracing::warn!(
                history = name.as_str(),
                column = column.as_str(),
                "dropping an excluded column from a history"
            );
        }
        let altered = if alteration.casts.is_empty() && alteration.retyped_keys.is_empty() {
            self.alter_in_place(alteration)
        } else {
            self.rewrite(alteration)
        };
        altered.map_err(|error| self.error(format!("{name}: {error}")))
    }

    fn alter_in_place(&self, alteration: &Alteration) -> Result<()> {
        let session = &self.connection.session;
        let history = self.connection.target.table(&self.history.name);
        for column in &alteration.dropped {
            // A column of this name may be added again, without the values that the index knows.
            self.connection.locators.forget(&self.history.name);
            session.run(&sql!("ALTER TABLE {history} DROP COLUMN {}", ident(column)))?;
        }
        for (column, data_type) in &alteration.added {
            session.run(&sql!(
                "ALTER TABLE {history} ADD COLUMN {} {data_type}",
                ident(column)
            ))?;
        }
        Ok(())
    }

    /// Returns the select items for a key in the table's type, and for a new column with the old
    /// values that do not fit that type.
    fn split_key(&self, key: &DifferingColumn) -> [Sql; 2] {
        let mut former_name = format!("former_{}", key.name);
        while self.type_of(&former_name).is_some() || self.is_shown(&former_name) {
            former_name.insert_str(0, "former_");
        }
        let column = ident(&key.name);
        let own_type = &key.own_type;
        let is_altered = is_altered_by_cast(&key.name, &key.stored_type, own_type);
        [
            sql!(
                "CASE WHEN NOT ({is_altered}) THEN TRY_CAST({column} AS {own_type}) END AS {column}"
            ),
            sql!(
                "CASE WHEN {is_altered} THEN {column} END AS {}",
                ident(&former_name)
            ),
        ]
    }

    /// Writes the rows again, because DuckLake supports few changes of type in ALTER TABLE.
    fn rewrite(&self, alteration: &Alteration) -> Result<()> {
        let mut columns = Vec::new();
        for (name, _) in &self.columns {
            let mut casts = alteration.casts.iter();
            let cast = casts.find(|(column, _)| column == name);
            let mut retyped_keys = alteration.retyped_keys.iter();
            if let Some(key) = retyped_keys.find(|key| key.name == *name) {
                columns.extend(self.split_key(key));
            } else if let Some((_, data_type)) = cast {
                columns.push(sql!("CAST({0} AS {data_type}) AS {0}", ident(name)));
            } else if !alteration.dropped.contains(name) {
                columns.push(ident(name));
            }
        }
        for (name, data_type) in &alteration.added {
            columns.push(sql!("NULL::{data_type} AS {}", ident(name)));
        }

        let name = &self.history.name;
        let rows = sql!(
            "SELECT {} FROM {}",
            columns.iter().joined(", "),
            self.connection.target.table(name)
        );
        reuse::replace_rows(self.connection, name, &rows)
    }
}
