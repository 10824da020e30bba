//! Compares one row between two snapshots by looking it up in both, so that the cost does not
//! depend on the size of the transactions in between.

use std::sync::Arc;

use maniac_base::Value;
use maniac_changeset::{Item, Op, ROWID_COLUMN, Reader, Target};
use maniac_diff::{TableMatch, match_tables, referenced_tables};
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
    pub table: String,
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
    shadow_of: Option<String>,
}

impl RowProbe {
    /// The key refers to the table's columns at `snapshot`, if the table exists there.
    pub(crate) fn new(
        snapshot: &Snapshot,
        table: String,
        text: String,
    ) -> Result<RowProbe, HistoryError> {
        let key = part_of(snapshot, [&*table])?
            .table(&table)
            .map(|table| RowKey::parse(&text, table))
            .transpose()?;
        Ok(RowProbe { table, text, key })
    }

    /// Returns false if the log shows that an entry has not changed the row.
    pub(crate) fn may_change(&self, entry: &Entry) -> bool {
        let is_table = |name: &str| name.eq_ignore_ascii_case(&self.table);
        if let Some(Ok(tables)) = entry.references.as_deref().map(referenced_tables) {
            return tables.into_iter().any(is_table);
        }
        let mut header = None;
        let is_row = |item| match item {
            Ok(Item::Table(next)) => {
                header = is_table(Target::of(&next).table).then_some(next);
                false
            }
            Ok(Item::Change(change)) => header.is_some_and(|header| {
                self.key
                    .as_ref()
                    .is_none_or(|key| key.matches(&header, &change))
            }),
            Err(_) => true,
        };
        entry.derived || !entry.schema.is_empty() || Reader::new(&entry.changeset).any(is_row)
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
            // The table may have been renamed.
            (older, newer) = (sound_schema_of(from)?, sound_schema_of(to)?);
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
        // A table that was replaced by one with another key has no matching columns.
        tables.old = tables.old.or_else(|| older.table(name).cloned());
        let key = self
            .key
            .take()
            .map_or_else(|| RowKey::parse(&self.text, table), Ok)?;
        let key = self.key.insert(key).clone();
        let read = |snapshot, schema, table: &Option<Arc<Table>>| {
            table
                .as_ref()
                .filter(|table| table.is_tracked())
                .map_or(Ok(None), |table| read_row(snapshot, schema, table, &key))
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
            &self.tables.new
        } else {
            &self.tables.old
        }
        .as_deref()?;
        let name = |column: usize| table.columns[column].name.as_str();
        let rowid = (table.key.is_empty() || self.key.null_key)
            .then(|| (ROWID_COLUMN, self.key.values[0].clone()));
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
                (
                    Op::Update,
                    new,
                    [&old, new]
                        .map(|row| Some(object(row, None, &|column| old[column] != new[column]))),
                )
            }
        };
        let key = object(row, rowid.clone(), &|column| {
            rowid.is_none() && table.key_position(column) != 0
        });
        Some(TableRow {
            table: table.name.clone(),
            op,
            key,
            old,
            new,
            shadow_of: self.shadow_of.clone(),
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
        let found = match key.values[..] {
            [Value::Integer(rowid)] if by_rowid && !table.without_rowid => {
                db.seek(table.root, rowid)?
            }
            _ if by_rowid => None,
            _ if has_unknown_order => {
                let mut rows = Rows::new(&db, table, Selection::Changeset)?;
                let mut rows =
                    std::iter::from_fn(|| rows.next().map(|row| row.map(by_column)).transpose());
                return rows
                    .find(|row| row.as_ref().map_or(true, has_key))
                    .transpose();
            }
            _ => db.seek_row(schema, table, &key.values)?,
        };
        let Some((page, index)) = found else {
            return Ok(None);
        };
        let cell = page.cell(index)?;
        let mut fields = RecordFields::default();
        let payload = full_payload(&db, &cell)?;
        fields
            .parse(&payload)
            .map_err(|what| FormatError::malformed(cell.page, cell.offset, what))?;
        let layout = RowLayout::new(table, db.header().encoding, Selection::Changeset);
        Ok(Some(by_column(layout.row(cell.rowid, &payload, &fields))).filter(has_key))
    };
    read().map_err(schema_failed(snapshot.version()))
}
