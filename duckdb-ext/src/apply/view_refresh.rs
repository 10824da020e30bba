//! Offers the source's views in the mirror's schema if they can be translated.
//!
//! They are made apart from batches, each in a transaction of its own, so that none can stop anything: what fails is a reason
//! to tell.

use std::collections::BTreeMap;

use maniac_base::checksum;
use maniac_sqlite_format::Schema;

use super::Applier;
use super::views::{MARK, OfferedView, Views};
use crate::error::{Error, Result};
use crate::schema::quote_text;
use crate::target::Connection;
use crate::translate::{Relation, relation_of, translate};

impl Applier {
    /// Notes that the schema has changed: views may bind that didn't, or the other way round.
    pub fn note_views(&mut self, changed: bool) {
        self.views.are_due |= changed;
    }

    /// Brings the mirror's views to what the source has at the version that the mirror shows, if that may be something else.
    /// What fails is told, and tried again after the next change of the schema. Nothing if nothing was to be done.
    pub fn refresh_views(&mut self) -> Option<Vec<OfferedView>> {
        if !std::mem::take(&mut self.views.are_due) {
            return None;
        }
        let schema = self.source.schema(self.version).ok()?;
        let rows = schema.rows.iter().filter(|row| row.kind == "view");
        let views =
            rows.filter_map(|row| Some(OfferedView { name: row.name.clone(), sql: row.sql.clone()?, reason: None }));
        let (mut views, mut relations) = (views.collect::<Vec<_>>(), BTreeMap::new());
        // A view may read one that is defined later, so each round retries those that have failed.
        loop {
            let count = relations.len();
            for view in &mut views {
                let key = view.name.to_ascii_lowercase();
                if !relations.contains_key(&key) {
                    view.reason =
                        self.offer(view, &schema, &relations).map(|relation| relations.insert(key, relation)).err();
                }
            }
            if relations.len() == count {
                break;
            }
        }
        let stale: Vec<String> = self.views.made.keys().filter(|key| !relations.contains_key(*key)).cloned().collect();
        stale.iter().for_each(|key| self.drop_view(key));
        self.views.offered = [views, self.refresh_aliases()].concat();
        Some(self.views.offered())
    }

    /// Creates a view unless it exists with the same translation. Returns the reason if that fails.
    fn offer(
        &mut self,
        view: &OfferedView,
        schema: &Schema,
        views: &BTreeMap<String, Relation>,
    ) -> std::result::Result<Relation, String> {
        let OfferedView { name, sql, .. } = view;
        if !self.terms.selection.has(name) {
            return Err("the choice of tables leaves it out".to_string());
        }
        if self.tables.iter().any(|table| table.name.eq_ignore_ascii_case(name)) {
            return Err("a mapped table has its name".to_string());
        }
        let translation = translate(name, sql, &|name| match self.tables.place(name).zip(schema.table(name)) {
            Some((index, definition)) if self.tables[index].projection.is_none() => {
                Ok(relation_of(&self.tables[index], definition))
            }
            Some(_) => Err(format!("it reads {name}, which the mirror shows as its mapping says")),
            None => views
                .get(&name.to_ascii_lowercase())
                .cloned()
                .ok_or_else(|| format!("it reads {name}, which the mirror does not have")),
        })?;
        let comment = format!("{sql}\n-- translation {:016x}", checksum(translation.query.as_bytes()));
        let Connection { session, target, .. } = self.writer.connection();
        let (key, qualified) = (name.to_ascii_lowercase(), target.table(name));
        let existing = self.views.made.get(&key);
        if existing.is_some_and(|(_, known)| *known == comment)
            && session.bind(&format!("FROM {qualified} LIMIT 0")).is_ok()
        {
            return Ok(translation.relation);
        }
        // A view that a user has created is not replaced.
        let mut statements = Vec::from_iter(existing.map(|_| Views::drop_statement(target, name)));
        statements.push(format!("CREATE VIEW {qualified} AS {}", translation.query));
        statements.push(format!("COMMENT ON VIEW {qualified} IS {}", quote_text(&format!("{MARK}{comment}"))));
        self.change_view(&format!("view {name}"), &statements).map_err(|error| match error {
            Error::Database { message, .. } => message.lines().next().unwrap_or_default().to_string(),
            error => error.to_string(),
        })?;
        self.views.made.insert(key, (name.clone(), comment));
        Ok(translation.relation)
    }

    fn drop_view(&mut self, key: &str) {
        let Some((name, _)) = self.views.made.remove(key) else { return };
        // A table has its name now.
        if !self.tables.iter().any(|table| table.name.to_ascii_lowercase() == *key) {
            // One that stays is dropped when the mirror is attached anew.
            let statement = Views::drop_statement(&self.writer.connection().target, &name);
            drop(self.change_view(&format!("drop view {name}"), &[statement]));
        }
    }

    pub(super) fn change_view(&mut self, what: &str, statements: &[String]) -> Result<()> {
        self.transaction(|applier| {
            applier.writer.check_owner()?;
            applier.writer.pin_schema();
            let session = &applier.writer.connection().session;
            statements.iter().try_for_each(|statement| session.run(statement).map(drop))?;
            applier.writer.pin_schema();
            applier.writer.mark(what, Some(applier.version))
        })?;
        self.writer.committed_views();
        Ok(())
    }
}
