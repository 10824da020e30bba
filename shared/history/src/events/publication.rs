//! The choice of tables and topics that a consumer receives.

use std::collections::HashMap;
use std::sync::Arc;

use maniac_base::{BranchId, Version, checksum};
use maniac_sqlite_format::{Schema, Table, TableKind};
use maniac_store::Store;

use super::table::EventTable;
use crate::HistoryError;

/// The tables of a branch that are published, and the name that prefixes their topics.
pub struct Publication {
    /// Has only ASCII letters, digits, `_` and `-`.
    pub name: String,
    /// The branch's current name.
    pub branch: String,
    /// The checksum of the store's id, the branch's id and the selected tables. A position is valid
    /// only for the same id.
    pub id: u64,
    /// The selected names in lower case, or `None` for all tables.
    selected: Option<Vec<String>>,
    /// The tables that events have been written for, by name.
    tables: HashMap<String, Arc<EventTable>>,
}

fn is_allowed(character: char) -> bool {
    character.is_ascii_alphanumeric() || matches!(character, '_' | '-')
}

/// Returns the store's file name up to its first dot, followed by the branch unless that is `main`.
fn default_name(store: &Store, branch: BranchId, branch_name: &str) -> String {
    let file = store.path().file_name().unwrap_or_default().to_string_lossy();
    let stem = file.split('.').find(|part| !part.is_empty()).unwrap_or("maniac");
    let name = if branch == BranchId::MAIN { stem.to_owned() } else { format!("{stem}-{branch_name}") };
    name.replace(|character| !is_allowed(character), "_")
}

fn parse_tables(json: &str) -> Result<Vec<String>, HistoryError> {
    let invalid = || format!("tables must be a JSON array of names, such as '[\"orders\"]'; got '{json}'");
    let names = serde_json::from_str::<Vec<String>>(json).ok().filter(|names| !names.is_empty());
    let mut names = names.ok_or_else(|| HistoryError::BadEventOption(invalid()))?;
    names.iter_mut().for_each(|name| name.make_ascii_lowercase());
    names.sort();
    names.dedup();
    Ok(names)
}

impl Publication {
    /// `tables` is a JSON array of names.
    pub fn new(
        store: &Arc<Store>,
        branch: BranchId,
        name: Option<String>,
        tables: Option<&str>,
    ) -> Result<Publication, HistoryError> {
        let branch_name = store.refs().branch_by_id(branch)?.name;
        let name = name.unwrap_or_else(|| default_name(store, branch, &branch_name));
        if name.is_empty() || !name.chars().all(is_allowed) {
            let message = format!("the name \"{name}\" cannot start a topic: use only ASCII letters, digits, _ and -");
            return Err(HistoryError::BadEventOption(message));
        }
        let selected = tables.map(parse_tables).transpose()?;
        let [first, second] = store.id().halves();
        let mut identity: Vec<u8> = [first, second, branch.0.into()].into_iter().flat_map(u64::to_le_bytes).collect();
        identity.extend(selected.iter().flatten().flat_map(|name| name.bytes().chain([0])));
        Ok(Publication { name, branch: branch_name, id: checksum(&identity), selected, tables: HashMap::new() })
    }

    /// Fails if a selected table is missing from the schema at `version`, or cannot be published.
    pub fn check_selection(&self, schema: &Schema, version: Version) -> Result<(), HistoryError> {
        let is_ordinary = |name: &&String| schema.table(name).is_some_and(|table| table.kind == TableKind::Ordinary);
        let Some(name) = self.selected.iter().flatten().find(|name| !is_ordinary(name)) else { return Ok(()) };
        let message = format!("version {version} has no ordinary table \"{name}\"; maniac_tables lists the tables");
        Err(HistoryError::BadEventOption(message))
    }

    /// Returns the form of a table's events, or `None` if the table is not published.
    pub fn table(&mut self, table: &Arc<Table>) -> Option<Arc<EventTable>> {
        if let Some(known) = self.tables.get(&table.name).filter(|known| Arc::ptr_eq(&known.definition, table)) {
            return Some(known.clone());
        }
        let is_selected = |names: &Vec<String>| names.iter().any(|name| name.eq_ignore_ascii_case(&table.name));
        if table.kind != TableKind::Ordinary || !self.selected.as_ref().is_none_or(is_selected) {
            return None;
        }
        let published = Arc::new(EventTable::new(&self.name, table));
        self.tables.insert(table.name.clone(), published.clone());
        Some(published)
    }
}
