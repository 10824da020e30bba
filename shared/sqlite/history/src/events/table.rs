//! The topic of a table, and the JSON of its keys, rows and definition.

use std::sync::Arc;

use maniac_base::Value;
use maniac_changeset::ROWID_COLUMN;
use maniac_diff::TableMatch;
use maniac_sqlite_format::{Table, quote_identifier};

use super::column::{EventColumn, Form};
use super::connect;
use super::format::{Encoding, Format, OnMismatch};
use super::json::{push_integer, quoted};
use crate::{HistoryError, sql_literal};

/// The member that keeps a key distinct from others whose columns are written alike.
const STORED_KEY: &str = "_stored_";

/// A row's JSON, as an event has it.
#[derive(PartialEq)]
pub(crate) struct Image {
    pub json: String,
    /// Its type in Kafka Connect, if the format has schemas.
    pub kind: Option<Arc<str>>,
}

/// A published table. Its rows are slices with a value for each column that is not generated.
pub(crate) struct EventTable {
    pub definition: Arc<Table>,
    pub topic: String,
    /// The name as a JSON string.
    pub name: String,
    /// Indexes into a row, in the order of the declared key.
    pub key: Vec<usize>,
    /// Indexes into a row, of the dates and times whose unit is `TimeUnit::Auto`.
    pub guessed_times: Vec<usize>,
    columns: Vec<EventColumn>,
    /// The JSON string that names the rowid. It differs from all column names.
    rowid: String,
    encoding: Encoding,
    /// The types in Kafka Connect of ordinary keys and rows, if the format has schemas.
    key_kind: Option<String>,
    pub row_kind: Option<Arc<str>>,
}

/// Returns a topic that Kafka and NATS accept. Distinct tables have distinct topics.
fn topic(prefix: &str, table: &str) -> String {
    let mut topic = format!("{prefix}.main.{}", if table.is_empty() { "-" } else { "" });
    // Any other byte is escaped as a hyphen and two hexadecimal digits.
    for byte in table.bytes() {
        if byte.is_ascii_alphanumeric() || byte == b'_' {
            topic.push(byte.into())
        } else {
            topic.push_str(&format!("-{byte:02X}"))
        }
    }
    topic
}

/// Returns a JSON string that starts with `name` and differs from all column names.
fn unused_name(table: &Table, name: &str) -> String {
    let mut name = name.to_owned();
    while table.columns.iter().any(|column| column.name == name) {
        name.push('_');
    }
    quoted(&name)
}

impl EventTable {
    pub(crate) fn new(prefix: &str, table: &Arc<Table>, encoding: Encoding) -> EventTable {
        let columns: Vec<_> = table
            .changeset_columns()
            .map(|(_, column)| EventColumn::new(column, encoding))
            .collect();
        let in_row = |column| {
            table
                .changeset_columns()
                .position(|(index, _)| index == column)
        };
        let mut published = EventTable {
            definition: table.clone(),
            topic: topic(prefix, &table.name),
            name: quoted(&table.name),
            key: table.key_columns().into_iter().filter_map(in_row).collect(),
            guessed_times: (0..columns.len())
                .filter(|index| columns[*index].form.guesses_unit())
                .collect(),
            columns,
            rowid: unused_name(table, ROWID_COLUMN),
            encoding,
            key_kind: None,
            row_kind: None,
        };
        if encoding.format == Format::Connect {
            let has_rowid = published.key.is_empty();
            // `&[]` says that no value is written as text, as in an ordinary row.
            let key_fields = published.fields(has_rowid, published.key.iter().copied(), &[]);
            let row_fields = published.fields(has_rowid, 0..published.width(), &[]);
            published.key_kind = Some(published.kind("Key", &key_fields));
            published.row_kind = Some(published.kind("Value", &row_fields).into());
        }
        published
    }

    /// Returns the number of values in a row.
    pub(crate) fn width(&self) -> usize {
        self.columns.len()
    }

