//! Builds the merge base as the upgrade would have left it, in a draft of our upgraded state.

use std::collections::BTreeSet;

use maniac_changeset::Target;
use maniac_history::settings::Settings;
use maniac_sql::{Sql, sql};
use maniac_sqlite_format::{ModuleCall, Schema, SchemaRow, Table, TableKind, quote_identifier};
use maniac_sqlite_host::private_connection::to_snapshot;
use maniac_sqlite_host::{Connection, edit_draft};
use maniac_store::Snapshot;
use rusqlite::config::DbConfig::{SQLITE_DBCONFIG_DEFENSIVE, SQLITE_DBCONFIG_ENABLE_TRIGGER};

use super::attribution::{Attribution, UNATTRIBUTED};
use super::comparison::{Comparison, Upgrades};
use super::edits::{UpgradedSide, targets};
use super::row::Layout;
use crate::bookkeeping::is_bookkeeping;
use crate::conflict::{Conflict, Policy};
use crate::error::{MergeError, Result};
use crate::rules::Rules;
use crate::schema_cache::schema_of;
use crate::schema_version::is_optional;
use crate::three_way::{Pair, Side};
use crate::virtual_tables::triggers::feeds;

/// Returns the upgraded base, and the conflicts about the rows that it may have wrong.
/// `advised` is the side whose generated values, such as times, the conflicts suggest keeping.
pub(crate) fn upgraded_base(
    base: &Snapshot,
    sides: Pair<UpgradedSide>,
    rules: &Rules,
    policy: Policy,
    advised: Policy,
) -> Result<(Snapshot, Vec<Conflict>)> {
    let old_schema = &*schema_of(base)?;
    let schema = &*schema_of(&sides.ours.snapshot)?;
    let upgrades = &Upgrades::new(sides, schema, rules)?;
    let old = &to_snapshot(base)?;
    let mut conflicts = Vec::new();
    let loser = if policy == Policy::Ours {
        Side::Theirs
    } else {
        Side::Ours
    };
    let draft = edit_draft(&upgrades.sides.ours.snapshot, |db| {
        // The draft is only compared with the sides, so rows are written to it exactly as given.
        db.set_db_config(SQLITE_DBCONFIG_ENABLE_TRIGGER, false)?;
        db.set_db_config(SQLITE_DBCONFIG_DEFENSIVE, false)?;
        db.pragma_update(None, "ignore_check_constraints", true)?;
        // The base keeps its `application_id`, so that a side's change of that is merged.
        let header = Settings::read(base)?.header;
        db.pragma_update(
            None,
            "application_id",
            header.get("application_id").unwrap_or(&0),
        )?;

        let mut builder = Builder {
            db,
            upgrades,
            old,
            old_schema,
            loser,
            advised,
            conflicts: &mut conflicts,
        };
        builder.write_rows()?;
        builder.restore_objects()
    })?;
    Ok((draft, conflicts))
}

/// Turns a draft of our upgraded state into the upgraded base.
struct Builder<'b> {
    db: &'b Connection,
    upgrades: &'b Upgrades<'b>,
    old: &'b Connection,
    /// The schema of the stored base, to which `old` is connected.
    old_schema: &'b Schema,
    loser: Side,
    advised: Policy,
    conflicts: &'b mut Vec<Conflict>,
}

