//! Writes the row changes of one table as INSERT, UPDATE, REPLACE and DELETE statements.
//!
//! They are part of the script of `maniac_diff_sql`. The changeset is keyed by rowid: each record
//! starts with it, unless the table is WITHOUT ROWID.

use maniac_base::Value;
use maniac_changeset::{Change, TableHeader};
use maniac_sql::{Joined, Sql, sql};
use maniac_sqlite_format::{Schema, Table, TableText, has_keyword, quote_identifier, tokens};
use maniac_store::Snapshot;

use crate::row_probe::read_row;
use crate::{HistoryError, RowKey, sql_literal};

/// The statements for a changeset of `Selection::ByRowid` that leads to the snapshot `to`.
pub(crate) struct RowStatements<'a> {
    to: &'a Snapshot,
    schema: &'a Schema,
    table: &'a Table,
    fields: Vec<StatementField>,
}

/// A field of a changeset's records: the rowid or a column.
struct StatementField {
    quoted_name: Sql,
    /// True if a unique constraint may depend on it.
    may_be_unique: bool,
}

impl<'a> RowStatements<'a> {
    pub(crate) fn new(
        to: &'a Snapshot,
        schema: &'a Schema,
        table: &'a Table,
    ) -> Result<RowStatements<'a>, HistoryError> {
        let mut fields = Vec::new();
        if !table.without_rowid {
            fields.push(StatementField {
                quoted_name: rowid_name(table)?,
                may_be_unique: false,
            });
        }
        let unique = names_in_unique_constraints(schema, table);
        for (_, column) in table.changeset_columns() {
            fields.push(StatementField {
                quoted_name: quote_identifier(&column.name),
                may_be_unique: unique.iter().any(|word| column.name == *word),
            });
        }
        Ok(RowStatements {
            to,
            schema,
            table,
            fields,
        })
    }

    /// Returns the statement that makes one change.
    pub(crate) fn statement(
        &self,
        header: &TableHeader<'_>,
        change: &Change<'_>,
    ) -> Result<Sql, HistoryError> {
        let name = quote_identifier(&self.table.name);
        let mut key: Vec<_> = defined(change.keyed().values())
            .filter(|(field, _)| header.is_key(*field))
            .collect();
        // The header has each column's position in the primary key.
        key.sort_by_key(|(field, _)| header.key[*field]);
        let Some(new) = change.new else {
            return Ok(sql!(
                "DELETE FROM {name} WHERE {};",
                self.equations(&key, " AND ")
            ));
        };
        if change.old.is_none() {
            return Ok(self.whole_row("INSERT", new.values().flatten()));
        }

        let changed: Vec<_> = defined(new.values())
            .filter(|(field, _)| !header.is_key(*field))
            .collect();
        if !changed
            .iter()
            .any(|(field, _)| self.fields[*field].may_be_unique)
        {
            return Ok(sql!(
                "UPDATE {name} SET {} WHERE {};",
                self.equations(&changed, ", "),
                self.equations(&key, " AND ")
            ));
        }

        // Rows may exchange unique values, on which an UPDATE would fail, so use REPLACE. A row
        // that REPLACE removes is replaced later itself.
        let values = key
            .into_iter()
            .map(|(_, value)| value.into_owned())
            .collect();
        // The changeset has only the changed columns, so read the whole new row. `null_key` makes
        // the lookup go by rowid.
        let key = RowKey {
            values,
            null_key: !self.table.without_rowid,
        };
        let missing = || HistoryError::NoSuchRow {
            table: self.table.name.to_string(),
            version: self.to.version(),
        };
        let row = read_row(self.to, self.schema, self.table, &key)?.ok_or_else(missing)?;
        let rowid = if self.table.without_rowid {
            Vec::new()
        } else {
            key.values
        };
        Ok(self.whole_row(
            "REPLACE",
            rowid.into_iter().chain(row.into_iter().flatten()),
        ))
    }

    /// Returns `name = value` for each field, joined by `separator`.
    fn equations(&self, values: &[(usize, Value<'_>)], separator: &'static str) -> Sql {
        let equations = values.iter().map(|(field, value)| {
            sql!(
                "{} = {}",
                self.fields[*field].quoted_name,
                sql_literal(value)
            )
        });
        equations.joined(separator)
    }

    fn whole_row<'v>(&self, verb: &'static str, values: impl Iterator<Item = Value<'v>>) -> Sql {
        // A rowid's alias is one of the columns too, so skip the field of the rowid.
        let fields = self
            .fields
            .iter()
            .zip(values)
            .skip(usize::from(self.table.rowid_alias.is_some()));
        let (names, values): (Vec<_>, Vec<_>) = fields
            .map(|(field, value)| (&field.quoted_name, sql_literal(&value)))
            .unzip();
        sql!(
            "{verb} INTO {}({}) VALUES ({});",
            quote_identifier(&self.table.name),
            names.iter().joined(", "),
            values.iter().joined(", ")
        )
    }
}

/// Returns a name by which SQL can refer to a table's rowid.
fn rowid_name(table: &Table) -> Result<Sql, HistoryError> {
    if let Some(alias) = table.rowid_alias {
        return Ok(quote_identifier(&table.columns[alias].name));
    }
    for name in ["rowid", "_rowid_", "oid"] {
        let is_taken = table.columns.iter().any(|column| column.name == *name);
        if !is_taken {
            return Ok(Sql::new(name));
        }
    }
    Err(HistoryError::HiddenRowid {
        table: table.name.to_string(),
    })
}

/// Returns the fields that have a value, with their indexes. An update leaves the others undefined.
fn defined<'v>(
    values: impl Iterator<Item = Option<Value<'v>>>,
) -> impl Iterator<Item = (usize, Value<'v>)> {
    values
        .enumerate()
        .filter_map(|(field, value)| Some((field, value?)))
}

/// Returns every word of a table's unique constraints, unique indexes and generated columns.
/// That includes every column on which uniqueness can depend, and possibly more.
fn names_in_unique_constraints(schema: &Schema, table: &Table) -> Vec<String> {
    let mut parts = match TableText::read(&table.sql) {
        Some(text) => {
            let columns = text
                .columns
                .iter()
                .map(|column| format!("{} {}", column.name, column.definition));
            columns
                .chain(text.constraints.into_iter().map(str::to_owned))
                .collect()
        }
        // The statement cannot be split, so take all of it.
        None => vec![table.sql.clone()],
    };
    let indexes = schema
        .rows
        .iter()
        .filter(|row| row.kind == "index" && row.table_name == table.name);
    parts.extend(indexes.filter_map(|row| row.sql.clone()));
    // AS marks a generated column, through which a unique constraint can depend on other columns.
    parts.retain(|part| {
        ["UNIQUE", "PRIMARY", "AS"]
            .iter()
            .any(|keyword| has_keyword(part, keyword))
    });
    parts
        .iter()
        .flat_map(|part| tokens(part).unwrap_or_default())
        .map(|token| token.unquoted())
        .collect()
}
