//! Restricts the changes of an undo to a table or a row, and separates those of counters.

use std::sync::Arc;

use maniac_base::Value;
use maniac_changeset::{Change, Field, Record, TableHeader, Target, push_value};
use maniac_diff::match_tables;
use maniac_history::RowKey;
use maniac_sql::Name;
use maniac_sqlite_format::{Schema, Table, TableKind};

use crate::error::{MergeError, Result};
use crate::number::Number;
use crate::planner::diff::Diff;
use crate::planner::diff::Schemas;
use crate::planner::matching::renames::schema_cookie;
use crate::rules::{Rule, Rules};
use crate::spool::Spool;
use crate::three_way::ThreeWay;
use crate::virtual_tables::content::{Content, virtual_tables};

/// The choices that distinguish an undo from a merge of two branches.
#[derive(Clone, Default)]
pub(crate) struct Scope {
    /// The only table to undo, if one is selected.
    pub table: Option<Name>,
    /// The key of the only row of that table to undo.
    pub key: Option<String>,
    /// True for a followed file, where a value that was changed and changed back is a conflict too.
    pub is_of_file: bool,
    /// True for an undo of versions, and false for a merge of a branch into a followed file.
    pub is_revert: bool,
    /// True if the undo does not check foreign keys.
    pub ignores_foreign_keys: bool,
    /// True if the undo runs although it is a repetition, or rows have exchanged ids.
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

        // A virtual table is selected with its shadow tables, and a table with its external-content
        // indexes.
        let mut owned = vec![Name::from(name)];
        let mut indexes = Vec::new();
        for (owner, module) in [&base, &theirs]
            .into_iter()
            .flat_map(|schema| virtual_tables(schema))
        {
            let storage = module.storage.iter().map(|table| table.name.clone());
            if storage.clone().any(|inner| inner == name) {
                let owner = owner.folded();
                return refuse(&format!(
                    "it is part of the virtual table {owner}; select that"
                ));
            } else if owner == name {
                owned.extend(storage);
            } else if matches!(&module.content, Content::External { table, .. } if table == name) {
                indexes.extend(storage);
            }
        }
        let is_owned = |name: &str| owned.iter().any(|table| table == name);
        let mut pairs = match_tables(&base, &theirs)
            .into_iter()
            .filter_map(|pair| pair.old.zip(pair.new));
        if pairs.any(|(old, new)| is_owned(&old.name) != is_owned(&new.name)) {
            return refuse("these versions rename it, so it cannot be selected alone");
        }

        let selected = with_selected_tables(&base, &theirs, is_owned);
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

        let key = match &self.key {
            Some(key) => Some(RowKey::parse(key, table)?),
            None => None,
        };
        *changes = changes.rewritten(&mut |out, header, change| {
            let name = Target::of(&header).table;
            let is_selected =
                is_owned(name) && key.as_ref().is_none_or(|key| key.matches(&header, &change));
            if is_selected || indexes.iter().any(|index| index.is_spelled(name)) {
                out.push(&header, &change);
            }
        })?;
        Ok(is_redefined)
    }
}

/// Returns the base's schema, with their definitions of only the tables that `is_owned` selects.
fn with_selected_tables(base: &Schema, theirs: &Schema, is_owned: impl Fn(&str) -> bool) -> Schema {
    let mut selected = Schema::default();
    for (schema, takes_owned) in [(base, false), (theirs, true)] {
        selected.rows.extend(
            schema
                .rows
                .iter()
                .filter(|row| is_owned(&row.table_name) == takes_owned)
                .cloned(),
        );
        selected.tables.extend(
            schema
                .tables
                .iter()
                .filter(|table| is_owned(&table.name) == takes_owned)
                .cloned(),
        );
    }
    selected.rows.sort_by_key(|row| row.rowid);
    selected.tables.sort_by_key(|table| table.schema_rowid);
    selected
}

