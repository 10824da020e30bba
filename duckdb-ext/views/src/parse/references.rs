//! Finds and replaces the table references in the text of a query.

use super::syntax::{Query, Statement, TableKind, TableRef};
use super::walk::{Node, Tree};
use maniac_duckdb_host::{Session, parse_queries, print_query};
use maniac_model::error::{Error, Result};
use maniac_model::sql::{Name, Sql, ident, sql};

/// A table that a query reads.
#[derive(Clone, Debug, PartialEq)]
pub struct Reference {
    /// The database name, or empty.
    pub catalog: Name,
    /// The schema name, or empty.
    pub schema: Name,
    /// The table name, without quotes.
    pub table: Name,
    /// The byte offset of the name in the query.
    pub(crate) offset: usize,
    has_alias: bool,
}

impl Reference {
    /// Returns the offset after the name in `sql`, or `None` if the name is not at its offset.
    fn name_end(&self, sql: &str) -> Option<usize> {
        let qualifiers = [&self.catalog, &self.schema]
            .iter()
            .filter(|part| !part.is_empty())
            .count();
        let (table, end) = name_at(sql, self.offset, qualifiers + 1)?;
        self.table.is_spelled(&table).then_some(end)
    }
}

/// Returns the tables that a query reads, without common table expressions.
///
/// # Errors
/// Returns [`Error::Input`] unless `sql` is one valid SELECT.
pub fn references(session: &Session, sql: &str) -> Result<Vec<Reference>> {
    Ok(tables_in(&Statement::from_json(parse_one(session, sql)?)?))
}

/// Like [`references`], but also returns a text of the query in which [`replace`] finds them all.
///
/// # Errors
/// Fails like [`references`].
pub fn located_references(session: &Session, sql: &str) -> Result<(String, Vec<Reference>)> {
    let found = references(session, sql)?;
    if found.iter().all(|reference| reference.offset < sql.len()) {
        return Ok((sql.to_owned(), found));
    }
    // DuckDB 2.0 reports no offset in a short form such as `TABLE t`, and prints the long form.
    let printed = print_query(session, &parse_one(session, sql)?)?;
    let found = references(session, &printed)?;
    Ok((printed.into(), found))
}

fn parse_one(session: &Session, sql: &str) -> Result<serde_json::Value> {
    let statements = parse_queries(session, sql)?
        .map_err(|error| Error::input(format!("the query can't be run: {}", error.message)))?;
    let Ok([statement]) = <[_; 1]>::try_from(statements) else {
        return Err(Error::input("give one SELECT statement"));
    };
    Ok(statement)
}

/// Returns the tables that a syntax tree reads, without its own common table expressions.
pub(crate) fn tables_in(tree: &impl Tree) -> Vec<Reference> {
    let mut finder = Finder::default();
    finder.walk(tree.roots());
    finder.references
}

/// Replaces table references in the user's query with FROM items, aliased as the tables.
///
/// # Errors
/// Returns [`Error::Input`] if a name is not found at its offset.
pub fn replace(sql: &str, mut sources: Vec<(Reference, Sql)>) -> Result<Sql> {
    sources.sort_by_key(|(reference, _)| reference.offset);
    // The parser repeats the operand of a CASE for each WHEN, so a reference may be listed twice.
    sources.dedup_by_key(|(reference, _)| reference.offset);

    let mut replaced = String::new();
    let mut end = 0;
    for (reference, source) in &sources {
        let Some(name_end) = reference.name_end(sql) else {
            return Err(Error::input(format!(
                "cannot locate the table name {} in the query",
                reference.table
            )));
        };
        replaced.push_str(&before_source(&sql[end..reference.offset]));
        replaced.push_str(source);
        if !reference.has_alias {
            replaced.push_str(&sql!(" AS {}", ident(&reference.table)));
        }
        end = name_end;
    }
    replaced.push_str(&sql[end..]);
    Ok(Sql::unchecked(replaced))
}

/// Rewrites the text before a table name so that any FROM item may follow. `TABLE t` and `DESCRIBE
/// t` accept only names.
fn before_source(text: &str) -> String {
    let words = text.trim_end();
    let (front, last) = words.split_at(words.trim_end_matches(is_letter).len());
    // A keyword at the end of a line comment is not part of the statement.
    let is_comment = front
        .rsplit('\n')
        .next()
        .is_some_and(|line| line.contains("--"));
    match last.to_ascii_uppercase().as_str() {
        "TABLE" if !is_comment => format!("{front}FROM "),
        "DESCRIBE" | "DESC" | "SHOW" | "SUMMARIZE" if !is_comment => format!("{words} FROM "),
        _ => text.to_string(),
    }
}

/// Returns true if the character may occur in an unquoted name.
fn is_letter(letter: char) -> bool {
    letter.is_alphanumeric() || "_$".contains(letter) || !letter.is_ascii()
}

#[derive(Default)]
struct Finder {
    references: Vec<Reference>,
    /// The common table expressions in scope.
    local: Vec<Name>,
}

