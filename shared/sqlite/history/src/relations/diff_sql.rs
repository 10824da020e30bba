//! `maniac_diff_sql`: the script that turns a copy of one snapshot into another.
//!
//! The rows include the effects of triggers, cascades and virtual tables, so the script runs none
//! of these. A table whose definition differs is created again, with all its rows.
//!
//! The script also restores the [`Settings`].

use std::borrow::Cow;
use std::collections::{BTreeSet, HashSet};

use maniac_base::{PageError, PageNo, PageSource, Value};
use maniac_changeset::{Item, Reader};
use maniac_diff::{TableFilter, Tracker};
use maniac_sql::{Name, Sql, sql};
use maniac_sqlite_format::{Schema, SchemaRow, Selection, quote_identifier, tokens};
use maniac_store::Snapshot;

use super::{Field, Relation, Rows, Type};
use crate::compare::ScannedSnapshot;
use crate::row_statements::RowStatements;
use crate::rows::shadow_of;
use crate::settings::Settings;
use crate::{HistoryError, Pieces, schema_of, sql_literal};

/// The declaration of `maniac_diff_sql`.
pub const DIFF_SQL: Relation = Relation {
    name: "maniac_diff_sql",
    description: "Lists the SQL statements that turn a copy of one version into another.",
    columns: &[("sql", Type::Text)],
};

/// Returns the statements in their order, for all tables or `only` for one.
///
/// # Errors
/// `NoSuchTable` if neither snapshot has the table. Also fails if a snapshot is unreadable.
pub fn diff_sql(from: &Snapshot, to: &Snapshot, only: Option<Name>) -> Result<Rows, HistoryError> {
    let older = schema_of(from)?;
    let newer = schema_of(to)?;
    let old = objects(&older, only.as_deref());
    let new = objects(&newer, only.as_deref());
    if let Some(name) = &only
        && old.is_empty()
        && new.is_empty()
    {
        return Err(HistoryError::NoSuchTable {
            name: name.to_string(),
            from: from.version(),
            to: to.version(),
        });
    }

    // A table is kept if both snapshots have its definition, and is otherwise created.
    let definitions = |rows: &[&SchemaRow]| {
        rows.iter()
            .map(|row| row.sql.clone())
            .collect::<HashSet<_>>()
    };
    let common = &definitions(&old) & &definitions(&new);
    let mut kept = HashSet::new();
    let mut created = HashSet::new();
    for row in new.iter().filter(|row| is_relation(row)) {
        let name = row.name.clone();
        if common.contains(&row.sql) {
            kept.insert(name);
        } else {
            created.insert(name);
        }
    }

    // List the changed rows of the kept tables, and all rows of the created ones.
    let list = |source: &dyn PageSource, pages: &[PageNo], tables: &HashSet<Name>| {
        let is_wanted: TableFilter<'_> = &mut |table, _| tables.contains(&table.name);
        // `ByRowid` keys the changes by rowid, so that the copy gets the same rowids.
        let listed = Tracker::with_selection(source, Selection::ByRowid).and_then(|tracker| {
            tracker.list_rows(source, &ScannedSnapshot::new(to), pages, Some(is_wanted))
        });
        listed
            .map(|(_, rows)| rows)
            .map_err(|source| HistoryError::Diff {
                version: to.version(),
                source,
            })
    };
    let changes = list(
        &ScannedSnapshot::new(from),
        &from.differing_pages(to)?,
        &kept,
    )?;
    let contents = if created.is_empty() {
        None
    } else {
        // Compared with an empty database, every row is an insert.
        Some(list(&EmptyDatabase, &[], &created)?)
    };
    let written: HashSet<_> = changes
        .counts()
        .map(|(table, _)| Name::from(table))
        .chain(created)
        .collect();

    // The triggers of a written table are dropped and created again, so that they do not fire.
    // Indexes and triggers must also be created again if their table is.
    let is_replaced = |row: &&SchemaRow| {
        let table = &row.table_name;
        !common.contains(&row.sql)
            || !kept.contains(table)
            || (row.kind == "trigger" && written.contains(table))
    };
    let replaced = |rows: Vec<_>| -> (Vec<_>, Vec<_>) {
        rows.into_iter()
            .filter(is_replaced)
            .partition(|row| is_relation(row))
    };
    let (old_tables, old_others) = replaced(old);
    let (new_tables, new_others) = replaced(new);

    // Write the statements that come before and after those for the rows.
    let mut start = vec!["PRAGMA foreign_keys = OFF;".into(), "BEGIN;".into()];
    start.extend(
        old_others
            .into_iter()
            .chain(old_tables)
            .flat_map(drop_object),
    );
    start.extend(new_tables.into_iter().flat_map(create_object));
    let mut end: Vec<_> = new_others.into_iter().flat_map(create_object).collect();
    end.extend(settings(
        &Settings::read(from)?,
        &Settings::read(to)?,
        &written,
        only.is_none(),
    ));
    end.push("COMMIT;".into());

    // The statements for the rows are written on demand, one piece at a time.
    let snapshots = [from.clone(), to.clone()];
    let to = to.clone();
    let pieces = [changes]
        .into_iter()
        .chain(contents)
        .flat_map(move |rows| Pieces::Listed(rows, Box::new(snapshots.clone())));
    let batches = [Ok(start)]
        .into_iter()
        .chain(pieces.map(move |piece| statements(&piece?, &to, &newer)))
        .chain([Ok(end)]);
    Ok(Box::new(batches.flat_map(|batch| {
        match batch {
            Ok(statements) => statements
                .into_iter()
                .map(|sql| Ok(vec![Field::Text(sql.into())]))
                .collect(),
            Err(error) => vec![Err(error)],
        }
    })))
}

