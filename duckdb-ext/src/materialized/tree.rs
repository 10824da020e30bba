//! A query as the tree that DuckDB's parser makes of it, and parts of the tree as text again.
//!
//! The trees of DuckDB 1.5 and 2.0 differ, so that none is stored. What is read here is the same in both, but for the arguments
//! of functions.

use serde_json::{Value as Json, json};

use crate::error::{Error, Result};
use crate::host::Session;
use crate::schema::quote_text;

/// What came of reading a part of a query.
pub type Outcome<T> = std::result::Result<T, Refusal>;

/// Why a query can't be a view, and where in its text.
#[derive(Clone, Debug, PartialEq)]
pub struct Refusal {
    pub why: String,
    pub at: Option<usize>,
    /// Computing it anew now and then would not help.
    pub is_final: bool,
}

impl Refusal {
    pub fn new(why: impl Into<String>, node: &Json) -> Refusal {
        let at = node.get("query_location").and_then(Json::as_u64).and_then(|at| usize::try_from(at).ok());
        Refusal { why: why.into(), at, is_final: false }
    }

    pub fn last(why: impl Into<String>, node: &Json) -> Refusal {
        Refusal { is_final: true, ..Refusal::new(why, node) }
    }

    /// The reason with its place in the query's text.
    pub fn shown(&self, sql: &str) -> String {
        const SHOWN: usize = 30;
        let place = self.at.and_then(|at| Some((at, sql.get(at..)?))).filter(|(_, rest)| !rest.is_empty());
        match place {
            Some((at, rest)) => {
                let start: String = rest.chars().take(SHOWN).collect();
                let more = if start.len() < rest.len() { "..." } else { "" };
                format!("{} (at character {}: {start}{more})", self.why, sql[..at].chars().count() + 1)
            }
            None => self.why.clone(),
        }
    }
}

impl From<Error> for Refusal {
    fn from(error: Error) -> Refusal {
        Refusal { why: said(&error), at: None, is_final: true }
    }
}

/// What DuckDB said, without the place in a statement of ours.
pub fn said(error: &Error) -> String {
    match error {
        Error::Database { message, .. } => message.lines().next().unwrap_or_default().to_string(),
        error => error.to_string(),
    }
}

/// The text in a field, or nothing.
pub fn text<'t>(node: &'t Json, field: &str) -> &'t str {
    node.get(field).and_then(Json::as_str).unwrap_or_default()
}

/// The items of a field, or none.
pub fn items<'t>(node: &'t Json, field: &str) -> &'t [Json] {
    node.get(field).and_then(Json::as_array).map_or(&[], Vec::as_slice)
}

/// The arguments of a function's call.
pub fn arguments(node: &Json) -> Vec<&Json> {
    match node.get("children").and_then(Json::as_array) {
        Some(children) => children.iter().collect(),
        None => items(node, "arguments").iter().filter_map(|argument| argument.get("expression")).collect(),
    }
}

/// One of them, to be changed.
pub fn argument_mut(call: &mut Json, at: usize) -> Option<&mut Json> {
    match call.get("children") {
        Some(_) => call.get_mut("children")?.get_mut(at),
        None => call.get_mut("arguments")?.get_mut(at)?.get_mut("expression"),
    }
}

/// Makes `abs(x)` of `x.abs()`, where the parser has taken `x` for a schema.
pub fn undot(call: &mut Json) {
    let names: Vec<&str> =
        [text(call, "catalog"), text(call, "schema")].into_iter().filter(|name| !name.is_empty()).collect();
    let has_functions = |name: &&str| ["system", "main", "pg_catalog"].iter().any(|own| own.eq_ignore_ascii_case(name));
    if names.iter().all(has_functions) {
        return;
    }
    let mut value = column(&names);
    value["query_location"] = call["query_location"].clone();
    (call["catalog"], call["schema"]) = (Json::from(""), Json::from(""));
    if let Some(Json::Array(children)) = call.get_mut("children") {
        children.insert(0, value);
    } else if let Some(Json::Array(arguments)) = call.get_mut("arguments") {
        arguments.insert(0, json!({"name": "", "expression": value}));
        call["qualified_name"] = json!({"path": [call["function_name"]]});
    }
}

