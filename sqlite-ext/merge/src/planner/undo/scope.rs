//! Restricts the changes of an undo to a table or a row, and separates those of counters.

use std::sync::Arc;

use maniac_base::Value;
use maniac_changeset::{Change, Field, Record, Target, push_value};
use maniac_diff::match_tables;
use maniac_history::RowKey;
use maniac_sqlite_format::{Schema, Table, TableKind};

use crate::error::{MergeError, Result};
use crate::number::Number;
use crate::planner::diff::Diff;
use crate::planner::diff::Schemas;
use crate::planner::matching::renames::schema_cookie;
use crate::rules::{Rule, Rules};
use crate::spool::Spool;
use crate::virtual_tables::content::{Content, virtual_tables};

/// The choices that distinguish an undo from a merge of two branches.
#[derive(Clone, Default)]
pub(crate) struct Scope {
    pub table: Option<String>,
    pub key: Option<String>,
    /// True if a value that was changed and changed back is a conflict too.
    pub checks_each_version: bool,
    pub is_revert: bool,
    pub ignores_foreign_keys: bool,
    /// True if restored rows have got new ids, so that a second run would not conflict.
    pub has_new_ids: bool,
    /// True if the undo runs although it seems to be a repetition, or rows have exchanged ids.
    pub is_forced: bool,
    /// True if the plan may run much later, so that it should rebuild indexes and not copy them.
    pub is_script: bool,
    /// The table and the id of each row that a later merge, undo or reset has moved or replaced.
    pub reassigned_ids: Vec<(String, i64)>,
}

impl Scope {
    /// Removes their changes of other tables and rows. Returns true if a schema change remains.
    pub(crate) fn select(
        &self,
        name: &str,
        schemas: &mut Schemas,
        changes: &mut Spool,
    ) -> Result<bool> {
        let refuse = |reason: &str| Err(MergeError::BadArgument(format!("table {name}: {reason}")));
        let base = schemas.base.clone();
        let theirs = schemas.theirs.clone();
        let Some(table) = theirs.table(name).or(base.table(name)) else {
            return refuse("these versions have no such table; give the name that it had then");
        };
        let mut owned = vec![name.to_owned()];
        let mut indexes = Vec::new();
        for (owner, module) in [&base, &theirs]
            .into_iter()
            .flat_map(|schema| virtual_tables(schema))
        {
            let storage = module.storage.iter().map(|table| table.name.clone());
            if storage
                .clone()
                .any(|inner| inner.eq_ignore_ascii_case(name))
            {
                return refuse(&format!(
                    "it is part of the virtual table {owner}; select that"
                ));
            } else if owner.eq_ignore_ascii_case(name) {
                owned.extend(storage);
            } else if matches!(&module.content, Content::External { table, .. } if table.eq_ignore_ascii_case(name))
            {
                indexes.extend(storage);
            }
        }
        let is_owned = |name: &str| owned.iter().any(|known| known.eq_ignore_ascii_case(name));
        let mut pairs = match_tables(&base, &theirs)
            .into_iter()
            .filter_map(|pair| pair.old.zip(pair.new));
        if pairs.any(|(old, new)| is_owned(&old.name) != is_owned(&new.name)) {
            return refuse("these versions rename it, so it cannot be selected alone");
        }
        let mut selected = Schema::default();
        for (schema, wanted) in [(&base, false), (&theirs, true)] {
            selected.rows.extend(
                schema
                    .rows
                    .iter()
                    .filter(|row| is_owned(&row.table_name) == wanted)
                    .cloned(),
            );
            selected.tables.extend(
                schema
                    .tables
                    .iter()
                    .filter(|table| is_owned(&table.name) == wanted)
                    .cloned(),
            );
        }
        selected.rows.sort_by_key(|row| row.rowid);
        selected.tables.sort_by_key(|table| table.schema_rowid);
        let is_redefined = selected
            .rows
            .iter()
            .map(|row| &row.sql)
            .ne(base.rows.iter().map(|row| &row.sql));
        schemas.theirs = Arc::new(selected);
        if self.key.is_some() && (is_redefined || table.kind != TableKind::Ordinary) {
            return refuse(
                "it is virtual, or these versions change its definition; select it without a key",
            );
        }
        let key = self
            .key
            .as_deref()
            .map(|key| RowKey::parse(key, table))
            .transpose()?;
        *changes = changes.rewritten(&mut |out, header, change| {
            let name = Target::of(&header).table;
            let is_selected =
                is_owned(name) && key.as_ref().is_none_or(|key| key.matches(&header, &change));
            if is_selected || indexes.iter().any(|index| index == name) {
                out.push(&header, &change);
            }
        })?;
        Ok(is_redefined)
    }
}

