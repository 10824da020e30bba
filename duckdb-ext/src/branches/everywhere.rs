//! One query over the mirrors of all branches of a store.

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::error::{Error, Result};
use crate::host::{Answer, Question, Session, Wanted};
use crate::mirror::Mirror;
use crate::references::{references, replace};
use crate::schema::{Names, quote, quote_text};
use crate::sessions::Sessions;

pub struct Everywhere {
    pub sessions: Arc<Sessions>,
    /// Of one store.
    pub mirrors: Vec<Arc<Mirror>>,
    /// A table's name, or a query.
    pub asked: String,
}

impl Question for Everywhere {
    fn ask(&self, wanted: Wanted) -> Result<Answer> {
        let session = self.sessions.lease()?;
        let known = self.mirrors.iter().map(|mirror| Ok((&**mirror, tables(&session, mirror)?)));
        let known: Vec<(&Mirror, Vec<String>)> = known.collect::<Result<_>>()?;
        let has = |tables: &[String], name: &str| tables.iter().any(|table| table.eq_ignore_ascii_case(name));
        let is_table = known.iter().any(|(_, tables)| has(tables, &self.asked));
        if !is_table && !self.asked.contains(char::is_whitespace) {
            return Err(Error::input(format!("no mirror has a table {}: give a table's name, or a query", self.asked)));
        }
        let sql = if is_table { format!("FROM {}", quote(&self.asked)) } else { self.asked.clone() };
        let mut references = references(&session, &sql)?;
        // Others are those of the database.
        references.retain(|reference| {
            reference.schema.is_empty() && known.iter().any(|(_, tables)| has(tables, &reference.table))
        });
        if references.is_empty() {
            return Err(Error::input("the query reads no table that a mirror has: name one without a schema"));
        }
        let mut branches: BTreeMap<&str, String> = BTreeMap::new();
        for (mirror, tables) in &known {
            // A branch may have several mirrors.
            if !branches.contains_key(mirror.branch.as_str())
                && references.iter().all(|reference| has(tables, &reference.table))
            {
                let sources = references.iter().map(|named| (named.clone(), mirror.target.table(&named.table)));
                let query = replace(sql.trim_end().trim_end_matches(';'), sources.collect())?;
                // The query may end with a comment.
                branches.insert(&mirror.branch, format!("({query}\n)"));
            }
        }
        let mut names = Names::default();
        for query in branches.values() {
            let columns = session.query(&format!("SELECT column_name FROM (DESCRIBE FROM {query})"))?;
            columns.iter().flatten().flatten().for_each(|column| names.keep(column));
        }
        let name = quote(&names.claim("branch"));
        let rows = branches.iter().map(|(branch, query)| {
            let branch = quote_text(branch);
            format!("SELECT {branch} AS {name}, * FROM {query}")
        });
        let rows = rows.collect::<Vec<_>>().join(" UNION ALL BY NAME ");
        match wanted {
            Wanted::Columns => session.answer(&format!("FROM ({rows}) LIMIT 0")),
            Wanted::Rows => session.answer(&rows),
        }
    }
}

/// The names of a mirror's tables and views, also of those that can't be read.
fn tables(session: &Session, mirror: &Mirror) -> Result<Vec<String>> {
    let (catalog, schema) = (quote_text(&mirror.target.catalog), quote_text(&mirror.target.schema));
    let of = format!("lower(database_name) = lower({catalog}) AND lower(schema_name) = lower({schema})");
    let names = session.query(&format!(
        "SELECT table_name FROM duckdb_tables() WHERE {of} UNION ALL SELECT view_name FROM duckdb_views() WHERE {of}"
    ))?;
    Ok(names.into_iter().flatten().flatten().collect())
}