/// A column by its name.
pub fn column(names: &[&str]) -> Json {
    json!({"class": "COLUMN_REF", "type": "COLUMN_REF", "alias": "", "query_location": 0, "column_names": names})
}

/// The first of a column's names, if it has several.
pub fn qualifier(column: &Json) -> Option<&str> {
    let [first, _, ..] = items(column, "column_names") else { return None };
    first.as_str()
}

/// Shows the columns that a tree reads.
pub fn columns<'t>(tree: &'t Json, each: &mut dyn FnMut(&'t Json)) {
    if text(tree, "class") == "COLUMN_REF" {
        return each(tree);
    }
    match tree {
        Json::Array(items) => items.iter().for_each(|item| columns(item, each)),
        Json::Object(fields) => fields.values().for_each(|field| columns(field, each)),
        _ => {}
    }
}

/// The tree without the places of its parts and without its own alias, for comparing.
pub fn bare(node: &Json) -> Json {
    let mut bare = node.clone();
    if let Some(fields) = bare.as_object_mut() {
        fields.insert("alias".to_string(), Json::from(""));
    }
    forget_places(&mut bare);
    bare
}

fn forget_places(node: &mut Json) {
    match node {
        Json::Array(items) => items.iter_mut().for_each(forget_places),
        Json::Object(fields) => {
            fields.retain(|name, _| !name.starts_with("query_location"));
            fields.values_mut().for_each(forget_places);
        }
        _ => {}
    }
}

/// Is given what is before a table's name, the name and the table's tree, and says what is to stand there instead.
pub type Renaming<'r> = &'r mut dyn FnMut(&str, &str, &Json) -> Outcome<Option<String>>;

/// Names tables in the place of those that a query reads.
pub fn rename_tables(node: &mut Json, each: Renaming<'_>) -> Outcome<()> {
    match node {
        Json::Array(items) => items.iter_mut().try_for_each(|item| rename_tables(item, each)),
        Json::Object(_) if text(node, "type") == "BASE_TABLE" => {
            let place = [text(node, "catalog_name"), text(node, "schema_name")].join(".");
            let name = text(node, "table_name").to_string();
            let Some(to) = each(place.trim_matches('.'), &name, node)? else { return Ok(()) };
            if text(node, "alias").is_empty() {
                node["alias"] = Json::from(name);
            }
            (node["catalog_name"], node["schema_name"]) = (Json::from(""), Json::from(""));
            node["table_name"] = Json::from(to.as_str());
            if let Some(qualified) = node.get_mut("qualified_name") {
                *qualified = json!({"path": [to]});
            }
            Ok(())
        }
        Json::Object(fields) => fields.values_mut().try_for_each(|field| rename_tables(field, each)),
        _ => Ok(()),
    }
}

/// DuckDB's parser, and the way back.
pub struct Parser<'s> {
    session: &'s Session,
    /// The tree of a query of one value from nowhere.
    shell: Json,
}

