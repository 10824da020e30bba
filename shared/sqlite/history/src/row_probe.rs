//! Compares one row between two snapshots by looking it up in both, so that the cost does not
//! depend on the size of the transactions in between.

use std::sync::Arc;

use maniac_base::Value;
use maniac_changeset::{Item, Op, ROWID_COLUMN, Reader, Target};
use maniac_diff::{TableMatch, match_tables, referenced_tables};
use maniac_sql::Name;
use maniac_sqlite_format::{
    Collation, Database, FormatError, RecordFields, RowLayout, Rows, Schema, Selection, Table,
    full_payload,
};
use maniac_store::{Entry, Snapshot};

use crate::rows::{TableRow, json_object, shadow_of};
use crate::schemas::{part_of, schema_failed, sound_schema_of};
use crate::{HistoryError, RowKey};

/// A value for each column of a table. A generated column has `None`.
pub(crate) type Values = Vec<Option<Value<'static>>>;

/// A row, by the name of its table and its key.
pub(crate) struct RowProbe {
    pub table: Name,
    /// The key, as the user has written it.
    text: String,
    /// The parsed `text`, once a definition of the table has been seen.
    key: Option<RowKey>,
}

/// A row before and after a change.
pub(crate) struct RowStep {
    pub tables: TableMatch,
    pub old: Option<Values>,
    pub new: Option<Values>,
    key: RowKey,
    shadow_of: Option<Name>,
}

impl RowProbe {
    /// The key refers to the table's columns at `snapshot`, if the table exists there.
    pub(crate) fn new(
        snapshot: &Snapshot,
        table: Name,
        text: String,
    ) -> Result<RowProbe, HistoryError> {
        let key = match part_of(snapshot, [&*table])?.table(&table) {
            Some(definition) => Some(RowKey::parse(&text, definition)?),
            None => None,
        };
        Ok(RowProbe { table, text, key })
    }

    /// Returns false if the log shows that an entry has not changed the row.
    pub(crate) fn may_change(&self, entry: &Entry) -> bool {
        let is_table = |name: &str| self.table == name;
        // The entry has only the positions of its changed rows, which show the tables but not the
        // keys.
        if let Some(Ok(tables)) = entry.references.as_deref().map(referenced_tables) {
            return tables.into_iter().any(is_table);
        }
        // Without a logged changeset, or with a changed schema, only the snapshots can tell.
        if entry.derived || !entry.schema.is_empty() {
            return true;
        }

        let mut own_table = None;
        for item in Reader::new(&entry.changeset) {
            match item {
                Ok(Item::Table(next)) => {
                    own_table = is_table(Target::of(&next).table).then_some(next)
                }
                Ok(Item::Change(change)) => {
                    if let Some(header) = &own_table
                        && self
                            .key
                            .as_ref()
                            .is_none_or(|key| key.matches(header, &change))
                    {
                        return true;
                    }
                }
                // A malformed changeset rules nothing out.
                Err(_) => return true,
            }
        }
        false
    }

    /// Reads the row in both snapshots. Returns `None` if neither has the table.
    pub(crate) fn compare(
        &mut self,
        from: &Snapshot,
        to: &Snapshot,
    ) -> Result<Option<RowStep>, HistoryError> {
        let name = self.table.as_str();
        let mut older = Arc::new(part_of(from, [name])?);
        let mut newer = Arc::new(part_of(to, [name])?);
        if older.table(name).is_some() != newer.table(name).is_some() {
            // The table may have been renamed, which only the whole schemas can show.
            older = sound_schema_of(from)?;
            newer = sound_schema_of(to)?;
        }
        let Some(table) = newer
            .table(name)
            .or(older.table(name))
            .filter(|table| table.is_tracked())
        else {
            return Ok(None);
        };
        let has_table = |pair: &TableMatch| {
            pair.new
                .iter()
                .chain(&pair.old)
                .any(|side| Arc::ptr_eq(side, table))
        };
        let Some(mut tables) = match_tables(&older, &newer).into_iter().find(has_table) else {
            return Ok(None);
        };
        // A table that was replaced by one with another key has no match, so find it by its name.
        if tables.old.is_none() {
            tables.old = older.table(name).cloned();
        }

        let key = match &self.key {
            Some(key) => key.clone(),
            None => self.key.insert(RowKey::parse(&self.text, table)?).clone(),
        };
        let read = |snapshot, schema, table: &Option<Arc<Table>>| match table {
            Some(table) if table.is_tracked() => read_row(snapshot, schema, table, &key),
            _ => Ok(None),
        };
        let old = read(from, &older, &tables.old)?;
        let new = read(to, &newer, &tables.new)?;
        Ok(Some(RowStep {
            tables,
            old,
            new,
            key,
            shadow_of: shadow_of(&newer, name),
        }))
    }
}

