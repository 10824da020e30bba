//! The topic of a table, and the JSON of its keys, rows and definition.

use std::sync::Arc;

use maniac_base::Value;
use maniac_changeset::ROWID_COLUMN;
use maniac_diff::TableMatch;
use maniac_sqlite_format::Table;

use super::json::{push_integer, push_value, quoted};

/// A column that is not generated.
#[derive(PartialEq)]
struct EventColumn {
    /// The name as a JSON string.
    name: String,
    /// See `push_value`.
    is_blob: bool,
}

/// A published table. Its rows are slices with a value for each column that is not generated.
pub struct EventTable {
    pub definition: Arc<Table>,
    pub topic: String,
    /// The name as a JSON string.
    pub name: String,
    /// Indexes into a row, in the order of the declared key.
    pub key: Vec<usize>,
    columns: Vec<EventColumn>,
    /// The JSON string that names the rowid. It differs from all column names.
    rowid: String,
}

/// Returns a topic that Kafka and NATS accept. Distinct tables have distinct topics.
fn topic(prefix: &str, table: &str) -> String {
    let mut topic = format!("{prefix}.main.{}", if table.is_empty() { "-" } else { "" });
    for byte in table.bytes() {
        match byte.is_ascii_alphanumeric() || byte == b'_' {
            true => topic.push(byte.into()),
            false => topic.push_str(&format!("-{byte:02X}")),
        }
    }
    topic
}

fn is_blob(declared_type: &str) -> bool {
    declared_type.to_ascii_uppercase().contains("BLOB")
}

impl EventTable {
    pub fn new(prefix: &str, table: &Arc<Table>) -> EventTable {
        let columns = table
            .changeset_columns()
            .map(|(_, column)| EventColumn { name: quoted(&column.name), is_blob: is_blob(&column.declared_type) });
        let in_row = |column| table.changeset_columns().position(|(index, _)| index == column);
        let mut rowid = ROWID_COLUMN.to_owned();
        while table.columns.iter().any(|column| column.name.eq_ignore_ascii_case(&rowid)) {
            rowid.push('_');
        }
        EventTable {
            definition: table.clone(),
            topic: topic(prefix, &table.name),
            name: quoted(&table.name),
            key: table.key_columns().into_iter().filter_map(in_row).collect(),
            columns: columns.collect(),
            rowid: quoted(&rowid),
        }
    }

    /// Returns the number of values in a row.
    pub fn width(&self) -> usize {
        self.columns.len()
    }

    /// Returns true if the row has no key, or NULL in its key, so that its rowid identifies it.
    pub fn needs_rowid(&self, row: &[Value<'_>]) -> bool {
        self.key.is_empty() || self.key.iter().any(|index| row[*index] == Value::Null)
    }

    /// Returns the message key. `rowid` is given if it identifies the row.
    pub fn key_json(&self, rowid: Option<i64>, row: &[Value<'_>]) -> String {
        let key = if rowid.is_some() { &[][..] } else { &self.key };
        self.object(rowid, key.iter().copied(), row, 32)
    }

    /// Returns a whole row. `rowid` is given if it identifies the row.
    pub fn row_json(&self, rowid: Option<i64>, row: &[Value<'_>]) -> String {
        self.object(rowid, 0..self.width(), row, 32 * (self.width() + 1))
    }

    fn object(
        &self,
        rowid: Option<i64>,
        indexes: impl Iterator<Item = usize>,
        row: &[Value<'_>],
        capacity: usize,
    ) -> String {
        let mut out = String::with_capacity(capacity);
        if let Some(rowid) = rowid {
            out.extend(["{", &self.rowid, ":"]);
            push_integer(&mut out, rowid);
        }
        for index in indexes {
            let column = &self.columns[index];
            out.push(if out.is_empty() { '{' } else { ',' });
            out.push_str(&column.name);
            out.push(':');
            push_value(&mut out, &row[index], column.is_blob);
        }
        out.push('}');
        out
    }

    /// Returns true if the events that were written for `old` remain valid for this table: the
    /// topic, the keys and the encoding of the remaining columns are the same.
    pub fn continues(&self, old: &EventTable, pair: &TableMatch) -> bool {
        let same_encoding = self.definition.changeset_columns().all(|(index, column)| {
            let before = pair.columns[index].map(|before| &old.definition.columns[before]);
            before.is_none_or(|before| is_blob(&before.declared_type) == is_blob(&column.declared_type))
        });
        let same_key = self.key.iter().map(|i| &self.columns[*i]).eq(old.key.iter().map(|i| &old.columns[*i]));
        self.topic == old.topic && self.rowid == old.rowid && same_key && same_encoding
    }

    /// Returns the members `ddl` and `tableChanges` of the event that drops the table.
    pub fn dropped(&self) -> String {
        let ddl = quoted(&format!("DROP TABLE \"{}\"", self.definition.name.replace('"', "\"\"")));
        format!(r#""ddl":{ddl},"tableChanges":[{{"type":"DROP","id":{},"table":null}}]"#, self.name)
    }

    /// Returns the same members for the event that creates the table, or alters it as in `pair`.
    pub fn defined(&self, pair: Option<&TableMatch>) -> String {
        let table = &self.definition;
        let mut columns = Vec::new();
        if self.key.is_empty() {
            let previous = if pair.is_some() { &self.rowid } else { "null" };
            let rest = r#""typeName":"INTEGER","position":0,"optional":false,"defaultValue":null"#;
            columns.push(format!(r#"{{"name":{},{rest},"previousName":{previous}}}"#, self.rowid));
        }
        for (n, ((index, column), own)) in table.changeset_columns().zip(&self.columns).enumerate() {
            let previous = pair.and_then(|pair| Some(&pair.old.as_ref()?.columns[pair.columns[index]?].name));
            let mut default = String::new();
            push_value(&mut default, &column.default_value(), own.is_blob);
            columns.push(format!(
                r#"{{"name":{},"typeName":{},"position":{},"optional":{},"defaultValue":{default},"previousName":{}}}"#,
                own.name,
                quoted(&column.declared_type),
                n + 1,
                !column.not_null && table.rowid_alias != Some(index),
                previous.map_or_else(|| "null".to_owned(), |name| quoted(name)),
            ));
        }
        let key: Vec<&str> = self.key.iter().map(|index| self.columns[*index].name.as_str()).collect();
        let key = if key.is_empty() { self.rowid.clone() } else { key.join(",") };
        let definition = format!(r#"{{"primaryKeyColumnNames":[{key}],"columns":[{}]}}"#, columns.join(","));
        let (ddl, kind) = (quoted(&table.sql), if pair.is_some() { "ALTER" } else { "CREATE" });
        format!(r#""ddl":{ddl},"tableChanges":[{{"type":"{kind}","id":{},"table":{definition}}}]"#, self.name)
    }
}
