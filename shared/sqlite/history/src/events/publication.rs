//! The choice of tables and topics that a consumer receives.
//!
//! The consumer's [`Position`](crate::events::Position) records the tables that were selected at
//! its last event.

use std::collections::HashMap;
use std::sync::Arc;

use maniac_base::{BranchId, SourceName, Version, checksum};
use maniac_sql::Name;
use maniac_sqlite_format::{Schema, Table, TableKind};
use maniac_store::Store;

use super::format::Encoding;
use super::position::StepId;
use super::selection::TableSelection;
use super::table::EventTable;
use crate::HistoryError;

/// The tables of a branch that are published, and the name that prefixes their topics.
pub(crate) struct Publication {
    /// Has only ASCII letters, digits, `_` and `-`.
    pub name: String,
    /// The branch's current name.
    pub branch: String,
    pub encoding: Encoding,
    /// The checksum of the ids of the store and of the branch.
    source: u64,
    /// The names that the consumer asks for, sorted. Empty for all tables.
    requested: Vec<Name>,
    /// The tables of the current step. They are those of a position until its step is complete.
    selection: TableSelection,
    /// The tables that events have been written for, by name.
    tables: HashMap<String, Arc<EventTable>>,
}

fn is_allowed(character: char) -> bool {
    character.is_ascii_alphanumeric() || matches!(character, '_' | '-')
}

/// Returns the source's file name up to its first dot, followed by the branch unless that is
/// `main`.
fn default_name(source: &str, branch_name: &str) -> Result<String, HistoryError> {
    let file = SourceName::parse(source)
        .map_err(HistoryError::BadEventOption)?
        .file_name();
    let unnamed = || {
        HistoryError::BadEventOption(
            "a cluster's URL has no name for the topics: give name (--name)".into(),
        )
    };
    let file = file.ok_or_else(unnamed)?;
    let stem = file
        .split('.')
        .find(|part| !part.is_empty())
        .unwrap_or("maniac");
    let name = if branch_name == "main" {
        stem.to_owned()
    } else {
        format!("{stem}-{branch_name}")
    };
    Ok(name.replace(|character| !is_allowed(character), "_"))
}

/// Parses a JSON array of table names, and returns them sorted. For `*`, it returns no names, which
/// stands for all tables.
fn parse_tables(json: &str) -> Result<Vec<Name>, HistoryError> {
    if json == "*" {
        return Ok(Vec::new());
    }
    let mut names = match serde_json::from_str::<Vec<Name>>(json) {
        Ok(names) if !names.is_empty() => names,
        _ => {
            return Err(HistoryError::BadEventOption(format!(
                "tables must be a JSON array of names, such as '[\"orders\"]', or '*' for all; got '{json}'"
            )));
        }
    };
    names.sort();
    names.dedup();
    Ok(names)
}

impl Publication {
    /// `tables` is a JSON array of names. `url` is that of the source, if `store` is its replica.
    pub(crate) fn new(
        store: &Arc<Store>,
        branch: BranchId,
        (name, url): (Option<String>, Option<String>),
        tables: Option<&str>,
        encoding: Encoding,
    ) -> Result<Publication, HistoryError> {
        let branch_name = store.refs().branch_by_id(branch)?.name;
        let source = url.unwrap_or_else(|| store.path().to_string_lossy().into_owned());
        let name = match name {
            Some(name) => name,
            None => default_name(&source, &branch_name)?,
        };
        if name.is_empty() || !name.chars().all(is_allowed) {
            let message = format!(
                "the name \"{name}\" cannot start a topic: use only ASCII letters, digits, _ and -"
            );
            return Err(HistoryError::BadEventOption(message));
        }
        let requested = match tables {
            Some(json) => parse_tables(json)?,
            None => Vec::new(),
        };

        // Positions carry this checksum, so that one of another store or branch is refused.
        let [first, second] = store.id().halves();
        let identity: Vec<u8> = [first, second, branch.0.into()]
            .into_iter()
            .flat_map(u64::to_le_bytes)
            .collect();
        let source = checksum(&identity);
        let selection = TableSelection::of(&requested);
        Ok(Publication {
            name,
            branch: branch_name,
            encoding,
            source,
            requested,
            selection,
            tables: HashMap::new(),
        })
    }

    /// Returns the id of the step that leads to a version with this commit time.
    pub(crate) fn step_id(&self, version: Version, time_ms: i64) -> StepId {
        StepId {
            source: self.source,
            encoding: self.encoding,
            selection: self.selection.clone(),
            version,
            time_ms,
        }
    }

    /// Returns the tables of a step, or `None` if it is from another store or branch.
    pub(crate) fn selection_of(&self, step: &StepId) -> Option<TableSelection> {
        (step.source == self.source).then(|| step.selection.clone())
    }

    pub(crate) fn requested(&self) -> TableSelection {
        TableSelection::of(&self.requested)
    }

    pub(crate) fn selection(&self) -> &TableSelection {
        &self.selection
    }

    /// Changes the selection, and returns the previous one.
    pub(crate) fn select(&mut self, selection: TableSelection) -> TableSelection {
        self.tables.clear();
        std::mem::replace(&mut self.selection, selection)
    }

    /// Fails if a requested table is missing from the schema at `version`, or cannot be published.
    /// The tables that `already_selected` names may have been dropped.
    pub(crate) fn check_selection(
        &self,
        schema: &Schema,
        version: Version,
        already_selected: &TableSelection,
    ) -> Result<(), HistoryError> {
        let is_ordinary = |name: &&Name| {
            schema
                .table(name)
                .is_some_and(|table| table.kind == TableKind::Ordinary)
        };
        let Some(name) = self
            .requested
            .iter()
            .find(|name| !already_selected.names(name) && !is_ordinary(name))
        else {
            return Ok(());
        };
        let name = name.folded();
        let advice = match schema.table(&name).map(|table| &table.kind) {
            Some(TableKind::Virtual { .. } | TableKind::Shadow { .. }) => {
                "virtual tables have no events, so leave it out, or read it from a mirror"
            }
            _ => "maniac_tables lists the tables",
        };
        let message = format!("version {version} has no ordinary table \"{name}\"; {advice}");
        Err(HistoryError::BadEventOption(message))
    }

    /// Like `table`, regardless of the selection.
    pub(crate) fn describe(&self, table: &Arc<Table>) -> Option<Arc<EventTable>> {
        if table.kind != TableKind::Ordinary {
            return None;
        }
        Some(Arc::new(EventTable::new(&self.name, table, self.encoding)))
    }

    /// Returns the form of a table's events, or `None` if the table is not published.
    pub(crate) fn table(&mut self, table: &Arc<Table>) -> Option<Arc<EventTable>> {
        // The cached form is valid only for the same definition of the table.
        if let Some(cached) = self.tables.get(table.name.as_str())
            && Arc::ptr_eq(&cached.definition, table)
        {
            return Some(cached.clone());
        }
        if !self.selection.includes(&table.name) {
            return None;
        }
        let published = self.describe(table)?;
        self.tables
            .insert(table.name.to_string(), published.clone());
        Some(published)
    }
}
