//! Runs one query on the mirrors of all branches of a store.
//!
//! A table name without a schema stands for that table in each branch's mirror. The query is
//! rewritten once for each branch, and the results are united by column name.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::sync::Arc;

use maniac_duckdb_host::sessions::Sessions;
use maniac_duckdb_host::{BoundQuery, Fetch, QueryResult, Row, Session};
use maniac_model::error::{Error, Result};
use maniac_model::schema::Names;
use maniac_model::sql::{Joined, Name, Sql, ident, literal, sql};
use maniac_views::references::{located_references, replace};

use crate::mirror::Mirror;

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
    fn execute(&self, fetch: Fetch) -> Result<QueryResult> {
        let session = self.sessions.lease()?;
        let mut tables_by_mirror: Vec<(&Mirror, Vec<Name>)> = Vec::new();
        for mirror in &self.mirrors {
            tables_by_mirror.push((mirror, mirror.target.relation_names(&session)?));
        }

        // Find the query's references to mirrored tables.
        let has = |tables: &[Name], name: &str| tables.iter().any(|table| table == name);
        let is_table = tables_by_mirror
            .iter()
            .any(|(_, tables)| has(tables, &self.asked));
        // A single word cannot be a query, so it was meant as a table.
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
        let (sql, mut references) = located_references(&session, &sql)?;
        // Other references are to ordinary tables, and stay as they are.
        references.retain(|reference| {
            reference.schema.is_empty()
                && tables_by_mirror
                    .iter()
                    .any(|(_, tables)| has(tables, &reference.table))
        });
        if references.is_empty() {
            return Err(Error::input(
                "the query reads no table that a mirror has: name one without a schema",
            ));
        }

        // Rewrite the query for each branch.
        let mut branches: BTreeMap<String, Sql> = BTreeMap::new();
        let mut incomplete = BTreeMap::new();
        for (mirror, tables) in &tables_by_mirror {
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
                // The query may end with a comment, so close the parenthesis on a new line.
                entry.insert(sql!("({query}\n)"));
            }
        }
        // An answer that silently lacked a branch would be wrong, so refuse it.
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

        let mut names = column_names(&session, &branches)?;
        // The added column gets a suffix if the query has a column `branch` itself.
        let name = ident(&names.claim("branch"));
        let rows = branches.iter().map(|(branch, query)| {
            let branch = literal(branch);
            sql!("SELECT {branch} AS {name}, * FROM {query}")
        });
        let rows = rows.joined(" UNION ALL BY NAME ");
        match fetch {
            // DuckDB is only binding the call, and needs the columns without any rows.
            Fetch::Columns => session.query_result(&sql!("FROM ({rows}) LIMIT 0")),
            Fetch::Rows => session.query_result(&rows),
        }
    }
}

/// Returns the column names of the branches' queries. Fails if a column is text on one branch and
/// has another type on another.
fn column_names(session: &Session, branches: &BTreeMap<String, Sql>) -> Result<Names> {
    let mut names = Names::default();
    let mut types = BTreeMap::new();
    for (branch, query) in branches {
        let describe = sql!("SELECT column_name, column_type FROM (DESCRIBE FROM {query})");
        for mut row in session.query(&describe)?.into_iter().map(Row::from) {
            let column: Name = row.get()?;
            let column_type: String = row.get()?;
            let (first_branch, first_type) = types
                .entry(column.clone())
                .or_insert((branch, column_type.clone()));
            // The union would turn the other branch's values into texts.
            if (column_type == "VARCHAR") != (first_type == "VARCHAR") {
                return Err(Error::input(format!(
                    "the column {column} is {first_type} on the branch {first_branch}, and {column_type} on {branch}: cast it in the query"
                )));
            }
            names.keep(&column);
        }
    }
    Ok(names)
}
