//! Builds the merge base as the upgrade would have left it, in a draft of our upgraded state.

use std::collections::BTreeSet;

use maniac_changeset::Target;
use maniac_history::settings::Settings;
use maniac_sqlite_format::{ModuleCall, Schema, SchemaRow, Table, TableKind, quote_identifier};
use maniac_sqlite_host::edit_draft;
use maniac_sqlite_host::private_connection::to_snapshot;
use maniac_store::Snapshot;
use rusqlite::Connection;
use rusqlite::config::DbConfig::{SQLITE_DBCONFIG_DEFENSIVE, SQLITE_DBCONFIG_ENABLE_TRIGGER};

use super::attribution::{Attribution, UNATTRIBUTED};
use super::edits::targets;
use super::generated::Generated;
use super::identity::is_optional;
use super::row::Layout;
use super::side::{OURS, Side, THEIRS};
use super::table::{Comparison, Evidence};
use crate::bookkeeping::is_bookkeeping;
use crate::conflict::{Conflict, Policy};
use crate::error::{MergeError, Result};
use crate::identity::ids::NewIds;
use crate::planner::changes;
use crate::rules::Rules;
use crate::schema_cache::schema_of;

/// Returns the upgraded base, and the conflicts about the rows that it may have wrong.
pub fn upgraded_base(
    base: &Snapshot,
    sides: [Side; 2],
    lookup_ids: &NewIds,
    rules: Rules,
    policy: Policy,
) -> Result<(Snapshot, Vec<Conflict>)> {
    let (old_schema, schema) = (&*schema_of(base)?, &*schema_of(&sides[OURS].snapshot)?);
    let lasting = schema.tables.iter().filter(|table| old_schema.table(&table.name).is_some());
    let evidence = &Evidence {
        base: to_snapshot(base)?,
        differences: changes(&sides[OURS].snapshot, &sides[THEIRS].snapshot)?.0,
        foreign_keys: rules.foreign_keys(&sides[OURS].upgraded, schema)?,
        lasting: lasting.map(|table| table.name.to_ascii_lowercase()).collect(),
        sides,
        lookup_ids,
        schema,
        rules,
    };
    let (mut conflicts, loser) = (Vec::new(), if policy == Policy::Ours { THEIRS } else { OURS });
    let draft = edit_draft(&evidence.sides[OURS].snapshot, |db| {
        db.set_db_config(SQLITE_DBCONFIG_ENABLE_TRIGGER, false)?;
        db.set_db_config(SQLITE_DBCONFIG_DEFENSIVE, false)?;
        db.pragma_update(None, "ignore_check_constraints", true)?;
        db.pragma_update(None, "application_id", Settings::read(base)?.header.get("application_id").unwrap_or(&0))?;
        let mut builder = Builder { db, evidence, old_schema, loser, conflicts: &mut conflicts };
        builder.write_rows()?;
        builder.add_late_seeds()?;
        builder.restore_objects()
    })?;
    Ok((draft, conflicts))
}

struct Builder<'b> {
    db: &'b Connection,
    evidence: &'b Evidence<'b>,
    old_schema: &'b Schema,
    loser: usize,
    conflicts: &'b mut Vec<Conflict>,
}

