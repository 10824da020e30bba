//! Translates a view, or replaces it by one that reports why it has no translation.

use maniac_model::schema::Names;
use maniac_model::sql::{Joined, Name, Sql, ident, literal, sql};
use maniac_sqlite_format::Schema;
use sqlite3_parser::ast::{Cmd, OneSelect, ResultColumn, Select, SelectTable, Stmt};
use sqlite3_parser::lexer::sql::Parser;
use sqlite3_parser::{Bump, FallibleIterator};

use crate::error::Outcome;
use crate::resolver::{Resolver, Tables, view_statement};
use crate::runtime::{self, json};
use crate::scope::{alias_of, unquote};
use crate::select::name_of;
use crate::value::Class;

/// The last column of a [`placeholder`], by which it is recognized.
pub const PLACEHOLDER_COLUMN: &str = "_maniac_untranslated";

/// Limits the search for the names of columns, which views could otherwise make endless.
const MAX_EXPANDED_QUERIES: usize = 64;

/// The DuckDB processes that read a translated view.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Readers {
    /// They have loaded the extension, so the query may call its functions.
    WithExtension,
    /// They may lack the extension, as the readers of a lake do.
    Any,
}

/// Translates a `CREATE VIEW` statement into a query.
///
/// # Errors
/// Returns the reason if the translation might not return SQLite's rows.
pub fn translate(
    statement: &str,
    schema: &Schema,
    tables: Tables<'_>,
    readers: Readers,
) -> Outcome<Sql> {
    let relation = Resolver::new(None, schema, tables).translate(statement)?;
    let list = relation
        .columns
        .iter()
        .map(|column| match column.value.class {
            // A value from JSON is held with a tag for its type, which the reader must not see.
            Class::Json => sql!(
                "{}({}) AS {}",
                json::DISPLAY,
                column.value.sql,
                ident(&column.name)
            ),
            _ => sql!("{} AS {}", column.value.sql, ident(&column.name)),
        });
    let query = sql!("SELECT {} FROM {}", list.joined(", "), relation.sql);
    if readers == Readers::Any && runtime::is_called_by(&query) {
        Err("it needs functions of the extension, which the readers of a lake may lack".into())
    } else {
        Ok(query)
    }
}

/// Returns a query that has the columns of a view, and fails with `message` when it runs.
pub fn placeholder(statement: &str, schema: &Schema, message: &str) -> Sql {
    let mut search = ColumnSearch { schema, queries: 0 };
    let mut columns = search.of_view(statement);
    let mut names = Names::default();
    columns.push(PLACEHOLDER_COLUMN.into());
    let error = sql!("error({})", literal(message));
    let list = columns
        .iter()
        // `claim` adds a suffix to a name that is taken.
        .map(|name| sql!("{error} AS {}", ident(&names.claim(name))));
    // The WHERE clause also fails a query that reads no column, such as `count(*)`.
    sql!(
        "SELECT {} WHERE CAST({error} AS BOOLEAN)",
        list.joined(", ")
    )
}

/// Finds the names of a view's columns without translating it. It may find too many or too few.
struct ColumnSearch<'a> {
    schema: &'a Schema,
    queries: usize,
}

impl ColumnSearch<'_> {
    fn of_view(&mut self, statement: &str) -> Vec<String> {
        let arena = Bump::new();
        match Parser::new(&arena, statement.as_bytes()).next() {
            // A view with a list of names has exactly those.
            Ok(Some(Cmd::Stmt(Stmt::CreateView {
                columns: Some(columns),
                ..
            }))) => columns
                .iter()
                .map(|column| unquote(column.col_name.0))
                .collect(),
            Ok(Some(Cmd::Stmt(Stmt::CreateView { select, .. }))) => {
                self.of_query(select, statement)
            }
            _ => Vec::new(),
        }
    }

    fn of_query(&mut self, query: &Select<'_>, statement: &str) -> Vec<String> {
        self.queries += 1;
        if self.queries >= MAX_EXPANDED_QUERIES {
            return Vec::new();
        }
        // The first part of a compound query names the columns. VALUES is not searched.
        let OneSelect::Select { columns, from, .. } = &query.body.select else {
            return Vec::new();
        };
        let mut names = Vec::new();
        for column in *columns {
            if let ResultColumn::Expr(expression, alias) = column {
                let name = match alias {
                    Some(alias) => alias_of(alias),
                    None => name_of(expression, statement),
                };
                names.push(name);
            } else if let Some(from) = from {
                // Any star counts as the columns of all tables.
                let joined = from.joins.iter().flatten().map(|join| &join.table);
                for table in from.select.into_iter().chain(joined) {
                    names.extend(self.of_table(table, query, statement));
                }
            }
        }
        names
    }

    /// Returns the names of the columns of one item in the FROM clause of `query`.
    fn of_table(
        &mut self,
        table: &SelectTable<'_>,
        query: &Select<'_>,
        statement: &str,
    ) -> Vec<String> {
        let name = match table {
            SelectTable::Table(name, ..) => Name::from(unquote(name.name.0)),
            SelectTable::Select(inner, _) => return self.of_query(inner, statement),
            _ => return Vec::new(),
        };
        // A table of WITH hides a table or view of the same name.
        let mut locals = query.with.iter().flat_map(|with| with.ctes);
        if let Some(local) = locals.find(|local| unquote(local.tbl_name.0) == name) {
            return self.of_query(local.select, statement);
        }
        if let Some(table) = self.schema.table(&name) {
            return table
                .columns
                .iter()
                .map(|column| column.name.to_string())
                .collect();
        }
        match view_statement(self.schema, &name) {
            Some(sql) => self.of_view(sql),
            None => Vec::new(),
        }
    }
}
