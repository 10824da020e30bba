//! The changes of one changeset, row by row, with the names of their columns.

use std::sync::Arc;

use maniac_base::{Value, push_json};
use maniac_changeset::{
    Change, ChangesetError, Item, NULL_KEY_PREFIX, Op, ROWID_COLUMN, Reader, Record, TableHeader,
    Target,
};
use maniac_sql::Name;
use maniac_sqlite_format::{
    Database, FormatError, KeyForm, Rows, Schema, Selection, Table, TableKind,
};
use maniac_store::Snapshot;

use crate::HistoryError;
use crate::row_key::spelled_value;

/// One changed row. `key`, `old` and `new` are JSON objects by column name.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TableRow {
    /// The name of the table.
    pub table: String,
    /// The kind of change.
    pub op: Op,
    /// The primary key's columns, or `_rowid_`.
    pub key: String,
    /// The deleted row, or the old values of the updated columns.
    pub old: Option<String>,
    /// The inserted row, or the new values of the updated columns.
    pub new: Option<String>,
    /// If the table is a shadow table (of FTS5 or R-Tree, say), the name of its virtual table.
    pub shadow_of: Option<String>,
}

/// Decodes a changeset lazily, one row at a time.
pub struct TableRows {
    changeset: Vec<u8>,
    /// The schema that the changeset was written under.
    schema: Arc<Schema>,
    /// If set, the rows of other tables are skipped.
    only: Option<Name>,
    /// The offset of the next item in `changeset`.
    at: usize,
    table: Option<CurrentTable>,
}

/// The table whose changes are being read.
struct CurrentTable {
    /// The offset of its header in the changeset.
    header: usize,
    name: String,
    columns: Vec<String>,
    shadow_of: Option<String>,
    wanted: bool,
}

impl TableRows {
    /// Creates an iterator over a changeset of `schema`, for all tables or `only` for one.
    pub fn new(changeset: Vec<u8>, schema: Arc<Schema>, only: Option<Name>) -> TableRows {
        TableRows {
            changeset,
            schema,
            only,
            at: 0,
            table: None,
        }
    }

    /// Continues with another changeset of the same schema.
    pub(crate) fn restart(&mut self, changeset: Vec<u8>) {
        self.changeset = changeset;
        self.at = 0;
        self.table = None;
    }

    fn read(&mut self) -> Result<Option<TableRow>, ChangesetError> {
        // The reader borrows the changeset, so it is recreated from its offsets for each row.
        let header = self.table.as_ref().map(|table| table.header);
        let mut reader = Reader::resume(&self.changeset, header, self.at)?;
        loop {
            let start = reader.offset();
            let Some(item) = reader.next().transpose()? else {
                return Ok(None);
            };
            match item {
                Item::Table(header) => {
                    let name = Target::of(&header).table;
                    self.table = Some(CurrentTable {
                        header: start,
                        name: name.to_owned(),
                        columns: columns(&self.schema, &header),
                        shadow_of: shadow_of(&self.schema, name).map(String::from),
                        wanted: self.only.as_ref().is_none_or(|only| only == name),
                    });
                }
                Item::Change(change) => {
                    let (Some(table), Some(header)) = (&self.table, reader.table()) else {
                        continue;
                    };
                    if table.wanted {
                        self.at = reader.offset();
                        let shadow_of = table.shadow_of.clone();
                        return Ok(Some(TableRow {
                            shadow_of,
                            ..row(&table.name, &table.columns, &header, &change)
                        }));
                    }
                }
            }
        }
    }
}

impl Iterator for TableRows {
    type Item = Result<TableRow, ChangesetError>;

    fn next(&mut self) -> Option<Self::Item> {
        let row = self.read();
        // The iteration ends after an error too.
        if !matches!(row, Ok(Some(_))) {
            self.restart(Vec::new());
        }
        row.transpose()
    }
}

