//! Finds and replaces the table references in the text of a query.

use serde_json::Value as Json;

use super::tree::{children, items, text};
use maniac_duckdb_host::{Session, parse_queries};
use maniac_model::error::{Error, Result};
use maniac_model::sql::{Sql, ident, sql};

/// A table that a query reads.
#[derive(Clone, Debug, PartialEq)]
pub struct Reference {
    /// The database name, or empty.
    pub catalog: String,
    /// The schema name, or empty.
    pub schema: String,
    /// The table name, without quotes.
    pub table: String,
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
        (table == self.table).then_some(end)
    }
}

/// Returns the tables that a query reads, without common table expressions.
///
/// # Errors
/// Returns [`Error::Input`] unless `sql` is one valid SELECT.
pub fn references(session: &Session, sql: &str) -> Result<Vec<Reference>> {
    match parse_queries(session, sql)?.as_deref() {
        Ok([statement]) => Ok(tables_in(statement)),
        Ok(_) => Err(Error::input("give one SELECT statement")),
        Err(error) => Err(Error::input(format!(
            "the query can't be run: {}",
            error.message
        ))),
    }
}

/// Returns the tables that a syntax tree reads, without its own common table expressions.
pub(crate) fn tables_in(tree: &Json) -> Vec<Reference> {
    let mut finder = Finder::default();
    finder.walk(tree);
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
    /// The common table expressions in scope, in lower case.
    local: Vec<String>,
}

impl Finder {
    fn walk(&mut self, tree: &Json) {
        let Json::Object(fields) = tree else {
            for item in children(tree) {
                self.walk(item);
            }
            return;
        };
        let in_scope = self.local.len();
        // Each CTE sees the earlier ones, and a recursive CTE also sees itself.
        if let Some(name) = tree["cte_name"].as_str() {
            self.local.push(name.to_ascii_lowercase());
        }
        for local in items(&tree["cte_map"], "map") {
            self.walk(&local["value"]);
            if let Some(name) = local["key"].as_str() {
                self.local.push(name.to_ascii_lowercase());
            }
        }

        if let Some(reference) = self.reference(tree) {
            self.references.push(reference);
        }
        for (_, field) in fields.iter().filter(|(name, _)| *name != "cte_map") {
            self.walk(field);
        }
        self.local.truncate(in_scope);
    }

    /// Returns the table that a node names, or `None` for another node or a common table
    /// expression.
    fn reference(&self, node: &Json) -> Option<Reference> {
        let text = |name: &str| text(node, name).to_string();
        let catalog = text("catalog_name");
        let schema = text("schema_name");
        let table = text("table_name");
        let is_local = schema.is_empty() && self.local.contains(&table.to_ascii_lowercase());
        if text("type") != "BASE_TABLE" || is_local {
            return None;
        }
        let offset = usize::try_from(node["query_location"].as_u64()?).ok()?;
        Some(Reference {
            catalog,
            schema,
            table,
            offset,
            has_alias: !text("alias").is_empty(),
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
    use super::*;

    fn reference(catalog: &str, schema: &str, table: &str, offset: usize) -> Reference {
        let [catalog, schema, table] = [catalog, schema, table].map(str::to_string);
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
        let table = |name: &str, offset: u64| serde_json::json!({"type": "BASE_TABLE", "table_name": name, "query_location": offset});
        let tree = serde_json::json!({
            "cte_map": {"map": [{"key": "A", "value": table("a", 1)}, {"key": "b", "value": table("a", 2)}]},
            "from_table": [table("a", 3), table("B", 4), table("c", 5)],
        });
        let mut finder = Finder::default();
        finder.walk(&serde_json::json!([tree, table("b", 6)]));
        let found: Vec<_> = finder
            .references
            .iter()
            .map(|found| (found.table.as_str(), found.offset))
            .collect();
        assert_eq!(found, [("a", 1), ("c", 5), ("b", 6)]);
    }
}
