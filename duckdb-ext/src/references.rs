//! The tables that the text of a query names, and the text with something else in their places.

use serde_json::Value as Json;

use crate::error::{Error, Result};
use crate::host::Session;
use crate::schema::{quote, quote_text};

/// A table that a query reads.
#[derive(Clone, Debug, PartialEq)]
pub struct Reference {
    pub catalog: String,
    pub schema: String,
    pub table: String,
    /// Where its name begins in the text, in bytes.
    at: usize,
    has_alias: bool,
}

/// The tables of a query, as DuckDB's parser finds them. Fails unless it is one SELECT.
pub fn references(session: &Session, sql: &str) -> Result<Vec<Reference>> {
    let tree = session.value(&format!("SELECT json_serialize_sql({})::VARCHAR", quote_text(sql)))?.unwrap_or_default();
    let tree: Json = serde_json::from_str(&tree).map_err(|error| Error::input(error.to_string()))?;
    if let Some(message) = tree.get("error_message").and_then(Json::as_str) {
        return Err(Error::input(format!("the query can't be run: {message}")));
    }
    if tree.get("statements").and_then(Json::as_array).map_or(0, Vec::len) != 1 {
        return Err(Error::input("give one SELECT statement"));
    }
    let mut finder = Finder::default();
    finder.walk(&tree);
    Ok(finder.found)
}

/// The text with other sources in the places of some tables. They are called what the tables were.
pub fn replace(sql: &str, mut sources: Vec<(Reference, String)>) -> Result<String> {
    sources.sort_by_key(|(reference, _)| reference.at);
    // Where a CASE compares a value, the parser repeats that for each WHEN.
    sources.dedup_by_key(|(reference, _)| reference.at);
    let (mut replaced, mut end) = (String::new(), 0);
    for (reference, source) in &sources {
        let parts = [&reference.catalog, &reference.schema].iter().filter(|part| !part.is_empty()).count() + 1;
        let name = name_at(sql, reference.at, parts).filter(|(last, _)| *last == reference.table);
        let (_, behind) = name.ok_or_else(|| Error::input(format!("the name {} is hard to read", reference.table)))?;
        replaced.push_str(&before_source(&sql[end..reference.at]));
        replaced.push_str(source);
        if !reference.has_alias {
            replaced.push_str(&format!(" AS {}", quote(&reference.table)));
        }
        end = behind;
    }
    replaced.push_str(&sql[end..]);
    Ok(replaced)
}

/// The text in front of a table's name, as it has to be in front of any source: `TABLE t` and
/// `DESCRIBE t` take names only.
fn before_source(text: &str) -> String {
    let words = text.trim_end();
    let (front, last) = words.split_at(words.trim_end_matches(is_letter).len());
    let is_comment = front.rsplit('\n').next().is_some_and(|line| line.contains("--"));
    match last.to_ascii_uppercase().as_str() {
        "TABLE" if !is_comment => format!("{front}FROM "),
        "DESCRIBE" | "DESC" | "SHOW" | "SUMMARIZE" if !is_comment => format!("{words} FROM "),
        _ => text.to_string(),
    }
}

/// Whether it can be part of a name without quotes.
fn is_letter(letter: char) -> bool {
    letter.is_alphanumeric() || "_$".contains(letter) || !letter.is_ascii()
}

#[derive(Default)]
struct Finder {
    found: Vec<Reference>,
    /// The common table expressions in sight, in lower case.
    local: Vec<String>,
}

impl Finder {
    fn walk(&mut self, tree: &Json) {
        match tree {
            Json::Array(items) => items.iter().for_each(|item| self.walk(item)),
            Json::Object(fields) => {
                let in_sight = self.local.len();
                // One that is recursive sees itself, and each those before it.
                self.local.extend(fields.get("cte_name").and_then(Json::as_str).map(str::to_ascii_lowercase));
                let locals = fields.get("cte_map").and_then(|map| map.get("map")).and_then(Json::as_array);
                for local in locals.into_iter().flatten() {
                    local.get("value").into_iter().for_each(|query| self.walk(query));
                    self.local.extend(local.get("key").and_then(Json::as_str).map(str::to_ascii_lowercase));
                }
                self.found.extend(self.reference(fields));
                fields.iter().filter(|(name, _)| *name != "cte_map").for_each(|(_, field)| self.walk(field));
                self.local.truncate(in_sight);
            }
            _ => {}
        }
    }

