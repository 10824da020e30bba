//! Tracks which of the source's views a mirror has created.
//!
//! Such a view has the source's statement in its comment, which distinguishes it from a user's view.

use std::collections::{BTreeMap, BTreeSet};

use crate::error::Result;
use crate::host::Session;
use crate::schema::quote_text;
use crate::target::Target;

/// What the comment of a mirror's view begins with.
pub const MARK: &str = "view of the source: ";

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

/// The views that the mirror has made: their names and comments, by the names in lower case.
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
