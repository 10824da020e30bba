//! Which of the source's views a mirror has, and what a view reads.
//!
//! A view of the mirror's has the source's statement as its comment, which tells it from a user's.
//!
//! DuckDB looks for a name in the view's own schema first, and then where the user who asks looks. So a view that reads
//! anything that the mirror does not have is not made, though DuckDB may find something else of that name.

use std::collections::{BTreeMap, BTreeSet, HashSet};

use serde_json::Value as Json;

use crate::error::Result;
use crate::host::Session;
use crate::schema::{COLUMNS_TABLE, REJECTS_TABLE, STATE_TABLE, Tables, quote_text};
use crate::target::Target;

/// What the comment of a mirror's view begins with.
pub const MARK: &str = "view of the source: ";

/// The table functions that SQLite has too, and whose rows come of their arguments.
const TABLE_FUNCTIONS: [&str; 3] = ["generate_series", "json_each", "json_tree"];

/// The comment of a view that shows a mirror's table in another schema, as a literal.
pub fn alias_mark(target: &Target) -> String {
    quote_text(&format!("table of the mirror {}", target.schema))
}

/// A view of the source, and why the mirror does not have it, if so.
#[derive(Clone, Debug, PartialEq)]
pub struct OfferedView {
    pub name: String,
    pub sql: String,
    pub reason: Option<String>,
}

/// The views that the mirror has made: their names, and the source's statements, by the names in lower case.
#[derive(Clone, Debug, Default)]
pub struct Views {
    pub made: BTreeMap<String, (String, String)>,
    pub offered: Vec<OfferedView>,
    /// Those that show mapped tables in other schemas: the schema in lower case, and the name.
    pub aliases: BTreeSet<(String, String)>,
    /// The schema has changed: views may bind that didn't, or the other way round.
    pub are_due: bool,
}

impl Views {
    /// Finds what an earlier applier has made. Looks into all databases.
    pub fn find(session: &Session, target: &Target) -> Result<Views> {
        let rows = session.query(&format!(
            "SELECT view_name, substr(comment, {}) FROM duckdb_views() WHERE lower(database_name) = lower({}) \
             AND lower(schema_name) = lower({}) AND starts_with(comment, '{MARK}')",
            MARK.len() + 1,
            quote_text(&target.catalog),
            quote_text(&target.schema)
        ))?;
        let made = rows.into_iter().filter_map(|row| match <[Option<String>; 2]>::try_from(row) {
            Ok([Some(name), Some(sql)]) => Some((name.to_ascii_lowercase(), (name, sql))),
            _ => None,
        });
        let aliases = session.query(&format!(
            "SELECT schema_name, view_name FROM duckdb_views() WHERE lower(database_name) = lower({}) AND comment = {}",
            quote_text(&target.catalog),
            alias_mark(target)
        ))?;
        let aliases = aliases.into_iter().filter_map(|row| {
            let [schema, name] = <[Option<String>; 2]>::try_from(row).ok()?;
            Some((schema?.to_ascii_lowercase(), name?))
        });
        Ok(Views { made: made.collect(), aliases: aliases.collect(), ..Views::default() })
    }

    pub fn offered(&self) -> Vec<OfferedView> {
        self.offered.clone()
    }

    pub fn drop_statement(target: &Target, name: &str) -> String {
        format!("DROP VIEW IF EXISTS {}", target.table(name))
    }

    /// Makes room for a table, in its transaction: what was a view may be a table now.
    pub fn make_room(&self, session: &Session, target: &Target, table: &str) -> Result<()> {
        match self.made.get(&table.to_ascii_lowercase()) {
            Some((name, _)) => session.run(&Views::drop_statement(target, name)).map(drop),
            None => Ok(()),
        }
    }

    /// Makes room for any table.
    pub fn clear(&mut self, session: &Session, target: &Target) -> Result<()> {
        for (name, _) in std::mem::take(&mut self.made).into_values() {
            session.run(&Views::drop_statement(target, &name))?;
        }
        Ok(())
    }
}

