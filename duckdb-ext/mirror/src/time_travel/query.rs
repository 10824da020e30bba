//! Rewrites and runs a time-travel query.
//!
//! Each reference to a table of the mirror becomes a scan of the source at the requested version,
//! with the mirror's names, types and mappings.

use std::sync::Arc;

use maniac_base::Version;
use maniac_duckdb_host::sessions::Sessions;
use maniac_duckdb_host::{BoundQuery, Fetch, QueryResult, Session};
use maniac_model::error::{Error, Result};
use maniac_model::schema::Mapping;
use maniac_model::sql::{Name, sql};
use maniac_views::MaterializedView;
use maniac_views::references::{Reference, located_references, replace};

use crate::mirror::Mirror;
use crate::time_travel::tables::PastTables;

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
    // The query runs even if only its columns are requested, because their types can depend on the
    // values.
    fn execute(&self, _: Fetch) -> Result<QueryResult> {
        let mirror = &self.mirror;
        let session = self.sessions.lease()?;
        // Do not take the lake's lock: the worker may hold it while it binds a view that calls
        // this.
        let mut tables = PastTables::of(&session, mirror, self.at)?;
        let (sql, references) = self.without_views(&session)?;

        loop {
            // Replace each reference to a table of the mirror by a scan of the source.
            let mut read = Vec::new();
            let mut handles = Vec::new();
            let mut sources = Vec::new();
            for reference in &references {
                // A table in another schema is read as it is now.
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
                    return Err(self.no_table(&tables, reference, name));
                };
                let handle = session.register(table.clone());
                let call = sql!("_maniac_copy({})", handle.number);
                let rows = match &table.table.projection {
                    Some(projection) => projection.table_of(&call),
                    None => call.clone(),
                };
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
            if widened {
                continue;
            }
            for table in &read {
                table.check_expressions(&session)?;
            }

            if let Ok(answer) = &mut answer {
                // DuckDB names a computed column after its expression, so put the table's name back
                // in place of the call.
                for (_, call, name) in &handles {
                    answer.rename(call, name);
                }
                // The result cannot change if the query reads nothing but tables of the past.
                // Marking it as final lets the call's first execution reuse it.
                if read.len() == references.len() {
                    answer.mark_final();
                }
            }
            return answer;
        }
    }
}

impl PastQuery {
    fn no_table(&self, tables: &PastTables, reference: &Reference, name: &str) -> Error {
        let names = tables.names();
        let at = self.at;
        let mirror = &self.mirror.name;
        let advice = if reference.schema.is_empty() {
            "; write the schema of a table that is not the mirror's"
        } else {
            ""
        };
        Error::not_found(format!(
            "mirror {mirror} has no table {name} at version {at} (tables: {names}){advice}"
        ))
    }

    /// Inlines the materialized views, and returns the query with its table references.
    fn without_views(&self, session: &Session) -> Result<(String, Vec<Reference>)> {
        let mut sql = self.sql.clone();
        let views = self.mirror.report().materialized_views;
        // The loop terminates because a view can read only earlier views.
        loop {
            let references;
            (sql, references) = located_references(session, &sql)?;
            let mut queries = Vec::new();
            for reference in &references {
                let is_referenced = |view: &&MaterializedView| {
                    self.name_of(reference)
                        .is_some_and(|name| view.name == *name)
                };
                let Some(view) = views.iter().find(is_referenced) else {
                    continue;
                };
                if view.query.is_empty() {
                    let MaterializedView { name, reason, .. } = view;
                    return Err(Error::input(format!("view {name} has stopped: {reason}")));
                }
                queries.push((reference.clone(), sql!("({})", view.query)));
            }
            if queries.is_empty() {
                return Ok((sql, references));
            }
            sql = replace(&sql, queries)?.into();
        }
    }

    /// Returns the referenced name, unless it is qualified by a schema that is not the mirror's.
    fn name_of<'r>(&self, reference: &'r Reference) -> Option<&'r Name> {
        let target = &self.mirror.target;
        let may_be = |named: &Name, ours: &Name| named.is_empty() || named == ours;
        let is_ours = may_be(&reference.catalog, &target.catalog)
            && may_be(&reference.schema, &target.schema);
        // `lake.orders` is short for `lake.main.orders`.
        let is_short = reference.catalog.is_empty()
            && target.schema.is_spelled("main")
            && may_be(&reference.schema, &target.catalog);
        // A mapping can also expose its table in another schema.
        let is_alias = |(source, mapping): (&str, &Mapping)| {
            let name = mapping.target.as_deref().unwrap_or(source);
            let is_in_schema = mapping
                .schema
                .as_ref()
                .is_some_and(|schema| *schema == reference.schema);
            is_in_schema && may_be(&reference.catalog, &target.catalog) && reference.table == name
        };
        (is_ours || is_short || self.mirror.report().mappings.iter().any(is_alias))
            .then_some(&reference.table)
    }
}
