//! Finds later writes to the values that a repair changes.
//!
//! A three-way merge accepts a value that both sides have changed alike. A repair must not: if a
//! mistake lowers a count from 5 to 4, and a later insert raises it to 5, the right count is 6.

use std::collections::HashMap;

use maniac_base::Version;
use maniac_changeset::{Change, Op, TableHeader, Target};
use maniac_history::{columns, difference_in_pieces, row, schema_of};
use maniac_sqlite_format::{Schema, TableKind};
use maniac_store::{Snapshot, StoreError};

use super::lineages::Schemas;
use crate::conflict::{Conflict, Kind, Policy};
use crate::error::Result;
use crate::key_filter::KeyFilter;
use crate::spool::{Spool, each};

/// The last version that has written a row in each way.
#[derive(Default)]
struct Writes {
    inserted: Option<Version>,
    deleted: Option<Version>,
    updated: Vec<(String, Version)>,
    /// The values of the last write, as JSON.
    newest: Option<String>,
}

/// The later writes to the rows that a repair may change.
pub struct LaterWrites {
    wanted: KeyFilter,
    rows: HashMap<(String, Vec<u8>), Writes>,
}

impl LaterWrites {
    /// Reads the writes between two snapshots: from the log if `each_version` is set and the log is
    /// retained, and otherwise from their `net` changes.
    pub fn read(theirs: &Spool, [base, ours]: [&Snapshot; 2], net: &Spool, each_version: bool) -> Result<LaterWrites> {
        let mut writes = LaterWrites { wanted: KeyFilter::with_capacity(theirs.rows()), rows: HashMap::new() };
        if base.version() == ours.version() {
            return Ok(writes);
        }
        theirs.for_each(&mut |header, change| {
            writes.wanted.insert(&(header.name, change.key(&header)));
        })?;
        if !each_version || !writes.add_log(base, ours)? {
            let schema = schema_of(ours)?;
            net.pieces().try_for_each(|piece| writes.add(&net.read(piece)?, &schema, ours.version()))?;
        }
        Ok(writes)
    }

    /// Returns false if the log is pruned.
    fn add_log(&mut self, base: &Snapshot, ours: &Snapshot) -> Result<bool> {
        let (store, branch, mut schema) = (ours.store(), ours.branch(), schema_of(base)?);
        let entries = match store.entries(branch, base.version()) {
            Err(StoreError::HistoryPruned { .. }) => return Ok(false),
            entries => entries?,
        };
        for entry in entries.up_to(ours.version()).transactions() {
            let entry = match entry {
                Err(StoreError::HistoryPruned { .. }) => return Ok(false),
                entry => entry?,
            };
            if entry.schema.is_empty() && !entry.derived && entry.references.is_none() {
                self.add(&entry.changeset, &schema, entry.version)?;
                continue;
            }
            let (before, after) = (store.snapshot(branch, entry.base)?, store.snapshot(branch, entry.version)?);
            schema = schema_of(&after)?;
            difference_in_pieces(&before, &after)?.1.try_for_each(|piece| self.add(&piece?, &schema, entry.version))?;
        }
        Ok(true)
    }

    fn add(&mut self, changeset: &[u8], schema: &Schema, version: Version) -> Result<()> {
        each(changeset, |header, change| {
            let key = change.key(&header);
            if !self.wanted.may_contain(&(header.name, &key)) {
                return;
            }
            let (writes, names) =
                (self.rows.entry((header.name.to_owned(), key)).or_default(), columns(schema, &header));
            writes.newest = row(Target::of(&header).table, &names, &header, &change).new;
            match change.op {
                Op::Insert => writes.inserted = Some(version),
                Op::Delete => writes.deleted = Some(version),
                Op::Update => written(&names, &change).for_each(|name| {
                    writes.updated.retain(|(known, _)| known != name);
                    writes.updated.push((name.clone(), version));
                }),
            }
        })
    }

    /// Returns the conflicts of `changes`, and removes those changes if our side wins.
    pub fn contest(
        &self,
        changes: &mut Spool,
        are_increments: bool,
        schemas: &Schemas,
        policy: Policy,
    ) -> Result<Vec<Conflict>> {
        let mut conflicts = Vec::new();
        if !self.rows.is_empty() {
            *changes = changes.rewritten(&mut |out, header, change| {
                let conflict = self.conflict(&header, &change, are_increments, schemas);
                // The merge resolves a reused key itself, and checks the rows that refer to it.
                let is_reused = |conflict: &Conflict| change.op == Op::Insert && conflict.current.is_some();
                if policy != Policy::Ours || conflict.as_ref().is_none_or(is_reused) {
                    out.push(&header, &change);
                }
                conflicts.extend(conflict);
            })?;
        }
        Ok(conflicts)
    }

    fn conflict(
        &self,
        header: &TableHeader<'_>,
        change: &Change<'_>,
        is_increment: bool,
        schemas: &Schemas,
    ) -> Option<Conflict> {
        let writes = self.rows.get(&(header.name.to_owned(), change.key(header)))?;
        let (target, names) = (Target::of(header), columns(&schemas.theirs, header));
        let table = schemas.base.table(target.table).filter(|table| table.kind == TableKind::Ordinary)?;
        let described = row(target.table, &names, header, change);
        // A row without a key gets another rowid, unless it seems to be back already.
        if change.op == Op::Insert && (target.null_key || table.key.is_empty()) && writes.newest != described.new {
            return None;
        }
        let touches = |name: &String| change.op != Op::Update || written(&names, change).any(|own| own == name);
        let reason = if let Some(version) = writes.inserted {
            format!("its key was used again by version {version}")
        } else if let Some(version) = writes.deleted {
            // A restored column needs no value for a deleted row.
            table.columns.iter().find(|column| touches(&column.name))?;
            format!("deleted by version {version}")
        } else {
            let both = Vec::from_iter(writes.updated.iter().filter(|(name, _)| !is_increment && touches(name)));
            let names = Vec::from_iter(both.iter().map(|(name, _)| format!("{}.{name}", table.name)));
            format!("{} changed again by version {}", names.join(", "), both.last()?.1)
        };
        Some(Conflict { reason: Some(reason), ..Conflict::of_change(Kind::Both, described, writes.newest.clone()) })
    }
}

fn written<'n>(names: &'n [String], change: &Change<'_>) -> impl Iterator<Item = &'n String> {
    let fields = change.new.into_iter().flat_map(|new| new.fields());
    names.iter().zip(fields).filter(|(_, field)| field.is_defined()).map(|(name, _)| name)
}

/// Adds conflicts to those of the three-way merge, so that each row is listed once.
pub fn add_conflicts(conflicts: &mut Vec<Conflict>, later: Vec<Conflict>) {
    let row = |conflict: &Conflict| (conflict.table.clone(), conflict.key.clone());
    let mut indexes: HashMap<_, usize> = conflicts.iter().map(row).zip(0..).collect();
    for conflict in later {
        let index = *indexes.entry(row(&conflict)).or_insert(conflicts.len());
        match conflicts.get_mut(index) {
            Some(known) => known.reason = conflict.reason,
            None => conflicts.push(conflict),
        }
    }
}