impl Builder<'_> {
    fn write_rows(&mut self) -> Result<()> {
        let evidence @ Evidence { schema, sides, .. } = self.evidence;
        let edited = sides[OURS].edits.all.iter().map(|edit| (edit.row.layout.table.clone(), edit.row.layout.null_key));
        let (mut names, mut stale_indexes) = (targets(&evidence.differences), BTreeSet::new());
        names.extend(edited);
        let converted = sides[OURS].converted.keys().filter_map(|(name, _)| schema.table(name));
        names.extend(
            converted.filter(|table| table.kind == TableKind::Ordinary).map(|table| (table.name.clone(), false)),
        );
        let their_schema = schema_of(&sides[THEIRS].snapshot)?;
        for (name, null_key) in names.into_iter().filter(|(name, _)| their_schema.table(name).is_some()) {
            let target = Target { table: &name, null_key };
            let Some((table, layout)) = schema.table(&name).zip(Layout::new(schema, target, &evidence.foreign_keys))
            else {
                continue;
            };
            let old_layout = Layout::new(self.old_schema, target, &[]).filter(|old| old.has_key_of(&layout));
            let comparison = &Comparison { evidence, layout, old_layout };
            match &table.kind {
                _ if is_bookkeeping(table) || evidence.rules.is_local(&name) => {}
                _ if name.starts_with("maniac_") && comparison.old_layout.is_none() => {}
                _ if name.starts_with("maniac_") => self.copy(comparison, &evidence.base)?,
                TableKind::Shadow { of } if evidence.rules.is_local(of) => {}
                TableKind::Shadow { of } if self.is_untouched(of) => self.copy(comparison, &evidence.base)?,
                TableKind::Shadow { of } if schema.table(of).is_some_and(|index| can_rebuild(index)) => {
                    stale_indexes.insert(of);
                    if name == format!("{of}_content") {
                        self.derive(comparison)?;
                    }
                }
                TableKind::Shadow { of } => match sides.iter().find(|side| side.edits.all.is_empty()) {
                    Some(unedited) => self.copy(comparison, &unedited.upgraded)?,
                    None => return Err(MergeError::UpgradedVirtualTable { table: of.clone() }),
                },
                _ => self.derive(comparison)?,
            }
        }
        for index in stale_indexes.into_iter().map(|name| quote_identifier(name)) {
            self.db.execute_batch(&format!("INSERT INTO {index}({index}) VALUES ('rebuild')"))?;
        }
        // Without a counter in the base, the larger one of the two sides wins.
        if schema.table("sqlite_sequence").is_some() {
            self.db.execute_batch("DELETE FROM sqlite_sequence")?;
        }
        Ok(())
    }

    /// Adds the equal rows that both sides have inserted into a new table after the upgrade, so that
    /// renumbering does not keep them twice.
    fn add_late_seeds(&self) -> Result<()> {
        let Evidence { schema, sides: [ours, theirs], rules, .. } = self.evidence;
        let (later, _) = changes(&ours.snapshot, &ours.head_snapshot)?;
        let created = schema
            .tables
            .iter()
            .filter(|table| table.kind == TableKind::Ordinary && self.old_schema.table(&table.name).is_none());
        for table in created.filter(|table| table.rowid_alias.is_some() || table.key.is_empty()) {
            let is_shared =
                !rules.is_local(&table.name) && !table.name.starts_with("maniac_") && !is_bookkeeping(table);
            let Some(layout) =
                Layout::new(schema, Target { table: &table.name, null_key: false }, &[]).filter(|_| is_shared)
            else {
                continue;
            };
            layout.each_key(
                &later,
                &mut |key| match (layout.read(&ours.head, key)?, layout.read(&theirs.head, key)?) {
                    (Some(row), Some(other)) if row == other => row.insert(self.db).map(drop),
                    _ => Ok(()),
                },
            )?;
        }
        Ok(())
    }

    /// Returns true if no upgrade has changed a virtual table.
    fn is_untouched(&self, name: &str) -> bool {
        let Evidence { schema, sides, .. } = self.evidence;
        let mut shadows =
            schema.tables.iter().filter(|table| matches!(&table.kind, TableKind::Shadow { of } if of == name));
        self.old_schema.table(name).map(|table| &table.sql) == schema.table(name).map(|table| &table.sql)
            && !shadows.any(|shadow| sides.iter().any(|side| side.has_written(&shadow.name)))
    }

    fn copy(&self, table: &Comparison<'_>, source: &Connection) -> Result<()> {
        table.each_key(&mut |key, _| {
            table.layout.delete(self.db, key)?;
            table.layout.read(source, key)?.map_or(Ok(()), |row| row.insert(self.db).map(drop))
        })
    }

    fn derive(&mut self, table: &Comparison<'_>) -> Result<()> {
        let (db, generated) = (self.db, Generated::find(table)?);
        let (mut attribution, mut displaced) =
            (Attribution { table, generated, loser: self.loser, conflicts: self.conflicts }, Vec::new());
        // Unique values may move between rows.
        table.each_key(&mut |key, _| table.layout.delete(db, key))?;
        table.each_key(&mut |key, versions| {
            let mut rows = attribution.base_rows(key, &versions)?.into_iter();
            if rows.next().map(|row| row.insert(db)).transpose()? == Some(false) {
                attribution.report_rows(&table.heads(key)?, UNATTRIBUTED);
            }
            displaced.extend(rows);
            Ok(())
        })?;
        attribution.report_aggregates()?;
        displaced.into_iter().zip(1..).try_for_each(|(mut row, n)| {
            row.values[0] = maniac_base::Value::Integer(-n);
            row.insert(db).map(drop)
        })
    }

    /// Undoes our changes of the objects that are no part of a release, unless they made them too.
    fn restore_objects(&self) -> Result<()> {
        let (ours, theirs) = (self.evidence.schema, schema_of(&self.evidence.sides[THEIRS].snapshot)?);
        let has = |schema: &Schema, row: &SchemaRow| schema.rows.iter().any(|other| other.sql == row.sql);
        for row in ours.rows.iter().filter(|row| !has(self.old_schema, row)) {
            let is_own_table = row.kind == "table" && row.name.starts_with("maniac_");
            let is_new = theirs.rows.iter().all(|other| other.name != row.name);
            if is_own_table || !has(&theirs, row) && (is_optional(row) || is_new) && !row.name.starts_with("sqlite_") {
                self.db.execute_batch(&format!("DROP {} IF EXISTS {}", row.kind, quote_identifier(&row.name)))?;
            }
        }
        let dropped =
            self.old_schema.rows.iter().filter(|row| is_optional(row) && has(&theirs, row) && !has(ours, row));
        Ok(dropped.filter_map(|row| row.sql.as_ref()).try_for_each(|sql| self.db.execute_batch(sql))?)
    }
}

fn can_rebuild(index: &Table) -> bool {
    ModuleCall::parse(&index.sql)
        .is_some_and(|call| call.module.starts_with("fts") && call.option("content") != Some(""))
}