impl Builder<'_> {
    /// Rewrites the rows in which the upgraded base differs from our upgraded state.
    fn write_rows(&mut self) -> Result<()> {
        let upgrades @ Upgrades { schema, sides, .. } = self.upgrades;

        // Find the tables in which the base may differ from our upgraded state.
        let mut names = targets(&upgrades.differences);
        names.extend(sides.ours.edits.keys().cloned());
        let computed = sides
            .ours
            .computed
            .iter()
            .filter_map(|(name, _)| schema.table(name));
        names.extend(
            computed
                .filter(|table| table.kind == TableKind::Ordinary)
                .map(|table| (table.name.to_string(), false)),
        );

        let their_schema = schema_of(&sides.theirs.snapshot)?;
        let mut stale_indexes = BTreeSet::new();
        // `null_key` selects the rows with NULL in their key, which are identified by their rowids.
        for (name, null_key) in names {
            if their_schema.table(&name).is_none() {
                continue;
            }
            let target = Target {
                table: &name,
                null_key,
            };
            let Some((table, layout)) =
                schema
                    .table(&name)
                    .zip(Layout::new(schema, target, &upgrades.foreign_keys))
            else {
                continue;
            };
            let comparison = &Comparison { upgrades, layout };
            match &table.kind {
                // The rows of migration tools and of local tables are not merged one by one.
                _ if is_bookkeeping(table) || upgrades.rules.is_local(&name) => {}
                _ if name.starts_with("maniac_") && self.old_schema.table(&name).is_none() => {}
                // No upgrade changes Maniac's own tables, so they get the rows of the stored base.
                _ if name.starts_with("maniac_") => self.copy(comparison, self.old)?,
                TableKind::Shadow { of } if upgrades.rules.is_local(of) => {}
                TableKind::Shadow { of } if self.is_untouched(of) => {
                    self.copy(comparison, self.old)?
                }
                TableKind::Shadow { of }
                    if schema.table(of).is_some_and(|index| can_rebuild(index)) =>
                {
                    stale_indexes.insert(of);
                    if name == format!("{of}_content") {
                        // The merge recomputes the documents of an index that follows a table.
                        let is_recomputed = schema
                            .tables
                            .iter()
                            .any(|table| feeds(schema, upgrades.rules, table, of));
                        self.derive(comparison, is_recomputed)?;
                    }
                }
                // This index cannot be rebuilt. A side without any edits has it as the base would.
                TableKind::Shadow { of } => {
                    match Side::BOTH
                        .into_iter()
                        .find(|&side| sides[side].edits.is_empty())
                    {
                        Some(unedited) => self.copy(comparison, &upgrades.upgraded[unedited])?,
                        None => {
                            return Err(MergeError::UpgradedVirtualTable {
                                table: of.to_string(),
                            });
                        }
                    }
                }
                // With `false`, the merge does not recompute these rows, so their conflicts are
                // reported.
                _ => self.derive(comparison, false)?,
            }
        }

        for index in stale_indexes.into_iter().map(|name| quote_identifier(name)) {
            self.db
                .execute_batch(&sql!("INSERT INTO {index}({index}) VALUES ('rebuild')"))?;
        }
        // Remove the counters. Without one in the base, the larger one of the two sides wins.
        if schema.table("sqlite_sequence").is_some() {
            self.db.execute_batch("DELETE FROM sqlite_sequence")?;
        }
        Ok(())
    }

    /// Returns true if no upgrade has changed a virtual table.
    fn is_untouched(&self, name: &str) -> bool {
        let Upgrades { schema, sides, .. } = self.upgrades;
        let mut shadows = schema
            .tables
            .iter()
            .filter(|table| matches!(&table.kind, TableKind::Shadow { of } if of == name));
        self.old_schema.table(name).map(|table| &table.sql)
            == schema.table(name).map(|table| &table.sql)
            && !shadows.any(|shadow| {
                sides
                    .iter()
                    .any(|side| side.written.contains(shadow.name.as_str()))
            })
    }

    /// Takes the rows in question from `source`.
    /// They are those that [`Comparison::each_key`] visits.
    fn copy(&self, table: &Comparison<'_>, source: &Connection) -> Result<()> {
        table.each_key(&mut |key, _| {
            table.layout.delete(self.db, key)?;
            if let Some(row) = table.layout.read(source, key)? {
                row.insert(self.db)?;
            }
            Ok(())
        })
    }

    /// Derives the rows in question from the edits. If the merge recomputes the table's rows, one
    /// with a conflict is left out instead.
    fn derive(&mut self, table: &Comparison<'_>, is_recomputed: bool) -> Result<()> {
        let db = self.db;
        let mut attribution = Attribution::new(table, self.loser, self.advised)?;
        // Unique values may move between rows, so delete all before inserting any.
        table.each_key(&mut |key, _| table.layout.delete(db, key))?;
        table.each_key(&mut |key, versions| {
            let row = attribution.base_row(key, &versions)?;
            if is_recomputed && attribution.conflicts.pop().is_some() {
                return Ok(());
            }
            // A row that the base rejects, as for a duplicate unique value, cannot be attributed.
            if let Some(row) = row
                && !row.insert(db)?
            {
                attribution.report_rows(&table.read(&table.upgrades.heads, key)?, UNATTRIBUTED);
            }
            Ok(())
        })?;
        self.conflicts.append(&mut attribution.conflicts);
        Ok(())
    }

    /// Undoes our changes of the objects outside the schema version, unless they made them too.
    fn restore_objects(&self) -> Result<()> {
        let ours = self.upgrades.schema;
        let theirs = schema_of(&self.upgrades.sides.theirs.snapshot)?;
        let has =
            |schema: &Schema, row: &SchemaRow| schema.rows.iter().any(|other| other.sql == row.sql);
        // Drop what the stored base lacks: Maniac's new tables, and the objects that only we have.
        // `is_optional` is true for a view or a plain index.
        for row in ours.rows.iter().filter(|row| !has(self.old_schema, row)) {
            let is_own_table = row.kind == "table" && row.name.starts_with("maniac_");
            let is_new = theirs
                .rows
                .iter()
                .all(|other| !other.name.is_spelled(&row.name));
            if is_own_table
                || (!has(&theirs, row)
                    && (is_optional(row) || is_new)
                    && !row.name.starts_with("sqlite_"))
            {
                self.db.execute_batch(&sql!(
                    "DROP {} IF EXISTS {}",
                    Sql::unchecked(&row.kind),
                    quote_identifier(&row.name)
                ))?;
            }
        }

        // Recreate the views and plain indexes that only we have dropped.
        for row in &self.old_schema.rows {
            if is_optional(row)
                && has(&theirs, row)
                && !has(ours, row)
                && let Some(sql) = &row.sql
            {
                self.db.execute_batch(&Sql::unchecked(sql))?;
            }
        }
        Ok(())
    }
}

/// Returns true for a full-text index that is not contentless.
fn can_rebuild(index: &Table) -> bool {
    ModuleCall::parse(&index.sql)
        .is_some_and(|call| call.module.starts_with("fts") && call.option("content") != Some(""))
}
