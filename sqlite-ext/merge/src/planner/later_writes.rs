//! Finds later writes to the values that a repair changes.
//!
//! A three-way merge accepts a value that both sides have changed alike. A repair must not: if a
//! mistake lowers a count from 5 to 4, and a later insert raises it to 5, the right count is 6.

use std::collections::HashMap;

use maniac_base::{Value, Version};
use maniac_changeset::{Change, Op, TableHeader, Target};
use maniac_diff::match_tables;
use maniac_history::{columns, difference_in_pieces, row, sql_literal};
use maniac_sqlite_format::{Schema, TableKind};
use maniac_store::{Snapshot, StoreError};

use super::lineages::Schemas;
use super::reused_keys::{ReusedKeys, RowId};
use super::scan::recent_changes;
use super::scope::{Scope, difference};
use crate::conflict::{Conflict, Kind, Policy};
use crate::error::Result;
use crate::key_filter::KeyFilter;
use crate::schema_cache::schema_of;
use crate::spool::{Spool, each};

/// The last version that has written a row in each way.
#[derive(Default)]
struct Writes {
    inserted: Option<Version>,
    deleted: Option<Version>,
    updated: Vec<(String, Version)>,
    /// The values of the last write, as JSON.
    newest: Option<String>,
    /// The last version that has changed each field by an amount, which is spelled in SQL.
    amounts: HashMap<(usize, String), Version>,
}

/// The later writes to the rows that a repair may change.
pub struct LaterWrites {
    wanted: KeyFilter,
    rows: HashMap<RowId, Writes>,
    reused: ReusedKeys,
    /// The names that renamed tables have in the repair's changes.
    aliases: HashMap<String, String>,
    /// False while changes are read only for their reused keys.
    records_writes: bool,
    /// True if the repair changes only counters, so that no other conflict stops a second run.
    records_amounts: bool,
}

impl LaterWrites {
    /// Reads the writes from the base to our side, for a repair's changes and increments. They come
    /// from the log if the scope asks for that and it is retained, and otherwise from the `net` changes.
    pub fn read(
        [changes, increments]: [&Spool; 2],
        [base, ours, theirs]: [&Snapshot; 3],
        net: &Spool,
        schemas: &Schemas,
        scope: &Scope,
    ) -> Result<Option<LaterWrites>> {
        if base.version() == ours.version() {
            return Ok(None);
        }
        let mut writes = LaterWrites {
            wanted: KeyFilter::with_capacity(2 * changes.rows() + increments.rows()),
            rows: HashMap::new(),
            reused: ReusedKeys::new(theirs, &schemas.theirs, &Default::default())?,
            aliases: HashMap::new(),
            records_writes: false,
            records_amounts: changes.rows() == 0 && !scope.is_confirmed,
        };
        for spool in [changes, increments] {
            spool.for_each(&mut |header, change| {
                writes.wanted.insert(&(header.name, change.key(&header)));
                for parent in writes.reused.parents(&header, &change) {
                    writes.wanted.insert(&parent);
                }
            })?;
        }
        writes.follow_renames(&schemas.theirs, &schemas.base);
        if scope.is_revert && scope.table.is_some() {
            // The reverted versions may have deleted a parent row that is not selected.
            writes.add_all(&recent_changes(theirs, base)?.0, &schemas.base, base.version())?;
        }
        writes.records_writes = scope.checks_each_version;
        let is_logged = writes.add_log(base, ours)?;
        if !is_logged {
            writes.follow_renames(&schemas.base, &schemas.ours);
        }
        if !is_logged || !scope.checks_each_version {
            writes.records_writes = true;
            writes.add_all(net, &schemas.ours, ours.version())?;
        }
        Ok(Some(writes))
    }

    fn follow_renames(&mut self, before: &Schema, after: &Schema) {
        let pairs = match_tables(before, after).into_iter().filter_map(|pair| pair.old.zip(pair.new));
        let names =
            pairs.map(|(old, new)| (new.name.clone(), self.aliases.get(&old.name).unwrap_or(&old.name).clone()));
        self.aliases = names.filter(|(name, alias)| name != alias).collect();
    }