impl RowStep {
    /// Returns the change as a row of `maniac_diff`, or `None` if the row is unchanged. A dropped
    /// table deletes its rows.
    pub(crate) fn change(&self) -> Option<TableRow> {
        let table = if self.new.is_some() {
            self.tables.new.as_deref()?
        } else {
            self.tables.old.as_deref()?
        };
        let name = |column: usize| table.columns[column].name.as_str();
        // A row without a declared key, or with NULL in it, is identified by its rowid.
        let rowid = (table.key.is_empty() || self.key.null_key)
            .then(|| (ROWID_COLUMN, self.key.values[0].clone()));
        // This writes the wanted columns of a row as JSON, after the rowid if one is given.
        let object = |row: &Values, rowid: Option<_>, is_wanted: &dyn Fn(usize) -> bool| {
            let wanted = (0..row.len()).filter(|column| is_wanted(*column));
            json_object(
                rowid
                    .into_iter()
                    .chain(wanted.filter_map(|column| Some((name(column), row[column].clone()?)))),
            )
        };
        let whole = |row| Some(object(row, rowid.clone(), &|_| true));

        let (op, row, [old, new]) = match (&self.old, &self.new) {
            (None, None) => return None,
            (None, Some(new)) => (Op::Insert, new, [None, whole(new)]),
            (Some(old), None) => (Op::Delete, old, [whole(old), None]),
            (Some(old), Some(new)) => {
                // Give the old row the new columns. An added column had its default value.
                let earlier = |(column, source): (usize, &Option<usize>)| match source {
                    Some(source) => old[*source].clone(),
                    None => new[column]
                        .as_ref()
                        .map(|_| table.columns[column].default_value()),
                };
                let old: Values = self
                    .tables
                    .columns
                    .iter()
                    .enumerate()
                    .map(earlier)
                    .collect();
                if old == *new {
                    return None;
                }
                let is_changed = |column: usize| old[column] != new[column];
                let old_json = object(&old, None, &is_changed);
                let new_json = object(new, None, &is_changed);
                (Op::Update, new, [Some(old_json), Some(new_json)])
            }
        };
        let key = object(row, rowid.clone(), &|column| {
            rowid.is_none() && table.key_position(column) != 0
        });
        Some(TableRow {
            table: table.name.to_string(),
            op,
            key,
            old,
            new,
            shadow_of: self.shadow_of.clone().map(String::from),
        })
    }
}

/// Returns the row that has a key, if any.
pub(crate) fn read_row(
    snapshot: &Snapshot,
    schema: &Schema,
    table: &Table,
    key: &RowKey,
) -> Result<Option<Values>, HistoryError> {
    let by_column = |row: maniac_sqlite_format::Row<'_>| {
        let mut values = vec![None; table.columns.len()];
        for ((at, _), value) in table.changeset_columns().zip(row.values()) {
            values[at] = Some(value.into_owned());
        }
        values
    };
    let columns = table.key_columns();
    let by_rowid = key.null_key || table.key.is_empty();
    let has_key = |row: &Values| {
        by_rowid
            || columns
                .iter()
                .flat_map(|column| &row[*column])
                .eq(&key.values)
    };
    let mut collations = table
        .key
        .iter()
        .flat_map(|part| [&part.collation, &table.columns[part.column].collation]);
    let has_unknown_order = collations.any(|collation| matches!(collation, Collation::Other(_)));

    let read = || -> Result<_, FormatError> {
        let Some(db) = Database::open(snapshot)? else {
            return Ok(None);
        };
        let position = match key.values[..] {
            [Value::Integer(rowid)] if by_rowid && !table.without_rowid => {
                db.seek(table.root, rowid)?
            }
            // The key is no integer, or the table has no rowids.
            _ if by_rowid => None,
            // We cannot seek by a key with an application's own collation, so scan the table.
            _ if has_unknown_order => {
                let mut rows = Rows::new(&db, table, Selection::Changeset)?;
                while let Some(row) = rows.next()? {
                    let values = by_column(row);
                    if has_key(&values) {
                        return Ok(Some(values));
                    }
                }
                return Ok(None);
            }
            _ => db.seek_row(schema, table, &key.values)?,
        };
        let Some((page, index)) = position else {
            return Ok(None);
        };
        let cell = page.cell(index)?;
        let mut fields = RecordFields::default();
        let payload = full_payload(&db, &cell)?;
        fields
            .parse(&payload)
            .map_err(|what| FormatError::malformed(cell.page, cell.offset, what))?;
        let layout = RowLayout::new(table, db.header().encoding, Selection::Changeset);
        let values = by_column(layout.row(cell.rowid, &payload, &fields));
        // The seek compares by the key's collation, so check that the values are exactly equal.
        Ok(has_key(&values).then_some(values))
    };
    read().map_err(schema_failed(snapshot.version()))
}