    fn reference(&self, fields: &serde_json::Map<String, Json>) -> Option<Reference> {
        let text = |name: &str| fields.get(name).and_then(Json::as_str).unwrap_or_default().to_string();
        let (catalog, schema, table) = (text("catalog_name"), text("schema_name"), text("table_name"));
        let is_local = schema.is_empty() && self.local.contains(&table.to_ascii_lowercase());
        if text("type") != "BASE_TABLE" || is_local {
            return None;
        }
        let at = usize::try_from(fields.get("query_location")?.as_u64()?).ok()?;
        Some(Reference { catalog, schema, table, at, has_alias: !text("alias").is_empty() })
    }
}

/// The last part of a name of so many parts, and where the name ends.
fn name_at(sql: &str, at: usize, parts: usize) -> Option<(String, usize)> {
    let mut last = (String::new(), at);
    for part in 0..parts {
        let mut rest = sql.get(last.1..)?.trim_start();
        if part > 0 {
            rest = rest.strip_prefix('.')?.trim_start();
        }
        let start = sql.len() - rest.len();
        last = match rest.strip_prefix('"') {
            Some(quoted) => {
                let mut name = String::new();
                let mut letters = quoted.char_indices().peekable();
                let end = loop {
                    match letters.next()? {
                        (_, '"') if letters.next_if(|(_, next)| *next == '"').is_some() => name.push('"'),
                        (end, '"') => break end,
                        (_, letter) => name.push(letter),
                    }
                };
                (name, start + end + 2)
            }
            None => {
                let length = rest.find(|letter| !is_letter(letter)).unwrap_or(rest.len());
                (rest[..length].to_string(), start + length)
            }
        };
    }
    Some(last)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn reference(catalog: &str, schema: &str, table: &str, at: usize) -> Reference {
        let [catalog, schema, table] = [catalog, schema, table].map(str::to_string);
        Reference { catalog, schema, table, at, has_alias: false }
    }

    #[test]
    fn names_are_replaced_however_they_are_written() {
        let sql = r#"SELECT 'é' FROM shop . "ord""ers" o, orders, memory.shop.items"#;
        let at = |name: &str| sql.find(name).unwrap();
        let named = Reference { has_alias: true, ..reference("", "shop", "ord\"ers", at("shop")) };
        let sources = vec![
            (reference("memory", "shop", "items", at("memory")), "c()".to_string()),
            (named, "a()".to_string()),
            (reference("", "", "orders", at("orders")), "b()".to_string()),
        ];
        let replaced = replace(sql, sources).unwrap();
        assert_eq!(replaced, r#"SELECT 'é' FROM a() o, b() AS "orders", c() AS "items""#);
        assert!(replace(sql, vec![(reference("", "", "other", 0), String::new())]).is_err());
    }

    #[test]
    fn common_table_expressions_are_no_tables() {
        let table =
            |name: &str, at: u64| serde_json::json!({"type": "BASE_TABLE", "table_name": name, "query_location": at});
        let tree = serde_json::json!({
            "cte_map": {"map": [{"key": "A", "value": table("a", 1)}, {"key": "b", "value": table("a", 2)}]},
            "from_table": [table("a", 3), table("B", 4), table("c", 5)],
        });
        let mut finder = Finder::default();
        finder.walk(&serde_json::json!([tree, table("b", 6)]));
        let found: Vec<_> = finder.found.iter().map(|found| (found.table.as_str(), found.at)).collect();
        assert_eq!(found, [("a", 1), ("c", 5), ("b", 6)]);
    }
}