/// Takes the updates of columns with the rule 'sum' out of their changes. In the result, each new
/// record has the amounts to add.
pub(crate) fn take_increments(diff: &mut Diff<'_>, rules: &Rules) -> Result<Spool> {
    let ThreeWay { base, ours, .. } = diff.snapshots;
    let schemas = &diff.schemas;
    let changes = &mut diff.theirs;
    let mut increments = changes.sibling();

    // VACUUM changes rowids, and counts as a change of the schema. So a rowid identifies a row only
    // if the schema is unchanged.
    let has_rowids = schema_cookie(base) == schema_cookie(ours);
    let sums = rules.iter().filter(|(.., rule)| **rule == Rule::Sum);
    let counters = Vec::from_iter(
        sums.filter_map(|(table, column, _)| find_counter(schemas, table, column, has_rowids)),
    );
    if counters.is_empty() {
        return Ok(increments);
    }

    // Split each update into one of the counters and one of the other columns.
    *changes = changes.rewritten(&mut |out, header, change| {
        let (Some(old), Some(new)) = (change.old, change.new) else {
            return out.push(&header, &change);
        };
        let mut rest = UpdateRecords::default();
        let mut counted = UpdateRecords::default();
        let undefined = Field::UNDEFINED.bytes();
        for (n, (old, new)) in old.fields().zip(new.fields()).enumerate() {
            // A counter whose values are not both numbers stays an ordinary update.
            if counters.contains(&(header.name, n))
                && let Some(amount) = difference(old, new)
            {
                counted.old.extend(old.bytes());
                push_value(&mut counted.new, &amount);
                rest.old.extend(undefined);
                rest.new.extend(undefined);
            } else {
                counted.old.extend(if header.is_key(n) {
                    old.bytes()
                } else {
                    undefined
                });
                counted.new.extend(undefined);
                rest.old.extend(old.bytes());
                rest.new.extend(new.bytes());
            }
        }
        rest.push_unless_empty(out, &header, &change);
        counted.push_unless_empty(&mut increments, &header, &change);
    })?;
    Ok(increments)
}

/// The two records of an update that is being built.
#[derive(Default)]
struct UpdateRecords {
    old: Vec<u8>,
    new: Vec<u8>,
}

impl UpdateRecords {
    /// Appends `change` with these records instead of its own, if it then writes any value.
    fn push_unless_empty(&self, spool: &mut Spool, header: &TableHeader<'_>, change: &Change<'_>) {
        let old = Record::parse(&self.old, header.columns()).ok();
        let new = Record::parse(&self.new, header.columns()).ok();
        if new.is_some_and(|new| new.fields().any(|field| field.is_defined())) {
            spool.push(
                header,
                &Change {
                    old,
                    new,
                    ..*change
                },
            );
        }
    }
}

/// Returns a counter's table and its field in a changeset, if all three versions have both.
/// `has_rowids` is true if the rowids have not changed since the base.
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
                .map(|(_, column)| column.name.clone()),
        )
    };
    let base = schemas.base.table(table)?;
    let ours = schemas.ours.table(table)?;
    let table = schemas.theirs.table(table)?;
    let columns = names(table);
    let is_keyless = table.key.is_empty();
    // The record of a table without a key begins with the rowid.
    let field = columns.iter().position(|name| name == column)? + usize::from(is_keyless);
    // The field must mean the same column in all versions, so we may only have appended columns.
    let is_stable =
        names(base) == columns && names(ours).starts_with(&columns) && ours.key == table.key;
    if !is_stable || table.kind != TableKind::Ordinary || (is_keyless && !has_rowids) {
        return None;
    }
    Some((&table.name, field))
}

/// Returns the amount by which a number has changed.
/// Returns `None` if a field is undefined or no number, or the result overflows.
pub(crate) fn difference(old: Field<'_>, new: Field<'_>) -> Option<Value<'static>> {
    let new = Number::of(&new.value()?)?;
    let old = Number::of(&old.value()?)?;
    (new - old).value()
}
