//! A whole row of a merged table.

use maniac_base::Value;
use maniac_changeset::{ROWID_COLUMN, Record};
use maniac_history::JsonObject;
use maniac_sqlite_host::encoded;

use super::model::Relation;

pub(crate) type Values = Vec<Value<'static>>;
/// The name of a row's table, and its encoded key.
pub(crate) type RowKey<'m> = (&'m str, Vec<u8>);

#[derive(Clone)]
pub(crate) struct Row<'m> {
    pub relation: &'m Relation,
    /// The rowid, if it is known and is not a column.
    pub rowid: Option<i64>,
    /// A value for each column. Generated columns are as they were when the row was read.
    pub values: Values,
}

impl<'m> Row<'m> {
    /// Returns a row of NULLs.
    pub(crate) fn new(relation: &'m Relation) -> Row<'m> {
        Row {
            relation,
            rowid: None,
            values: vec![Value::Null; relation.table.columns.len()],
        }
    }

    /// Returns the row with the defined values of a changeset's record.
    pub(crate) fn overlaid(mut self, record: Record<'_>) -> Row<'m> {
        let mut values = record.values();
        // A record with an extra field begins with the rowid.
        if record.fields().count() > self.relation.writable().count()
            && let Some(Some(first)) = values.next()
            && let Some(rowid) = first.as_integer()
        {
            self.rowid = Some(rowid);
        }
        for (n, value) in self.relation.writable().zip(values) {
            if let Some(value) = value {
                self.values[n] = value.into_owned();
            }
        }
        self
    }

    /// Returns a copy of the row with these values in these columns.
    pub(crate) fn with(&self, columns: &[usize], values: Values) -> Row<'m> {
        let mut row = self.clone();
        for (&n, value) in columns.iter().zip(values) {
            row.values[n] = value;
        }
        row
    }

    /// Returns the values of these columns.
    pub(crate) fn pick(&self, columns: &[usize]) -> Values {
        columns.iter().map(|&n| self.values[n].clone()).collect()
    }

    /// Returns the values of a key's columns, unless one is NULL.
    pub(crate) fn complete(&self, columns: &[usize]) -> Option<Values> {
        Some(self.pick(columns)).filter(|values| !values.iter().any(Value::is_null))
    }

    /// Returns the primary key's values, or `None` if only its rowid identifies the row.
    pub(crate) fn primary_key(&self) -> Option<Values> {
        let columns = Vec::from_iter(self.relation.table.key.iter().map(|part| part.column));
        self.complete(&columns).filter(|values| !values.is_empty())
    }

    /// Returns the row's identity: its table with its primary key, or else with its rowid.
    pub(crate) fn key(&self) -> RowKey<'m> {
        // No primary key here has a NULL, so the leading one keeps a rowid from equalling such a
        // key.
        let by_rowid = || vec![Value::Null, self.rowid.map_or(Value::Null, Value::Integer)];
        (
            &self.relation.table.name,
            encoded(&self.primary_key().unwrap_or_else(by_rowid)),
        )
    }

    /// Returns the writable columns in which two rows differ.
    pub(crate) fn differences(&self, other: &Row<'_>) -> Vec<usize> {
        self.relation
            .writable()
            .filter(|&n| self.values[n] != other.values[n])
            .collect()
    }

    pub(crate) fn json(&self) -> String {
        self.json_of(self.relation.writable())
    }

    /// Returns the primary key, or else the rowid, as a JSON object.
    pub(crate) fn key_json(&self) -> String {
        match self.primary_key() {
            Some(_) => self.json_of(
                self.relation
                    .writable()
                    .filter(|&n| self.relation.table.key_position(n) != 0),
            ),
            None => serde_json::json!({ROWID_COLUMN: self.rowid}).to_string(),
        }
    }

    fn json_of(&self, columns: impl Iterator<Item = usize>) -> String {
        let mut object = JsonObject::default();
        for n in columns {
            object.add(&self.relation.table.columns[n].name, &self.values[n]);
        }
        object.finish()
    }
}