/// What a query reads, by DuckDB's own parser.
#[derive(Default)]
pub struct Reads {
    /// Tables and views, with what is before their names.
    tables: Vec<(String, String)>,
    /// The names of common table expressions, in lower case.
    local: HashSet<String>,
    /// `max` or `min` of several arguments: the greatest of them in SQLite, and an aggregate of many rows in DuckDB.
    extreme: Option<String>,
    /// A table function that may read anything.
    foreign: Option<String>,
    /// It has a star or a NATURAL JOIN, which take whatever columns there are.
    pub takes_any_column: bool,
}

impl Reads {
    /// Of the tree of a query, as DuckDB serializes it.
    pub fn of(tree: &Json) -> Reads {
        let mut reads = Reads::default();
        reads.walk(tree);
        reads
    }

    fn walk(&mut self, tree: &Json) {
        match tree {
            Json::Array(items) => items.iter().for_each(|item| self.walk(item)),
            Json::Object(fields) => {
                let text = |name: &str| fields.get(name).and_then(Json::as_str).unwrap_or_default();
                if text("type") == "BASE_TABLE" {
                    let place = [text("catalog_name"), text("schema_name")].join(".");
                    self.tables.push((place.trim_matches('.').to_string(), text("table_name").to_string()));
                }
                self.takes_any_column |= text("class") == "STAR" || text("ref_type") == "NATURAL";
                if text("type") == "TABLE_FUNCTION" {
                    let name = tree["function"]["function_name"].as_str().unwrap_or_default().to_ascii_lowercase();
                    self.foreign = self.foreign.take().or((!TABLE_FUNCTIONS.contains(&name.as_str())).then_some(name));
                }
                // DuckDB 1.5 and 2.0.
                let arguments = fields.get("children").or_else(|| fields.get("arguments"));
                let arguments = arguments.and_then(Json::as_array).map_or(0, Vec::len);
                let function = text("function_name").to_ascii_lowercase();
                if arguments > 1 && ["max", "min"].contains(&function.as_str()) {
                    self.extreme = Some(function);
                }
                let locals = fields.get("cte_map").and_then(|map| map.get("map")).and_then(Json::as_array);
                let names = locals.into_iter().flatten().filter_map(|local| local.get("key")?.as_str());
                self.local.extend(names.map(str::to_ascii_lowercase));
                fields.values().for_each(|field| self.walk(field));
            }
            _ => {}
        }
    }

    /// Why a view of it can't be offered.
    pub fn refusal(&self, tables: &Tables, is_view: &dyn Fn(&str) -> bool) -> Option<String> {
        if let Some(function) = &self.extreme {
            return Some(format!(
                "it calls {function} with several arguments, which in DuckDB is an aggregate: write CASE WHEN instead"
            ));
        }
        if let Some(function) = &self.foreign {
            return Some(format!("it reads {function}(), which is no table of the mirror"));
        }
        self.tables.iter().find_map(|(place, name)| {
            if !place.is_empty() {
                return Some(format!("it reads {place}.{name}, and DuckDB has no such schema of the source"));
            }
            let key = name.to_ascii_lowercase();
            if self.local.contains(&key) || is_view(&key) {
                return None;
            }
            let own = [STATE_TABLE, COLUMNS_TABLE, REJECTS_TABLE].contains(&key.as_str());
            match tables.iter().find(|table| table.source.to_ascii_lowercase() == key) {
                Some(table) if table.projection.is_some() => {
                    Some(format!("it reads {name}, which the mirror shows as its mapping says"))
                }
                Some(table) if table.name.to_ascii_lowercase() == key && !own => None,
                Some(table) => Some(format!("it reads {name}, which is {} in the mirror", table.name)),
                None => Some(format!("it reads {name}, which the mirror does not have")),
            }
        })
    }
}
