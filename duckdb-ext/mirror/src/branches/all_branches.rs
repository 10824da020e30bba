//! Runs one query on the mirrors of all branches of a store.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::sync::Arc;

use maniac_duckdb_host::sessions::Sessions;
use maniac_duckdb_host::{BoundQuery, Fetch, QueryResult};
use maniac_model::error::{Error, Result};
use maniac_model::schema::Names;
use maniac_views::references::{references, replace};

use crate::mirror::Mirror;
use maniac_model::sql::{Joined, Sql, ident, literal, sql};

/// The union of a query's results on each mirrored branch, with a column that names the branch.
pub struct AllBranchesQuery {
    /// The pool that supplies the query's connection.
    pub sessions: Arc<Sessions>,
    /// The mirrors, which must all belong to one store.
    pub mirrors: Vec<Arc<Mirror>>,
    /// A table's name, or a query.
    pub asked: String,
}

impl BoundQuery for AllBranchesQuery {
    fn execute(&self, wanted: Fetch) -> Result<QueryResult> {
        let session = self.sessions.lease()?;
        let known = self
            .mirrors
            .iter()
            .map(|mirror| Ok((&**mirror, mirror.target.relation_names(&session)?)));
        let known: Vec<(&Mirror, Vec<String>)> = known.collect::<Result<_>>()?;
        let has = |tables: &[String], name: &str| {
            tables.iter().any(|table| table.eq_ignore_ascii_case(name))
        };
        let is_table = known.iter().any(|(_, tables)| has(tables, &self.asked));
        if !is_table && !self.asked.contains(char::is_whitespace) {
            return Err(Error::not_found(format!(
                "no mirror has a table {}: give a table's name, or a query",
                self.asked
            )));
        }
        let sql = if is_table {
            sql!("FROM {}", ident(&self.asked))
        } else {
            Sql::unchecked(&self.asked)
        };
        let mut references = references(&session, &sql)?;
        // Other references are to ordinary tables, and stay as they are.
        references.retain(|reference| {
            reference.schema.is_empty()
                && known
                    .iter()
                    .any(|(_, tables)| has(tables, &reference.table))
        });
        if references.is_empty() {
            return Err(Error::input(
                "the query reads no table that a mirror has: name one without a schema",
            ));
        }
        let mut branches: BTreeMap<String, Sql> = BTreeMap::new();
        let mut incomplete = BTreeMap::new();
        for (mirror, tables) in &known {
            // A branch may have several mirrors, of which the first complete one answers.
            let branch = mirror.source.identity().branch;
            if let Some(missing) = references
                .iter()
                .find(|reference| !has(tables, &reference.table))
            {
                incomplete.insert(branch, (*mirror, &missing.table));
            } else if let Entry::Vacant(entry) = branches.entry(branch) {
                let sources = references
                    .iter()
                    .map(|named| (named.clone(), mirror.target.table(&named.table)));
                let query = replace(sql.trim_end().trim_end_matches(';'), sources.collect())?;
                // The query may end with a comment.
                entry.insert(sql!("({query}\n)"));
            }
        }
        for (branch, (mirror, table)) in &incomplete {
            if !branches.contains_key(branch) {
                return Err(Error::not_found(format!(
                    "the answer would lack the branch {branch}, whose mirror {0} has no {table}: create a \
                     materialized view there with maniac_view('{0}', ...), or leave the branch out with \
                     exclude_branches := ['{branch}']",
                    mirror.name
                )));
            }
        }
        let mut names = Names::default();
        let mut types = BTreeMap::new();
        for (branch, query) in &branches {
            for row in session.query(&sql!(
                "SELECT column_name, column_type FROM (DESCRIBE FROM {query})"
            ))? {
                let Ok([Some(column), Some(own)]) = <[_; 2]>::try_from(row) else {
                    continue;
                };
                let (first, known) = types
                    .entry(column.to_ascii_lowercase())
                    .or_insert((branch, own.clone()));
                if (own == "VARCHAR") != (known == "VARCHAR") {
                    return Err(Error::input(format!(
                        "the column {column} is {known} on the branch {first}, and {own} on {branch}: cast it in the query"
                    )));
                }
                names.keep(&column);
            }
        }
        let name = ident(&names.claim("branch"));
        let rows = branches.iter().map(|(branch, query)| {
            let branch = literal(branch);
            sql!("SELECT {branch} AS {name}, * FROM {query}")
        });
        let rows = rows.joined(" UNION ALL BY NAME ");
        match wanted {
            Fetch::Columns => session.query_result(&sql!("FROM ({rows}) LIMIT 0")),
            Fetch::Rows => session.query_result(&rows),
        }
    }
}
