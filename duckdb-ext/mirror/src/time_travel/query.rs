//! Rewrites and runs a time-travel query.

use std::sync::Arc;

use maniac_base::Version;
use maniac_duckdb_host::sessions::Sessions;
use maniac_duckdb_host::{BoundQuery, Fetch, QueryResult, Session};
use maniac_model::error::{Error, Result};
use maniac_model::schema::Mapping;
use maniac_views::MaterializedView;
use maniac_views::references::{Reference, references, replace};

use crate::mirror::Mirror;
use crate::time_travel::tables::PastTables;
use maniac_model::sql::sql;

/// A query over a mirror's tables at an earlier version.
pub struct PastQuery {
    /// The pool that supplies the query's connection.
    pub sessions: Arc<Sessions>,
    /// The mirror whose names, types and mappings apply.
    pub mirror: Arc<Mirror>,
    /// The user's query.
    pub sql: String,
    /// The version to read.
    pub at: Version,
}

impl BoundQuery for PastQuery {
    fn execute(&self, _: Fetch) -> Result<QueryResult> {
        let mirror = &self.mirror;
        let session = self.sessions.lease()?;
        // Do not take the lake's lock: the worker may hold it while it binds a view that calls
        // this.
        let mut tables = PastTables::of(&session, mirror, self.at)?;
        let (sql, references) = self.without_views(&session)?;
        loop {
            let mut read = Vec::new();
            let mut handles = Vec::new();
            let mut sources = Vec::new();
            for reference in &references {
                let Some(name) = self.name_of(reference) else {
                    continue;
                };
                let Some(table) = tables.table(name) else {
                    if let Some(rows) = tables.history(&session, name)? {
                        sources.push((reference.clone(), rows));
                        continue;
                    }
                    // The name may refer to an ordinary table, but must not resolve to a current
                    // table of the mirror.
                    if reference.schema.is_empty() && !tables.is_present(name) {
                        continue;
                    }
                    let names = tables.names();
                    let at = self.at;
                    let mirror = &mirror.name;
                    let others = "; write the schema of a table that is not the mirror's";
                    let others = if reference.schema.is_empty() {
                        others
                    } else {
                        ""
                    };
                    return Err(Error::not_found(format!(
                        "mirror {mirror} has no table {name} at version {at} (tables: {names}){others}"
                    )));
                };
                let handle = session.register(table.clone());
                let call = sql!("_maniac_copy({})", handle.number);
                let projection = table.table.projection.as_ref();
                let rows = projection
                    .map_or_else(|| call.clone(), |projection| projection.table_of(&call));
                sources.push((reference.clone(), rows));
                handles.push((handle, call, name));
                read.push(table);
            }
            let mut answer = session.query_result(&replace(&sql, sources)?);
            // Mismatched values were read as NULL. If there were any, widen and run the query
            // again.
            let mut widened = false;
            for table in &read {
                widened |= tables.widen(&session, table)?;
            }
            if !widened {
                if let Ok(answer) = &mut answer {
                    for (_, call, name) in handles.iter() {
                        answer.rename(call, name);
                    }
                    if read.len() == references.len() {
                        answer.mark_final();
                    }
                }
                return answer;
            }
        }
    }
}

impl PastQuery {
    /// Inlines the materialized views, and returns the query with its table references.
    fn without_views(&self, session: &Session) -> Result<(String, Vec<Reference>)> {
        let mut sql = self.sql.clone();
        let views = self.mirror.report().materialized_views;
        // The loop terminates because a view can read only earlier views.
        loop {
            let references = references(session, &sql)?;
            let mut queries = Vec::new();
            for reference in &references {
                let is_it = |view: &&MaterializedView| {
                    self.name_of(reference)
                        .is_some_and(|name| view.name.eq_ignore_ascii_case(name))
                };
                match views.iter().find(is_it) {
                    Some(MaterializedView {
                        name,
                        reason,
                        query,
                        ..
                    }) if query.is_empty() => {
                        return Err(Error::input(format!("view {name} has stopped: {reason}")));
                    }
                    view => queries
                        .extend(view.map(|view| (reference.clone(), sql!("({})", view.query)))),
                }
            }
            if queries.is_empty() {
                return Ok((sql, references));
            }
            sql = replace(&sql, queries)?.into();
        }
    }

    /// Returns the referenced name, unless it is qualified by a schema that is not the mirror's.
    fn name_of<'r>(&self, reference: &'r Reference) -> Option<&'r str> {
        let target = &self.mirror.target;
        let is = |named: &str, ours: &str| named.is_empty() || named.eq_ignore_ascii_case(ours);
        let is_ours =
            is(&reference.catalog, &target.catalog) && is(&reference.schema, &target.schema);
        // `lake.orders` is short for `lake.main.orders`.
        let is_short = reference.catalog.is_empty()
            && target.schema == "main"
            && is(&reference.schema, &target.catalog);
        let is_alias = |(source, mapping): (&str, &Mapping)| {
            let name = mapping.target.as_deref().unwrap_or(source);
            let exists = mapping
                .schema
                .as_ref()
                .is_some_and(|schema| schema.eq_ignore_ascii_case(&reference.schema));
            exists
                && is(&reference.catalog, &target.catalog)
                && name.eq_ignore_ascii_case(&reference.table)
        };
        (is_ours || is_short || self.mirror.report().mappings.iter().any(is_alias))
            .then_some(&reference.table)
    }
}