    fn add_all(&mut self, changes: &Spool, schema: &Schema, version: Version) -> Result<()> {
        changes.pieces().try_for_each(|piece| self.add(&changes.read(piece)?, schema, version))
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
            let previous = std::mem::replace(&mut schema, schema_of(&after)?);
            self.follow_renames(&previous, &schema);
            difference_in_pieces(&before, &after)?.1.try_for_each(|piece| self.add(&piece?, &schema, entry.version))?;
        }
        Ok(true)
    }

    fn add(&mut self, changeset: &[u8], schema: &Schema, version: Version) -> Result<()> {
        each(changeset, |header, change| {
            let key = change.key(&header);
            // A table that is rebuilt in several transactions gets its old name by a rename.
            for name in self.aliases.get(header.name).map(String::as_str).into_iter().chain([header.name]) {
                if !self.wanted.may_contain(&(name, &key)) {
                    continue;
                }
                let id = (name.to_owned(), key.clone());
                self.reused.add(&id, &change, version);
                if !self.records_writes {
                    continue;
                }
                let (writes, names) = (self.rows.entry(id).or_default(), columns(schema, &header));
                if let (Some(old), Some(new), true) = (change.old, change.new, self.records_amounts) {
                    let amounts = old.fields().zip(new.fields()).map(|(old, new)| difference(old, new));
                    writes.amounts.extend(spelled(amounts).map(|amount| (amount, version)));
                }
                writes.newest = row(Target::of(&header).table, &names, &header, &change).new;
                match change.op {
                    Op::Insert => writes.inserted = Some(version),
                    Op::Delete => writes.deleted = Some(version),
                    Op::Update => written(&names, &change).for_each(|name| {
                        writes.updated.retain(|(known, _)| known != name);
                        writes.updated.push((name.clone(), version));
                    }),
                }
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
        if !self.rows.is_empty() || !self.reused.is_empty() {
            *changes = changes.rewritten(&mut |out, header, change| {
                let conflict = self
                    .conflict(&header, &change, are_increments, schemas)
                    .or_else(|| self.reuse(&header, &change, are_increments, schemas));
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

    /// Returns a conflict if a change would reach, or refer to, a row that has taken another's key.
    fn reuse(
        &self,
        header: &TableHeader<'_>,
        change: &Change<'_>,
        is_increment: bool,
        schemas: &Schemas,
    ) -> Option<Conflict> {
        let table = schemas.theirs.table(header.name).filter(|table| table.kind == TableKind::Ordinary)?;
        let own = self.reused.reused_by(&(header.name.to_owned(), change.key(header)));
        let (kind, reason) = match own.filter(|_| change.op == Op::Update && !table.key.is_empty()) {
            Some(version) => (Kind::Both, format!("its key was used again by version {version}")),
            None => self.reused.parents(header, change).filter(|_| !is_increment).find_map(|parent| {
                let version = self.reused.reused_by(&parent)?;
                Some((Kind::ForeignKey, format!("its parent's id in {} was used again by version {version}", parent.0)))
            })?,
        };
        let described = row(header.name, &columns(&schemas.theirs, header), header, change);
        Some(Conflict { reason: Some(reason), ..Conflict::of_change(kind, described, None) })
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
        } else if is_increment {
            let version = spelled(change.new?.values()).find_map(|amount| writes.amounts.get(&amount))?;
            format!(
                "version {version} has added this amount already. If that was no undo, confirm with --yes or 'several'"
            )
        } else {
            let both = Vec::from_iter(writes.updated.iter().filter(|(name, _)| touches(name)));
            let names = Vec::from_iter(both.iter().map(|(name, _)| format!("{}.{name}", table.name)));
            format!("{} changed again by version {}", names.join(", "), both.last()?.1)
        };
        Some(Conflict { reason: Some(reason), ..Conflict::of_change(Kind::Both, described, writes.newest.clone()) })
    }
}

fn spelled<'v>(amounts: impl Iterator<Item = Option<Value<'v>>>) -> impl Iterator<Item = (usize, String)> {
    amounts.enumerate().filter_map(|(field, amount)| Some((field, sql_literal(&amount?))))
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
