//! Hands a mirror's definition and histories on to the mirror that succeeds it.

use std::sync::Arc;

use maniac_base::Version;

use super::Applier;
use super::attach::Progress;
use super::predecessor::{Definition, Predecessor};
use crate::config::Config;
use crate::error::{Error, Result};
use crate::host::columns;
use crate::materialized::{Functions, MaintainedViews, ViewDefinitions};
use crate::schema::{BACKUP_TABLE, History, STATE_TABLE};
use crate::target::{Connection, Target, state};

impl Applier {
    /// Gives a new mirror its predecessor's views and, with `takes_mappings`, its mappings. Returns
    /// the version of the initial load, which is `start` unless the histories need another one.
    pub(super) fn inherit(&mut self, definition: &Definition, takes_mappings: bool, start: Version) -> Result<Version> {
        let (is_lake_tier, mapped) = (self.placement.is_some(), Arc::make_mut(&mut self.mapped));
        if takes_mappings {
            mapped.config.tables =
                if is_lake_tier { definition.mappings.without_histories() } else { definition.mappings.clone() };
            mapped.lineage = definition.lineage.clone();
        }
        if is_lake_tier {
            return Ok(start);
        }
        self.inherit_views(&definition.views)?;
        let version = Version(definition.version);
        let Some(tables) =
            self.source.tables(version).ok().filter(|_| self.source.head().is_ok_and(|head| version <= head))
        else {
            return Ok(start);
        };
        let has_same_schema = tables == self.source.tables(start)?;
        if self.has_histories() {
            let mapped = Arc::make_mut(&mut self.mapped);
            (mapped.histories_at, mapped.resynced_ms) = (definition.version, definition.resynced_ms);
        }
        let is_needed = if version < start {
            self.has_histories() && (takes_mappings || has_same_schema)
        } else {
            !has_same_schema
        };
        Ok(if is_needed { version } else { start })
    }

    /// Fails if the mirror has moved to another database, and has excluded a column there.
    pub(super) fn check_not_superseded(&self, version: Version) -> Result<()> {
        let Connection { session, target, branch, .. } = self.writer.connection();
        let other = session.look_around(|session| Predecessor::find(session, target, branch))?;
        let Some(Predecessor { target: other, definition, .. }) =
            other.filter(|other| other.definition.version >= version.0)
        else {
            return Ok(());
        };
        definition.lineage.revealed(&definition.mappings, self.mappings()).map_or(Ok(()), |column| {
            Err(Error::input(format!(
                "{} excludes {column}, which {} would show: give the mappings with config := ..., or drop the schema \
                 that is out of date",
                other.shown(),
                target.shown()
            )))
        })
    }

    fn inherit_views(&mut self, views: &ViewDefinitions) -> Result<()> {
        if !views.is_empty() {
            let functions = self.writer.connection().session.look_around(Functions::read)?;
            self.maintained = MaintainedViews::inherited(views.clone(), Arc::new(functions));
        }
        Ok(())
    }

    /// Copies the predecessor's histories in the transaction of the initial load.
    pub(super) fn inherit_histories(&mut self, Predecessor { target, definition, .. }: &Predecessor) -> Result<()> {
        for (table, history) in definition.histories(&self.writer.connection().session, target) {
            // Under another mapping, the history might hold columns that are excluded now.
            let former = definition.mappings.get(table);
            if self.mappings().iter().any(|(_, mapping)| {
                mapping.history() == Ok(Some(history.clone()))
                    && Some(mapping.chosen()) == former.map(|former| former.chosen())
            }) {
                self.copy_history(target, &history, None)?;
            }
        }
        Ok(())
    }

    /// In the lake of a tiered mirror, updates the backup of the hot tier's definition and histories.
    pub fn back_up_hot_tier(&mut self) -> Result<()> {
        let Some(hot) = self.placement.as_ref().map(|placement| placement.link.hot.clone()) else { return Ok(()) };
        self.make_sure()?;
        if self.transaction(|applier| applier.write_backup(&hot))? {
            self.writer.forget();
            self.writer.changed_tables(self.version);
        }
        Ok(())
    }

