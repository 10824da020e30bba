//! Mapped tables under their names in other schemas. The rows stay in the mirror's own schema; a view of DuckDB's, which its
//! comment tells from a user's, shows them in the other one.

use std::collections::BTreeSet;

use super::Applier;
use super::views::{OfferedView, Views, alias_mark};
use crate::error::{Error, Result};
use crate::schema::Mapping;
use crate::target::Connection;

impl Applier {
    /// Fails if something else has the name that a mapping asks for.
    pub fn check_alias(&self, source: &str, mapping: &Mapping) -> Result<()> {
        let Connection { session, target, .. } = self.writer.connection();
        let name = mapping.target.as_deref().unwrap_or(source);
        match self.alias(mapping, name).filter(|alias| !self.views.aliases.contains(alias)) {
            Some((schema, _)) if session.bind(&format!("FROM {}", target.beside(&schema).table(name))).is_ok() => Err(
                Error::input(format!("{schema}.{name} is there already: drop it, or choose another schema or target")),
            ),
            _ => Ok(()),
        }
    }

    /// Makes those that are missing, drops those that no mapping asks for, and tells which can't be made.
    pub(super) fn refresh_aliases(&mut self) -> Vec<OfferedView> {
        let live = self.tables.iter().map(|table| (&table.source, &table.name));
        let stopped =
            self.mapped.stopped.iter().filter_map(|(source, stopped)| Some((source, stopped.table.as_ref()?)));
        let wanted = live.chain(stopped).filter_map(|(source, name)| self.alias(self.mappings().get(source)?, name));
        let (wanted, made) = (wanted.collect::<BTreeSet<_>>(), self.views.aliases.clone());
        let (target, mut refused) = (self.writer.connection().target.clone(), Vec::new());
        for alias @ (schema, name) in made.difference(&wanted) {
            let statement = Views::drop_statement(&target.beside(schema), name);
            if self.change_view(&format!("drop view {schema}.{name}"), &[statement]).is_ok() {
                self.views.aliases.remove(alias);
            }
        }
        for alias @ (schema, name) in wanted.difference(&made) {
            let (other, sql) = (target.beside(schema), format!("SELECT * FROM {}", target.table_in_view(name)));
            let statements = [
                format!("CREATE SCHEMA IF NOT EXISTS {}", other.schema_name()),
                format!("CREATE VIEW {} AS {sql}", other.table(name)),
                format!("COMMENT ON VIEW {} IS {}", other.table(name), alias_mark(&target)),
            ];
            let name = format!("{schema}.{name}");
            match self.change_view(&format!("view {name}"), &statements) {
                Ok(()) => _ = self.views.aliases.insert(alias.clone()),
                Err(error) => refused.push(OfferedView { name, sql, reason: Some(error.to_string()) }),
            }
        }
        refused
    }

    fn alias(&self, mapping: &Mapping, name: &str) -> Option<(String, String)> {
        let own = &self.writer.connection().target.schema;
        let schema = mapping.schema.as_ref().filter(|schema| !schema.eq_ignore_ascii_case(own))?;
        Some((schema.to_ascii_lowercase(), name.to_string()))
    }
}
