//! Translates the views of a SQLite database into DuckDB queries that return the same rows.
//!
//! The dialects accept much of the same text and disagree on its meaning. The translator therefore
//! infers the storage class of every expression, and emits only constructs whose meaning it knows.
//! It refuses all others. See docs/design/074-translated-views.md.

mod expression;
mod function;
mod query;
mod scope;
mod value;

use maniac_sqlite_format::{Generated, Table};
use sqlite3_parser::ast::{Cmd, Stmt};
use sqlite3_parser::lexer::Scanner;
use sqlite3_parser::lexer::sql::{Parser, Tokenizer};
use sqlite3_parser::{Bump, FallibleIterator};

pub use scope::Relation;
use scope::{Budget, Catalog, Column, Scope};
use value::{Class, Outcome, Value};

use crate::schema::MirrorTable;
use crate::sql::{Joined, Sql, ident, sql};

/// A translated view.
pub struct Translation {
    /// The query for DuckDB. It names the mirror's tables without a schema.
    pub query: Sql,
    /// The view as other views read it.
    pub relation: Relation,
}

/// Translates a `CREATE VIEW` statement. `catalog` resolves the tables and views that it reads.
///
/// # Errors
/// Returns the reason if the translation might not return SQLite's rows.
pub fn translate(name: &str, statement: &str, catalog: Catalog<'_>) -> Outcome<Translation> {
    let (arena, statement) = (Bump::new(), &with_offsets(statement));
    let parsed = Parser::new(&arena, statement.as_bytes()).next().map_err(|error| error.to_string())?;
    let Some(Cmd::Stmt(Stmt::CreateView { columns, select, .. })) = parsed else {
        return Err("its statement is not CREATE VIEW".into());
    };
    let budget = Budget::default();
    let mut relation = Scope::new(statement, catalog, &budget).query(select)?.renamed(columns)?;
    let list = relation.columns.iter_mut().map(|Column { name, value, .. }| {
        sql!("{} AS {}", std::mem::replace(&mut value.sql, ident(name)), ident(name))
    });
    let query = sql!("SELECT {} FROM {}", list.joined(", "), relation.sql);
    Ok(Translation { query, relation: Relation { sql: ident(name), ..relation } })
}

/// Rewrites `LIMIT 3, 90` as `LIMIT 90 OFFSET 3`, because sqlite3-parser 0.17 exchanges the two.
fn with_offsets(statement: &str) -> String {
    let (mut scanner, mut tokens) = (Scanner::new(Tokenizer::new()), Vec::new());
    while let Ok((start, Some(_), end)) = scanner.scan(statement.as_bytes()) {
        tokens.push(start..end);
    }
    let mut rewritten = statement.to_string();
    for window in tokens.windows(4).rev() {
        let [keyword, offset, comma, count] = [0, 1, 2, 3].map(|index| &statement[window[index].clone()]);
        if keyword.eq_ignore_ascii_case("LIMIT") && comma == "," {
            rewritten.replace_range(window[1].start..window[3].end, &format!("{count} OFFSET {offset}"));
        }
    }
    rewritten
}

/// Describes an unmapped mirror table, given its definition in SQLite.
pub fn relation_of(table: &MirrorTable, definition: &Table) -> Relation {
    let mut stored = table.columns.iter().rev();
    let declared = definition.columns.iter().rev().map(|column| {
        let value = match (column.generated != Generated::Virtual).then(|| stored.next()).flatten() {
            Some(mirrored) => Value::of_column(mirrored, column),
            None => Value::new(Class::Missing, ""),
        };
        Column::new(&column.name, value)
    });
    let mut columns: Vec<Column> = declared.collect();
    columns.reverse();
    let rowid = match table.key_columns().next().filter(|_| table.key_is_rowid) {
        Some(key) => Value::new(Class::Integer, ident(&key.name)),
        None => Value::new(Class::Missing, ""),
    };
    for name in ["rowid", "oid", "_rowid_"] {
        if !definition.without_rowid && !columns.iter().any(|column| column.is_named(name)) {
            columns.push(Column { is_hidden: true, ..Column::new(name, rowid.clone()) });
        }
    }
    Relation { sql: ident(&table.name), columns }
}
