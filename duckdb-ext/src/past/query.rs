//! A query over a mirror's tables as they were.

use std::sync::Arc;

use maniac_base::Version;

use super::tables::PastTables;
use crate::error::{Error, Result};
use crate::host::{Answer, Question, Session, Wanted};
use crate::materialized::MaintainedView;
use crate::mirror::Mirror;
use crate::references::{Reference, references, replace};
use crate::schema::Mapping;
use crate::sessions::Sessions;

pub struct PastQuery {
    pub sessions: Arc<Sessions>,
    pub mirror: Arc<Mirror>,
    pub sql: String,
    pub at: Version,
}

impl Question for PastQuery {
    fn ask(&self, _: Wanted) -> Result<Answer> {
        let (mirror, session) = (&self.mirror, self.sessions.lease()?);
        // Without the lake's turn: the mirror's thread may have it, and bind a view that calls this.
        let mut tables = PastTables::of(&session, mirror, self.at)?;
        let (sql, references) = self.without_views(&session)?;
        loop {
            let (mut read, mut loans, mut sources) = (Vec::new(), Vec::new(), Vec::new());
            for reference in &references {
                let Some(name) = self.name_of(reference) else { continue };
                let Some(table) = tables.table(name) else {
                    if let Some(rows) = tables.history(&session, name)? {
                        sources.push((reference.clone(), rows));
                        continue;
                    }
                    // DuckDB may have one of that name, but must not take the mirror's present one for it.
                    if reference.schema.is_empty() && !tables.is_present(name) {
                        continue;
                    }
                    let (names, at, mirror) = (tables.names(), self.at, &mirror.name);
                    let others = "; write the schema of a table that is not the mirror's";
                    let others = if reference.schema.is_empty() { others } else { "" };
                    return Err(Error::input(format!(
                        "mirror {mirror} has no table {name} at version {at} (tables: {names}){others}"
                    )));
                };
                let loan = session.lend(table.clone());
                let call = format!("_maniac_copy({})", loan.number);
                let projection = table.table.projection.as_ref();
                let rows = projection.map_or_else(|| call.clone(), |projection| projection.table_of(&call));
                sources.push((reference.clone(), rows));
                loans.push((loan, call, name));
                read.push(table);
            }
            let mut answer = session.answer(&replace(&sql, sources)?);
            // Values that don't fit came as NULL, whatever the answer then was.
            let mut widened = false;
            for table in &read {
                widened |= tables.widen(&session, table)?;
            }
            if !widened {
                if let Ok(answer) = &mut answer {
                    loans.iter().for_each(|(_, call, name)| answer.rename(call, name));
                    if read.len() == references.len() {
                        answer.settle();
                    }
                }
                return answer;
            }
        }
    }
}

impl PastQuery {
    /// The query with those of maintained views in the places of their names, and the tables that it reads then.
    fn without_views(&self, session: &Session) -> Result<(String, Vec<Reference>)> {
        let (mut sql, views) = (self.sql.clone(), self.mirror.report().maintained_views);
        // A view reads only those before it, so this ends.
        loop {
            let references = references(session, &sql)?;
            let mut queries = Vec::new();
            for reference in &references {
                let is_it = |view: &&MaintainedView| {
                    self.name_of(reference).is_some_and(|name| view.name.eq_ignore_ascii_case(name))
                };
                match views.iter().find(is_it) {
                    Some(MaintainedView { name, reason, query, .. }) if query.is_empty() => {
                        return Err(Error::input(format!("view {name} has stopped: {reason}")));
                    }
                    view => queries.extend(view.map(|view| (reference.clone(), format!("({})", view.query)))),
                }
            }
            if queries.is_empty() {
                return Ok((sql, references));
            }
            sql = replace(&sql, queries)?;
        }
    }

    /// The name that the mirror's table would have, unless the query names something else in another schema.
    fn name_of<'r>(&self, reference: &'r Reference) -> Option<&'r str> {
        let target = &self.mirror.target;
        let is = |named: &str, ours: &str| named.is_empty() || named.eq_ignore_ascii_case(ours);
        let is_ours = is(&reference.catalog, &target.catalog) && is(&reference.schema, &target.schema);
        // `lake.orders` is short for `lake.main.orders`.
        let is_short =
            reference.catalog.is_empty() && target.schema == "main" && is(&reference.schema, &target.catalog);
        let is_alias = |(source, mapping): (&str, &Mapping)| {
            let name = mapping.target.as_deref().unwrap_or(source);
            let is_there = mapping.schema.as_ref().is_some_and(|schema| schema.eq_ignore_ascii_case(&reference.schema));
            is_there && is(&reference.catalog, &target.catalog) && name.eq_ignore_ascii_case(&reference.table)
        };
        (is_ours || is_short || self.mirror.report().mappings.iter().any(is_alias)).then_some(&reference.table)
    }
}
