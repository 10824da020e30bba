//! Resolves the former names of tables in the queries of materialized views.
//!
//! A query keeps its text. A former name counts only while no table has it, so a view returns to
//! `t` when a migration renames `t` to `old` and creates `t` again.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::parse::references::{references, replace};
use maniac_duckdb_host::Session;
use maniac_model::error::Result;
use maniac_model::schema::RENAMES_TABLE;
use maniac_model::sql::{Name, Sql, ident};
use maniac_sink::{Connection, Sink, Target, state};

/// The current names of mirror tables, by their former names, which are stored in lower case.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct Renames(BTreeMap<Name, String>);

impl Renames {
    pub(crate) fn read(session: &Session, target: &Target) -> Result<Renames> {
        state::read_document(session, target, RENAMES_TABLE).map(Option::unwrap_or_default)
    }

    pub(crate) fn write(&self, sink: &mut Sink) -> Result<()> {
        state::write_document(sink.connection(), RENAMES_TABLE, self)
    }

    /// Records a rename, and returns true if the map changed. `is_read` is true if a view reads the
    /// table.
    pub(crate) fn add(&mut self, from: &Name, to: &str, is_read: bool) -> bool {
        let before = self.clone();
        // Names from earlier renames follow the table to its new name.
        for current in self.0.values_mut().filter(|current| **current == *from) {
            *current = to.into();
        }
        if is_read {
            self.0.insert(from.folded().into(), to.into());
        }
        // A table that has its former name again needs no entry.
        self.0.retain(|former, current| *former != *current);
        *self != before
    }

    /// Returns the query with current names, or `None` if it is to be used as it is.
    pub(crate) fn apply(
        &self,
        connection: &Connection,
        sql: &str,
        exists: impl Fn(&str) -> bool,
    ) -> Option<Sql> {
        if self.0.is_empty() {
            return None;
        }
        let Connection {
            session, target, ..
        } = connection;
        let mut replacements = Vec::new();
        // A query that cannot be parsed is left to the planner, which reports the error.
        for reference in references(session, sql).ok()? {
            let Some(current) = self.0.get(&reference.table) else {
                continue;
            };
            let is_in_mirror = reference.schema.is_empty() || reference.schema == target.schema;
            if is_in_mirror && !exists(&reference.table) && exists(current) {
                replacements.push((reference, ident(current)));
            }
        }
        replace(sql, replacements).ok()
    }
}