    /// Returns true if the row has no key, or NULL in its key, so that its rowid identifies it.
    pub(crate) fn needs_rowid(&self, row: &[Value<'_>]) -> bool {
        self.key.is_empty() || self.key.iter().any(|index| row[*index] == Value::Null)
    }

    /// Returns the message key. `rowid` is given if it identifies the row.
    pub(crate) fn key_json(&self, rowid: Option<i64>, row: &[Value<'_>]) -> String {
        let key = if rowid.is_some() { &[][..] } else { &self.key };
        // 32 is only the initial capacity in bytes.
        let (mut json, texts) = self.object(rowid, key.iter().copied(), row, 32);

        // Distinct keys must stay distinct, so a key whose JSON may be shared also gets its stored
        // values, as SQL literals.
        let is_canonical = texts.is_empty()
            && key
                .iter()
                .all(|i| self.columns[*i].form.is_canonical(&row[*i]));
        let stored = (!is_canonical).then(|| unused_name(&self.definition, STORED_KEY));
        if let Some(name) = &stored {
            let literals: Vec<_> = key.iter().map(|index| sql_literal(&row[*index])).collect();
            // Remove the closing brace, in order to add a member.
            json.pop();
            json.extend([",", name, ":", &quoted(&literals.join(",")), "}"]);
        }

        match &self.key_kind {
            None => json,
            // An ordinary key has the precomputed schema.
            Some(kind) if is_canonical && key.len() == self.key.len() => connect::wrap(kind, &json),
            Some(_) => {
                let mut fields = self.fields(rowid.is_some(), key.iter().copied(), &texts);
                fields.extend(stored.map(|name| connect::required_field(&name, connect::STRING)));
                connect::wrap(&self.kind("Key", &fields), &json)
            }
        }
    }

    /// Returns the key of a truncation. A compacted Kafka topic refuses a message without a key.
    pub(crate) fn empty_key(&self) -> String {
        if self.key_kind.is_some() {
            connect::wrap(&self.kind("Key", &[]), "{}")
        } else {
            "{}".into()
        }
    }

    /// Returns a whole row. `rowid` is given if it identifies the row.
    ///
    /// # Errors
    /// `EventMismatch` if a value does not fit, and the policy is to stop.
    pub(crate) fn image(
        &self,
        rowid: Option<i64>,
        row: &[Value<'_>],
    ) -> Result<Image, HistoryError> {
        let (json, texts) = self.object(rowid, 0..self.width(), row, 32 * (self.width() + 1));
        if self.encoding.on_mismatch == OnMismatch::Error
            && let Some((_, column)) = texts
                .first()
                .and_then(|index| self.definition.changeset_columns().nth(*index))
        {
            let table = self.definition.name.to_string();
            let declared = column.declared_type.clone();
            return Err(HistoryError::EventMismatch {
                table,
                column: column.name.to_string(),
                declared,
            });
        }
        let kind = self.row_kind.as_ref().map(|kind| {
            // An ordinary row has the precomputed schema.
            if texts.is_empty() && rowid.is_some() == self.key.is_empty() {
                kind.clone()
            } else {
                let fields = self.fields(rowid.is_some(), 0..self.width(), &texts);
                self.kind("Value", &fields).into()
            }
        });
        Ok(Image { json, kind })
    }

    /// Returns the type in Kafka Connect of a structure with these fields.
    fn kind(&self, suffix: &str, fields: &[String]) -> String {
        connect::structure(&format!("{}.{suffix}", self.topic), fields)
    }

    /// Returns the schemas of the members of an `object`. Kafka compares keys as bytes, so nothing
    /// but a key column's name and form may affect them.
    /// `texts` has the columns whose values are written as strings, because they do not fit.
    fn fields(
        &self,
        has_rowid: bool,
        indexes: impl Iterator<Item = usize>,
        texts: &[usize],
    ) -> Vec<String> {
        let field = |index: usize| {
            let kind = match self.columns[index].form {
                Form::Declared { kind, .. } if !texts.contains(&index) => connect::column(kind),
                _ => connect::STRING.into(),
            };
            connect::field(
                &self.columns[index].name,
                &kind,
                has_rowid || !self.key.contains(&index),
            )
        };
        let rowid = has_rowid.then(|| connect::required_field(&self.rowid, connect::INT64));
        rowid.into_iter().chain(indexes.map(field)).collect()
    }

    /// Returns a JSON object, and the indexes of the values that are text because they do not fit.
    fn object(
        &self,
        rowid: Option<i64>,
        indexes: impl Iterator<Item = usize>,
        row: &[Value<'_>],
        capacity: usize,
    ) -> (String, Vec<usize>) {
        let mut out = String::with_capacity(capacity);
        let mut texts = Vec::new();
        if let Some(rowid) = rowid {
            out.extend(["{", &self.rowid, ":"]);
            push_integer(&mut out, rowid);
        }
        for index in indexes {
            let column = &self.columns[index];
            out.push(if out.is_empty() { '{' } else { ',' });
            out.push_str(&column.name);
            out.push(':');
            if column.form.push(&mut out, &row[index]) {
                continue;
            }
            // The value does not fit. A key column never becomes NULL, so that keys stay distinct.
            if self.encoding.on_mismatch == OnMismatch::Null && !self.key.contains(&index) {
                out.push_str("null");
            } else {
                Form::TEXT.push(&mut out, &row[index]);
                texts.push(index);
            }
        }
        out.push('}');
        (out, texts)
    }

    /// Returns true if the rows of `old` must be sent again, because they have other members now.
    /// A consumer of stored values converts its rows itself, from the schema event.
    pub(crate) fn reshapes(&self, old: &EventTable) -> bool {
        self.encoding.is_typed() && self.columns != old.columns
    }

    /// Returns true if this table can update the rows that were written for `old`.
    pub(crate) fn continues(&self, old: &EventTable, pair: &TableMatch) -> bool {
        // With declared types, `reshapes` sends changed columns again. With stored values nothing
        // does, so each column must still be written in the same way.
        let same_encoding = self.encoding.is_typed()
            || self.definition.changeset_columns().all(|(index, column)| {
                let before = pair.columns[index].map(|before| &old.definition.columns[before]);
                before.is_none_or(|before| {
                    Form::of(before, self.encoding) == Form::of(column, self.encoding)
                })
            });
        let same_key = self
            .key
            .iter()
            .map(|i| &self.columns[*i])
            .eq(old.key.iter().map(|i| &old.columns[*i]));
        self.topic == old.topic && self.rowid == old.rowid && same_key && same_encoding
    }

    /// Returns the members `ddl` and `tableChanges` of the event that drops the table.
    pub(crate) fn dropped(&self) -> String {
        let ddl = quoted(&format!(
            "DROP TABLE {}",
            quote_identifier(&self.definition.name)
        ));
        format!(
            r#""ddl":{ddl},"tableChanges":[{{"type":"DROP","id":{},"table":null}}]"#,
            self.name
        )
    }

    /// Returns the same members for the event that creates the table, or alters it as in `pair`.
    pub(crate) fn defined(&self, pair: Option<&TableMatch>) -> String {
        let table = &self.definition;
        let mut columns = Vec::new();
        // A table without a declared key has its rowid as an extra first column.
        if self.key.is_empty() {
            let previous = if pair.is_some() { &self.rowid } else { "null" };
            let rest = r#""typeName":"INTEGER","position":0,"optional":false,"defaultValue":null"#;
            columns.push(format!(
                r#"{{"name":{},{rest},"previousName":{previous}}}"#,
                self.rowid
            ));
        }
        let published_columns = table.changeset_columns().zip(&self.columns);
        for (n, ((index, column), published)) in published_columns.enumerate() {
            let previous = pair.and_then(|pair| {
                let old_table = pair.old.as_ref()?;
                let old_index = pair.columns[index]?;
                Some(&old_table.columns[old_index].name)
            });
            let mut default = String::new();
            if !published.form.push(&mut default, &column.default_value()) {
                default.push_str("null");
            }
            columns.push(format!(
                r#"{{"name":{},"typeName":{},"position":{},"optional":{},"defaultValue":{default},"previousName":{}}}"#,
                published.name,
                quoted(&column.declared_type),
                n + 1,
                !column.not_null && table.rowid_alias != Some(index),
                previous.map_or_else(|| "null".to_owned(), |name| quoted(name)),
            ));
        }

        let key: Vec<&str> = self
            .key
            .iter()
            .map(|index| self.columns[*index].name.as_str())
            .collect();
        let key = if key.is_empty() {
            self.rowid.clone()
        } else {
            key.join(",")
        };
        let definition = format!(
            r#"{{"primaryKeyColumnNames":[{key}],"columns":[{}]}}"#,
            columns.join(",")
        );
        let ddl = quoted(&table.sql);
        let kind = if pair.is_some() { "ALTER" } else { "CREATE" };
        format!(
            r#""ddl":{ddl},"tableChanges":[{{"type":"{kind}","id":{},"table":{definition}}}]"#,
            self.name
        )
    }
}
