//! Translates changes of shadow tables, so that they apply to a database that has since diverged.
//!
//! `maniac_apply` needs this, because the shadow rows of an index fit only the database that they
//! come from. The documents of a full-text index are therefore written through its virtual table.

use std::collections::HashMap;

use maniac_changeset::{Op, Target};
use maniac_sql::Name;
use maniac_sqlite_format::{ModuleCall, Schema};

use super::content::{Content, virtual_tables};
use super::index_step::{Index, IndexStep};
use super::replaced::{ShadowRule, rewritten};
use crate::error::Result;
use crate::spool::{Spool, each};

/// A changeset as it can be applied to a database with virtual tables.
pub(crate) struct Translated {
    /// The changeset, with changes of full-text tables in place of those of their shadow tables.
    pub changeset: Spool,
    /// The steps to run for virtual tables after the changeset is applied.
    pub indexes: Vec<Index>,
    /// The virtual tables whose changes could not be translated.
    pub raw: Vec<ShadowChanges>,
}

/// A virtual table whose shadow tables a changeset writes directly. These changes are consistent
/// only if all of them apply.
pub(crate) struct ShadowChanges {
    /// The name of the virtual table.
    pub table: Name,
    /// The name of its module, in lower case.
    pub module: String,
    /// The names of the shadow tables.
    pub storage: Vec<Name>,
    /// The external content table and its rowid column, if any.
    pub content: Option<(Name, Name)>,
    /// True if applying the changeset may assign other rowids than the shadow rows refer to.
    pub is_renumbered: bool,
}

/// Translates a changeset for a database with this schema.
///
/// # Errors
/// Fails if the changeset is malformed.
pub(crate) fn translate(schema: &Schema, changeset: &[u8]) -> Result<Translated> {
    let changes = Spool::in_memory(changeset)?;
    let touched = changes.tables();
    let mut rules = HashMap::new();
    let mut indexes = Vec::new();
    let mut raw = Vec::new();
    // The tables of an unknown module are applied as ordinary ones.
    for table in virtual_tables(schema)
        .into_values()
        .filter(|table| table.known)
    {
        let storage = || table.storage.iter().map(|table| table.name.clone());
        if !storage().any(|name| touched.contains(&name)) {
            continue;
        }
        let name = &table.table.name;
        let mut add_step = |step| {
            indexes.push(Index {
                table: name.clone(),
                step,
            })
        };

        // Only stored documents can be translated. Other shadow rows are applied as they are.
        if !matches!(table.content, Content::Documents { .. }) {
            // The module does not see direct writes, so it must discard its cache afterwards.
            add_step(IndexStep::Reread);
            let module = ModuleCall::parse(&table.table.sql)
                .map(|call| call.module)
                .unwrap_or_default();
            let content = match &table.content {
                Content::External { table, rowid } => Some((
                    table.clone(),
                    rowid.clone().unwrap_or_else(|| "rowid".into()),
                )),
                _ => None,
            };
            let has_rows = content
                .as_ref()
                .is_some_and(|(table, _)| touched.contains(table));
            // A changeset lacks hidden rowids, so an inserted row may get another one than the
            // index has.
            let mut is_renumbered = has_rows && table.has_loose_rowids(schema);
            for storage in table.storage_with_hidden_rowids() {
                is_renumbered |= inserts_into(changeset, &storage.name)?;
            }
            raw.push(ShadowChanges {
                table: name.clone(),
                module,
                storage: storage().collect(),
                content,
                is_renumbered,
            });
            continue;
        }

        // Leave out all shadow tables, except the two that get other rules below.
        rules.extend(storage().map(|name| (name, ShadowRule::Dropped)));
        if let Some(content) = table.shadow("content") {
            rules.insert(content.name.clone(), ShadowRule::Documents(name.clone()));
        }
        if let Some(settings) = table.shadow("config") {
            let settings = settings.name.clone();
            if touched.contains(&settings) {
                add_step(IndexStep::Configure);
            }
            rules.insert(settings, ShadowRule::Settings);
        }
    }
    Ok(Translated {
        changeset: rewritten(changes, &rules)?,
        indexes,
        raw,
    })
}

fn inserts_into(changeset: &[u8], table: &Name) -> Result<bool> {
    let mut has_insert = false;
    each(changeset, |header, change| {
        has_insert |= change.op == Op::Insert && table == Target::of(&header).table;
    })?;
    Ok(has_insert)
}