/// Takes the updates of columns with the rule 'sum' out of their changes. In the result, each new
/// record has the amounts to add.
pub(crate) fn take_increments(
    Diff {
        schemas,
        theirs: changes,
        snapshots: [base, ours, _],
        ..
    }: &mut Diff<'_>,
    rules: &Rules,
) -> Result<Spool> {
    // VACUUM changes rowids, and counts as a change of the schema.
    let mut increments = changes.sibling();
    let has_rowids = schema_cookie(base) == schema_cookie(ours);
    let sums = rules.iter().filter(|(.., rule)| **rule == Rule::Sum);
    let counters = Vec::from_iter(
        sums.filter_map(|(table, column, _)| find_counter(schemas, table, column, has_rowids)),
    );
    if counters.is_empty() {
        return Ok(increments);
    }
    *changes = changes.rewritten(&mut |out, header, change| {
        let (Some(old), Some(new)) = (change.old, change.new) else {
            return out.push(&header, &change);
        };
        let (mut rest, mut counted) = <([Vec<u8>; 2], [Vec<u8>; 2])>::default();
        let undefined = Field::UNDEFINED.bytes();
        for (n, (old, new)) in old.fields().zip(new.fields()).enumerate() {
            let amount = counters
                .contains(&(header.name, n))
                .then(|| difference(old, new))
                .flatten();
            counted[0].extend(if header.is_key(n) || amount.is_some() {
                old.bytes()
            } else {
                undefined
            });
            if let Some(amount) = amount {
                push_value(&mut counted[1], &amount);
                for record in rest.iter_mut() {
                    record.extend(undefined);
                }
            } else {
                counted[1].extend(undefined);
                rest[0].extend(old.bytes());
                rest[1].extend(new.bytes());
            }
        }
        for (spool, records) in [(out, rest), (&mut increments, counted)] {
            let [old, new] = records
                .each_ref()
                .map(|bytes| Record::parse(bytes, header.columns()).ok());
            if new.is_some_and(|new| new.fields().any(|field| field.is_defined())) {
                spool.push(&header, &Change { old, new, ..change });
            }
        }
    })?;
    Ok(increments)
}

/// Returns a counter's table and its field in a changeset, if all three versions have both.
fn find_counter<'s>(
    schemas: &'s Schemas,
    table: &str,
    column: &str,
    has_rowids: bool,
) -> Option<(&'s str, usize)> {
    let names = |table: &Table| {
        Vec::from_iter(
            table
                .changeset_columns()
                .map(|(_, column)| column.name.to_ascii_lowercase()),
        )
    };
    let base = schemas.base.table(table)?;
    let ours = schemas.ours.table(table)?;
    let table = schemas.theirs.table(table)?;
    let columns = names(table);
    let is_keyless = table.key.is_empty();
    let field = columns.iter().position(|name| name == column)? + usize::from(is_keyless);
    let is_stable =
        names(base) == columns && names(ours).starts_with(&columns) && ours.key == table.key;
    (is_stable && table.kind == TableKind::Ordinary && (has_rowids || !is_keyless))
        .then_some((&*table.name, field))
}

/// Returns the amount by which a number has changed.
pub(crate) fn difference(old: Field<'_>, new: Field<'_>) -> Option<Value<'static>> {
    (Number::of(&new.value()?)? - Number::of(&old.value()?)?).value()
}