/// Returns the column names for a table of a changeset. An unknown column is called `column N`.
pub fn columns(schema: &Schema, header: &TableHeader<'_>) -> Vec<String> {
    let target = Target::of(header);
    let mut names: Vec<String> = if header.name == "sqlite_schema" {
        [ROWID_COLUMN, "type", "name", "tbl_name", "rootpage", "sql"]
            .map(str::to_owned)
            .into()
    } else {
        let table = schema.table(target.table);
        // Rows without a declared key, or with NULL in it, have the rowid as an extra first column.
        let by_rowid = target.null_key
            || table.is_some_and(|table| matches!(table.key_form(), KeyForm::Rowid));
        let rowid = by_rowid.then(|| ROWID_COLUMN.to_owned());
        let declared = table
            .iter()
            .flat_map(|table| table.changeset_columns())
            .map(|(_, column)| column.name.to_string());
        rowid.into_iter().chain(declared).collect()
    };
    for n in names.len()..header.columns() {
        names.push(format!("column {}", n + 1));
    }
    names
}

/// Returns the virtual table whose content `table` stores, if any.
pub(crate) fn shadow_of(schema: &Schema, table: &str) -> Option<Name> {
    match &schema.table(table)?.kind {
        TableKind::Shadow { of } => Some(of.clone()),
        _ => None,
    }
}

/// Converts a change to JSON. `shadow_of` is left unset, since it requires the schema.
pub fn row(
    table: &str,
    columns: &[String],
    header: &TableHeader<'_>,
    change: &Change<'_>,
) -> TableRow {
    debug_assert!(
        !table.starts_with(NULL_KEY_PREFIX),
        "the table, not the header's name for it"
    );
    let object = |record: Record<'_>, wanted: &dyn Fn(usize) -> bool| {
        let values = record.values().enumerate().filter(|(n, _)| wanted(*n));
        json_object(values.filter_map(|(n, value)| Some((columns[n].as_str(), value?))))
    };
    // The key of an update is reported only in `key`.
    let has_whole_rows = change.op != Op::Update;
    let side = |record: Option<Record<'_>>| {
        record.map(|record| object(record, &|n| has_whole_rows || !header.is_key(n)))
    };
    TableRow {
        table: table.to_owned(),
        op: change.op,
        key: object(change.keyed(), &|n| header.is_key(n)),
        old: side(change.old),
        new: side(change.new),
        shadow_of: None,
    }
}

/// Returns a JSON object whose values are written by [`push_exact`].
pub(crate) fn json_object<'v>(members: impl Iterator<Item = (&'v str, Value<'v>)>) -> String {
    let mut out = "{".to_owned();
    for (name, value) in members {
        if out.len() > 1 {
            out.push(',');
        }
        push_json(&mut out, &Value::text(name));
        out.push(':');
        push_exact(&mut out, &value);
    }
    out + "}"
}

/// Appends a value as JSON. A text becomes an object if its string would stand for a blob or an
/// infinity, or if it is not UTF-8.
pub(crate) fn push_exact(out: &mut String, value: &Value<'_>) {
    let (start, content) = match (value, value.as_str()) {
        (Value::Text(bytes), None) => (r#"{"text_bytes":"#, &Value::Blob(bytes.clone())),
        (_, Some(text)) if spelled_value(text).is_some() => (r#"{"text":"#, value),
        _ => return push_json(out, value),
    };
    out.push_str(start);
    push_json(out, content);
    out.push('}');
}

/// Passes the callback the rowid and the values of each row, omitting generated columns.
///
/// # Errors
/// `Schema` if a page of the table is unreadable.
pub fn each_row(
    snapshot: &Snapshot,
    table: &Table,
    call: &mut dyn FnMut(i64, Vec<Value<'_>>),
) -> Result<(), HistoryError> {
    let mut read = || -> Result<(), FormatError> {
        let Some(db) = Database::open(snapshot)? else {
            return Ok(());
        };
        let mut rows = Rows::new(&db, table, Selection::Changeset)?;
        while let Some(row) = rows.next()? {
            call(row.rowid, row.values().collect());
        }
        Ok(())
    };
    read().map_err(|source| HistoryError::Schema {
        version: snapshot.version(),
        source,
    })
}