impl<'s> Parser<'s> {
    pub fn new(session: &'s Session) -> Result<Parser<'s>> {
        let mut parser = Parser { session, shell: Json::Null };
        parser.shell = parser.read("SELECT 1").map_err(|refusal| Error::input(refusal.why))?;
        Ok(parser)
    }

    /// The tree of a query.
    pub fn read(&self, sql: &str) -> Outcome<Json> {
        let mut statement = self.parse(sql)?;
        self.cast_numbers(&mut statement).map(|()| statement)
    }

    fn parse(&self, sql: &str) -> Outcome<Json> {
        let tree = self.session.value(&format!("SELECT json_serialize_sql({})::VARCHAR", quote_text(sql)))?;
        let mut tree: Json = serde_json::from_str(&tree.unwrap_or_default()).map_err(|error| Refusal {
            why: error.to_string(),
            at: None,
            is_final: true,
        })?;
        if tree.get("error").and_then(Json::as_bool) == Some(true) {
            let at = text(&tree, "position").parse().ok();
            return Err(Refusal { why: text(&tree, "error_message").to_string(), at, is_final: true });
        }
        match tree.get_mut("statements").and_then(Json::as_array_mut).map(std::mem::take).unwrap_or_default() {
            statements if statements.len() == 1 => Ok(statements.into_iter().next().unwrap_or_default()),
            statements => Err(Refusal {
                why: format!("one query makes a view, not {}", statements.len()),
                at: None,
                is_final: true,
            }),
        }
    }

    /// Gives numbers a cast that DuckDB would print as those of another type: 1e-1 as 0.1, which is a DECIMAL, and 100. as 100.
    fn cast_numbers(&self, tree: &mut Json) -> Outcome<()> {
        let first =
            |sql: String| Ok::<_, Refusal>(self.parse(&format!("SELECT {sql}"))?["node"]["select_list"][0].take());
        let kind = tree.pointer("/value/type").filter(|_| text(tree, "class") == "CONSTANT").unwrap_or(&Json::Null);
        let cast = match text(kind, "id") {
            "DOUBLE" => Some(format!("CAST('{}' AS DOUBLE)", tree["value"]["value"])),
            "DECIMAL" => {
                let printed = self.expression(tree)?;
                let (width, scale) = (&kind["type_info"]["width"], &kind["type_info"]["scale"]);
                let is_another = first(printed.clone())?["value"]["type"] != *kind;
                is_another.then(|| format!("CAST('{printed}' AS DECIMAL({width}, {scale}))"))
            }
            _ => None,
        };
        if let Some(cast) = cast {
            let alias = tree["alias"].take();
            *tree = first(cast)?;
            tree["alias"] = alias;
            return Ok(());
        }
        match tree {
            Json::Array(items) => items.iter_mut().try_for_each(|item| self.cast_numbers(item)),
            Json::Object(fields) => fields.values_mut().try_for_each(|field| self.cast_numbers(field)),
            _ => Ok(()),
        }
    }

    /// The text of a query's tree.
    pub fn query(&self, statement: &Json) -> Result<String> {
        let tree = json!({"error": false, "statements": [statement]}).to_string();
        let text = self.session.value(&format!("SELECT json_deserialize_sql({}::JSON)", quote_text(&tree)))?;
        Ok(text.unwrap_or_default())
    }

    /// The text of an expression's tree, without its alias.
    pub fn expression(&self, expression: &Json) -> Result<String> {
        let mut statement = self.shell.clone();
        let mut expression = expression.clone();
        expression["alias"] = Json::from("");
        statement["node"]["select_list"] = Json::Array(vec![expression]);
        let text = self.query(&statement)?;
        Ok(text.strip_prefix("SELECT ").unwrap_or(&text).to_string())
    }

    /// The text of what a query selects from, with the FROM.
    pub fn tables(&self, from: &Json) -> Result<String> {
        let mut statement = self.shell.clone();
        statement["node"]["from_table"] = from.clone();
        let text = self.query(&statement)?;
        Ok(text.find("FROM").map_or(String::new(), |at| text[at..].to_string()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_refusal_names_the_place() {
        let sql = "SELECT 'é', row_number() OVER () FROM orders";
        let node = json!({"query_location": 13});
        let refusal = Refusal::new("a window function looks at other rows", &node);
        assert_eq!(
            refusal.shown(sql),
            "a window function looks at other rows (at character 13: row_number() OVER () FROM orde...)"
        );
        assert_eq!(Refusal::new("why", &json!({"query_location": u64::MAX})).shown(sql), "why");
        assert_eq!(Refusal::new("why", &json!({"query_location": 9})).shown(sql), "why", "within a letter");
    }

    #[test]
    fn equal_expressions_compare_equal_wherever_they_stand() {
        let at = |at: u64, alias: &str| {
            json!({"class": "FUNCTION", "alias": alias, "query_location": at,
                   "children": [{"alias": "inner", "query_location": at + 5, "query_location_length": 2}]})
        };
        assert_eq!(bare(&at(1, "a")), bare(&at(9, "b")));
        assert_eq!(bare(&at(1, "a"))["children"][0]["alias"], "inner");
    }
}