/// Returns the application's objects, or `only` those of one table and its shadow tables.
fn objects<'s>(schema: &'s Schema, only: Option<&str>) -> Vec<&'s SchemaRow> {
    let belongs = |table: &Name, only: &str| {
        table == only || shadow_of(schema, table).is_some_and(|of| of == only)
    };
    let rows = schema
        .rows
        .iter()
        .map(|row| &**row)
        .filter(|row| !row.name.starts_with("sqlite_"));
    rows.filter(|row| only.is_none_or(|only| belongs(&row.table_name, only)))
        .collect()
}

fn is_relation(row: &SchemaRow) -> bool {
    row.kind == "table" || row.kind == "view"
}

fn text(text: &str) -> Sql {
    sql_literal(&Value::text(text))
}

/// As in the shell's `.dump`, a virtual table is defined without calling its module.
fn edit_schema(statement: Sql) -> Vec<Sql> {
    vec![
        "PRAGMA writable_schema = ON;".into(),
        statement,
        "PRAGMA writable_schema = RESET;".into(),
    ]
}

/// Returns the statements that drop an object. A table without a root page is a virtual table.
fn drop_object(row: &SchemaRow) -> Vec<Sql> {
    match (&*row.kind, row.root) {
        ("table", 0) => edit_schema(sql!(
            "DELETE FROM sqlite_schema WHERE type = 'table' AND name = {};",
            text(&row.name)
        )),
        (kind, _) => vec![sql!(
            "DROP {} {};",
            Sql::unchecked(kind.to_ascii_uppercase()),
            quote_identifier(&row.name)
        )],
    }
}

fn create_object(row: &SchemaRow) -> Vec<Sql> {
    let name = text(&row.name);
    let sql = row.sql.as_deref().unwrap_or_default();
    // A trailing comment would swallow the semicolon, so end the statement at its last token.
    let end = tokens(sql)
        .and_then(|tokens| Some(tokens.last()?.end()))
        .unwrap_or(sql.len());
    match (&*row.kind, row.root) {
        ("table", 0) => edit_schema(sql!(
            "INSERT INTO sqlite_schema VALUES ('table', {name}, {name}, 0, {});",
            text(sql)
        )),
        _ => vec![sql!("{};", Sql::unchecked(&sql[..end]))],
    }
}

/// Sets the counters of the `written` tables, and if `is_whole` also the other changed settings.
fn settings(old: &Settings, new: &Settings, written: &HashSet<Name>, is_whole: bool) -> Vec<Sql> {
    let header = new
        .header
        .iter()
        .filter(|(name, value)| is_whole && old.header[*name] != **value);
    let mut statements: Vec<_> = header
        .map(|(name, value)| sql!("PRAGMA {name} = {value};"))
        .collect();
    let tables: BTreeSet<_> = old.sequences.keys().chain(new.sequences.keys()).collect();
    for table in tables {
        let name = text(table);
        let counter = new.sequences.get(table);
        if written.contains(&Name::from(table)) || (is_whole && old.sequences.get(table) != counter)
        {
            statements.push(sql!("DELETE FROM sqlite_sequence WHERE name = {name};"));
            if let Some(counter) = counter {
                statements.push(sql!(
                    "INSERT INTO sqlite_sequence VALUES ({name}, {counter});"
                ));
            }
        }
    }
    statements
}

/// Returns a statement for each change in `piece`, a changeset that leads to `to`.
fn statements(piece: &[u8], to: &Snapshot, schema: &Schema) -> Result<Vec<Sql>, HistoryError> {
    let mut statements = Vec::new();
    let mut current = None;
    for item in Reader::new(piece) {
        let item = item.map_err(|source| HistoryError::Changeset {
            version: to.version(),
            source,
        })?;
        match item {
            Item::Table(header) => {
                let table = schema
                    .table(header.name)
                    .expect("the rows were listed under this schema");
                current = Some((header, RowStatements::new(to, schema, table)?));
            }
            Item::Change(change) => {
                let (header, table) = current.as_ref().expect("a change follows its header");
                statements.push(table.statement(header, &change)?);
            }
        }
    }
    Ok(statements)
}

/// Compared with this, every row is an insert.
struct EmptyDatabase;

impl PageSource for EmptyDatabase {
    fn page_size(&self) -> usize {
        0
    }

    fn page_count(&self) -> u32 {
        0
    }

    fn page(&self, _: PageNo) -> Result<Cow<'_, [u8]>, PageError> {
        Ok(Cow::Borrowed(&[]))
    }
}