impl Finder {
    fn walk(&mut self, nodes: Vec<Node<'_>>) {
        for node in nodes {
            match node {
                Node::Query(query) => self.walk_query(query),
                Node::Table(table) => {
                    self.references.extend(self.reference(table));
                    self.walk(node.children());
                }
                Node::Expression(_) | Node::Type(_) => self.walk(node.children()),
            }
        }
    }

    fn walk_query(&mut self, query: &Query) {
        let in_scope = self.local.len();
        // Each CTE sees the earlier ones, and a recursive CTE also sees itself.
        if let Some(name) = &query.cte_name {
            self.local.push(name.into());
        }
        for local in query.with_queries() {
            self.walk(local.roots());
            self.local.push(Name::from(&local.name));
        }
        self.walk(query.children_after_with());
        self.local.truncate(in_scope);
    }

    /// Returns the table that a FROM item names, or `None` for another item or a common table
    /// expression.
    fn reference(&self, item: &TableRef) -> Option<Reference> {
        let TableKind::Named(table) = &item.kind else {
            return None;
        };
        let is_local = table.schema_name.is_empty()
            && self.local.iter().any(|local| *local == table.table_name);
        if is_local {
            return None;
        }
        Some(Reference {
            catalog: Name::from(&table.catalog_name),
            schema: Name::from(&table.schema_name),
            table: Name::from(&table.table_name),
            offset: item.location.offset()?,
            has_alias: !item.alias.is_empty(),
        })
    }
}

/// Parses a dotted name with `parts` parts. Returns its last part and its end offset.
fn name_at(sql: &str, offset: usize, parts: usize) -> Option<(String, usize)> {
    let mut name = String::new();
    let mut end = offset;
    for part in 0..parts {
        let mut rest = sql.get(end..)?.trim_start();
        if part > 0 {
            rest = rest.strip_prefix('.')?.trim_start();
        }
        let (identifier, length) = leading_identifier(rest)?;
        name = identifier;
        end = sql.len() - rest.len() + length;
    }
    Some((name, end))
}

/// Parses the identifier at the start of `text`. Returns its value and its length in `text`, or
/// `None` if it lacks its closing quote.
fn leading_identifier(text: &str) -> Option<(String, usize)> {
    if !text.starts_with('"') {
        let length = text.find(|letter| !is_letter(letter)).unwrap_or(text.len());
        return Some((text[..length].to_string(), length));
    }

    let mut name = String::new();
    let mut letters = text.char_indices().skip(1).peekable();
    loop {
        let (offset, letter) = letters.next()?;
        // A doubled quote stands for one quote. A single one ends the identifier.
        if letter == '"' && letters.next_if(|(_, next)| *next == '"').is_none() {
            return Some((name, offset + 1));
        }
        name.push(letter);
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::parse::syntax::Unknown;

    fn reference(catalog: &str, schema: &str, table: &str, offset: usize) -> Reference {
        let [catalog, schema, table] = [catalog, schema, table].map(Name::from);
        Reference {
            catalog,
            schema,
            table,
            offset,
            has_alias: false,
        }
    }

    #[test]
    fn names_are_replaced_however_they_are_written() {
        let sql = r#"SELECT 'é' FROM shop . "ord""ers" o, orders, memory.shop.items"#;
        let offset = |name: &str| sql.find(name).unwrap();
        let named = Reference {
            has_alias: true,
            ..reference("", "shop", "ord\"ers", offset("shop"))
        };
        let sources = vec![
            (
                reference("memory", "shop", "items", offset("memory")),
                "c()".into(),
            ),
            (named, "a()".into()),
            (reference("", "", "orders", offset("orders")), "b()".into()),
        ];
        let replaced = replace(sql, sources).unwrap();
        assert_eq!(
            replaced,
            r#"SELECT 'é' FROM a() o, b() AS "orders", c() AS "items""#
        );
        assert!(replace(sql, vec![(reference("", "", "other", 0), Sql::default())]).is_err());
    }

    #[test]
    fn common_table_expressions_are_no_tables() {
        let table = |name: &str, offset: u64| {
            json!({"type": "BASE_TABLE", "alias": "", "sample": null, "query_location": offset,
                   "catalog_name": "", "schema_name": "", "table_name": name})
        };
        let local = |name: &str, body| json!({"key": name, "value": {"aliases": [], "body": body}});
        let query = json!({
            "cte_map": {"map": [local("A", table("a", 1)), local("b", table("a", 2))]},
            "modifiers": [],
            "from_table": [table("a", 3), table("B", 4), table("c", 5)],
        });
        let tree = Unknown::try_from(json!([query, table("b", 6)])).unwrap();
        let mut finder = Finder::default();
        finder.walk(tree.roots());
        let found: Vec<_> = finder
            .references
            .iter()
            .map(|found| (found.table.as_str(), found.offset))
            .collect();
        assert_eq!(found, [("a", 1), ("c", 5), ("b", 6)]);
    }
}