    /// Returns true if it has changed the lake.
    fn write_backup(&mut self, hot: &Target) -> Result<bool> {
        let Connection { session, target, .. } = self.writer.connection();
        if columns(session, &hot.catalog, &hot.schema, STATE_TABLE).is_none() {
            return Ok(false);
        }
        let current = Definition::read(session, hot, state::read(session, hot)?.version)?;
        let saved = Definition::read(session, target, self.version)?;
        let histories = current.histories(session, hot);
        let (since, is_same) = (saved.version, Definition { version: current.version, ..saved } == current);
        if is_same
            && (histories.is_empty() || since == current.version && Definition::backup(session, target)?.is_some())
        {
            return Ok(false);
        }
        let tables = state::read_tables(session, hot)?;
        self.writer.check_owner()?;
        for (table, history) in histories {
            if self
                .tables
                .iter()
                .all(|own| !own.name.eq_ignore_ascii_case(&history.name) && own.history() != Some(&history))
            {
                let keys = tables
                    .place(table)
                    .filter(|_| is_same && since <= current.version)
                    .map(|index| tables[index].key_list());
                self.copy_history(hot, &history, keys.map(|keys| (keys, since)))?;
            }
        }
        self.writer.pin_schema();
        state::write_document(self.writer.connection(), BACKUP_TABLE, &current)?;
        self.writer.pin_schema();
        self.writer.mark("hot tier backed up", Some(self.version)).map(|()| true)
    }

    /// Copies a history into this mirror. `earlier` has its key columns and the version of an earlier
    /// copy; then only the keys that have changed since are copied.
    fn copy_history(&mut self, from: &Target, history: &History, earlier: Option<(String, u64)>) -> Result<()> {
        self.writer.pin_schema();
        self.writer.choose_view_storage(true)?;
        let Connection { session, target, .. } = self.writer.connection();
        let (original, copy) = (from.table(&history.name), target.table(&history.name));
        let shape = |of: &Target| columns(session, &of.catalog, &of.schema, &history.name);
        let statements = match earlier.filter(|_| shape(from) == shape(target)) {
            None => vec![format!("CREATE OR REPLACE TABLE {copy} AS FROM {original}")],
            Some((keys, since)) => {
                let recent = if history.has_versions {
                    format!("from_version >= {since} OR to_version >= {since}")
                } else {
                    "true".into()
                };
                let changed = format!("hash({keys}) IN (FROM temp.main._maniac_changed)");
                vec![
                    format!(
                        "CREATE OR REPLACE TEMP TABLE _maniac_changed AS SELECT hash({keys}) \
                         FROM (FROM {original} WHERE {recent} EXCEPT FROM {copy} WHERE {recent})"
                    ),
                    format!("DELETE FROM {copy} WHERE {changed}"),
                    format!("INSERT INTO {copy} FROM {original} WHERE {changed}"),
                ]
            }
        };
        statements.iter().try_for_each(|statement| session.run(statement).map(drop))?;
        self.writer.pin_schema();
        self.writer.choose_view_storage(false)
    }

    /// Returns the tables of the hot tier's backup, for maintenance.
    pub(super) fn backup_tables(&self) -> Result<Vec<String>> {
        let Connection { session, target, .. } = self.writer.connection();
        let Some(backup) = Definition::backup(session, target)? else { return Ok(Vec::new()) };
        Ok(backup
            .histories(session, target)
            .into_iter()
            .map(|(_, history)| history.name)
            .chain([BACKUP_TABLE.into()])
            .collect())
    }

    /// In a lake that is no longer attached as a tier, continues the hot tier's histories and views.
    pub(super) fn adopt_backup(&mut self, progress: Progress) -> Result<()> {
        let Connection { session, target, .. } = self.writer.connection();
        let Some(backup) = Definition::backup(session, target)?.filter(|_| self.placement.is_none()) else {
            return Ok(());
        };
        Arc::make_mut(&mut self.mapped).histories_at = backup.version;
        self.configure_ahead(Config { tables: backup.mappings, ..self.config().clone() }, progress)?;
        let own = std::mem::take(&mut self.maintained);
        self.inherit_views(&backup.views)?;
        self.maintained.claim(&mut self.tables);
        self.change_maintained("hot tier adopted", "", &|applier| {
            own.clone().clear(&mut *applier.writer)?;
            applier.writer.drop_table(BACKUP_TABLE, true)?;
            applier.maintained.remember(&mut *applier.writer)?;
            if own.tables().is_empty() { Ok(()) } else { applier.maintained.write(&*applier.writer) }
        })
    }
}
