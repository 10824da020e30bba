//! Offers the source's views in the mirror's schema where DuckDB takes their text.
//!
//! They are made apart from batches, each in a transaction of its own, so that none can stop anything: what fails is a reason
//! to tell.

use std::collections::BTreeMap;

use maniac_changeset::ROWID_COLUMN;
use maniac_sqlite_format::ViewText;
use serde_json::Value as Json;

use super::Applier;
use super::views::{MARK, OfferedView, Reads, Views};
use crate::error::{Error, Result};
use crate::references::{references, replace};
use crate::schema::{quote, quote_text};
use crate::source::SourceView;
use crate::target::Connection;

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
        let wanted = self.source.views(self.version).unwrap_or_default();
        let stale = self.views.made.iter().filter(|(_, made)| !wanted.iter().any(|view| made.1 == view.sql));
        let stale = stale.map(|(key, _)| key.clone()).collect::<Vec<_>>();
        stale.iter().for_each(|key| self.drop_view(key));
        let mut reasons = BTreeMap::new();
        // Views over views: until nothing more comes or goes, which takes a round for each at most.
        for _ in 0..=wanted.len() {
            let before = self.views.made.clone();
            reasons.clear();
            for view in &wanted {
                if let Err(reason) = self.offer(view) {
                    self.drop_view(&view.name.to_ascii_lowercase());
                    reasons.insert(view.name.clone(), reason);
                }
            }
            if self.views.made == before {
                break;
            }
        }
        let offered = wanted.into_iter().map(|view| {
            let reason = reasons.remove(&view.name);
            OfferedView { name: view.name, sql: view.sql, reason }
        });
        self.views.offered = offered.chain(self.refresh_aliases()).collect();
        Some(self.views.offered())
    }

    /// Makes the view, unless it is there and well; or says why that can't be.
    fn offer(&mut self, view: &SourceView) -> std::result::Result<(), String> {
        let key = view.name.to_ascii_lowercase();
        let made = self.views.made.contains_key(&key);
        let Connection { session, target, .. } = self.writer.connection();
        let shown = target.table(&view.name);
        let text = ViewText::read(&view.sql).ok_or("its statement can't be read")?;
        let reads = self.check_view(&view.name, &text)?;
        if made && session.bind(&format!("SELECT * FROM {shown} LIMIT 0")).is_ok() {
            return Ok(());
        }
        let names: Vec<String> = text.columns.iter().map(|name| quote(name)).collect();
        let columns = if names.is_empty() { String::new() } else { format!("({})", names.join(", ")) };
        let query = match reads.takes_any_column {
            true => self.without_rowids(&text.query).map_err(|error| error.to_string())?,
            false => text.query,
        };
        let statements = [
            // Only its own: a view that a user has made is in the way.
            if made { Views::drop_statement(target, &view.name) } else { "SELECT 1".to_string() },
            format!("CREATE VIEW {shown}{columns} AS {query}"),
            format!("COMMENT ON VIEW {shown} IS {}", quote_text(&format!("{MARK}{}", view.sql))),
        ];
        self.change_view(&format!("view {}", view.name), &statements).map_err(|error| match error {
            Error::Database { message, .. } => message.lines().next().unwrap_or_default().to_string(),
            error => error.to_string(),
        })?;
        self.views.made.insert(key, (view.name.clone(), view.sql.clone()));
        Ok(())
    }

    /// A query that sees tables without a key as SQLite does: `*` and NATURAL JOIN would find their `_rowid_`.
    fn without_rowids(&self, query: &str) -> Result<String> {
        let sources = references(&self.writer.connection().session, query)?.into_iter().filter_map(|reference| {
            let table = self.tables.iter().find(|table| table.name.eq_ignore_ascii_case(&reference.table))?;
            let rowid = table.columns.first().filter(|column| table.key_is_rowid && column.source == ROWID_COLUMN)?;
            Some((reference, format!("(SELECT * EXCLUDE ({}) FROM {})", quote(&rowid.name), quote(&table.name))))
        });
        replace(query, sources.collect())
    }

    /// Fails with a reason if DuckDB may take the text for something else than SQLite does.
    fn check_view(&self, name: &str, text: &ViewText) -> std::result::Result<Reads, String> {
        if !self.terms.selection.has(name) {
            return Err("the choice of tables leaves it out".to_string());
        }
        if self.tables.iter().any(|table| table.name.eq_ignore_ascii_case(name)) {
            return Err("a mapped table has its name".to_string());
        }
        if text.has_rowid {
            return Err("it reads rowid, which in DuckDB is a number of its own".to_string());
        }
        let sql = format!("SELECT json_serialize_sql({})::VARCHAR", quote_text(&text.query));
        let tree = self.writer.connection().session.value(&sql).map_err(|error| error.to_string())?.unwrap_or_default();
        let tree: Json = serde_json::from_str(&tree).map_err(|error| error.to_string())?;
        if let Some(message) = tree.get("error_message").and_then(Json::as_str) {
            return Err(message.to_string());
        }
        let made = |name: &str| self.views.made.contains_key(name);
        let reads = Reads::of(&tree);
        reads.refusal(&self.tables, &made).map_or(Ok(reads), Err)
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
