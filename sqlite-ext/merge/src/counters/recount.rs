//! Recomputes counters after all rows are merged, and reports those that cannot be recomputed.

use std::collections::{BTreeSet, HashMap, HashSet};

use maniac_base::Value;
use maniac_history::JsonObject;
use maniac_sqlite_format::quote_identifier;
use maniac_sqlite_host::private_connection::to_snapshot;
use maniac_sqlite_host::{ForeignKey, base_value, is_constraint, is_refusal, sql_value};
use maniac_store::Snapshot;
use rusqlite::types::ToSqlOutput;
use rusqlite::{Connection, ErrorCode, params_from_iter};

use super::counter::{Counter, Method};
use super::tally::{Count, Tally, is_same};
use crate::conflict::{Conflict, Kind, Policy, object_key};
use crate::error::Result;

/// The numbers of two states. The others are the base (0) and theirs (2).
const OURS: usize = 1;
const MERGED: usize = 3;

/// A counter that may have to be recomputed.
pub struct Recount {
    pub(super) counter: Counter,
    /// Its definitions in the base, in ours and in theirs.
    sides: [Option<Counter>; 3],
    /// True if the differences of both sides are added.
    pub adds: bool,
    /// True if the changes of the two sides are not independent.
    is_due: bool,
}

impl Recount {
    /// Returns `None` if the merge drops the counter, or if it does not depend on other rows.
    pub(super) fn new(sides: [Option<Counter>; 3], edited: [&HashSet<String>; 2], adds: bool) -> Option<Recount> {
        let [base, ours, theirs] = &sides;
        let counter = if theirs == base { ours } else { theirs }.clone().filter(|found| !found.sources.is_empty())?;
        let [here, there] = edited.map(|tables| counter.sources.iter().any(|source| tables.contains(source)));
        let has_missed_rows = here && theirs != base || there && ours != base;
        let is_due = counter.has_queries && here && there
            || has_missed_rows && (ours != theirs || counter.method != Method::Unknown);
        Some(Recount { counter, sides, adds, is_due })
    }

    /// Notes a row that both sides have changed. For each side, `updated` has the lower-case
    /// columns of its update, or `None` if it has inserted or deleted the row.
    pub fn note_shared_row(&mut self, table: &str, updated: &[Option<Vec<String>>; 2]) {
        let counter = &self.counter;
        let is_read = |columns: &Vec<String>| columns.iter().any(|column| counter.names.contains(column));
        let is_source = counter.sources.contains(&table.to_ascii_lowercase());
        let is_own = counter.table.eq_ignore_ascii_case(table) && counter.method != Method::Unknown;
        self.is_due |= is_source && updated.iter().flatten().all(is_read) || is_own && updated.contains(&None);
    }

    /// Returns true if the result does not depend on the merged value. A sum that counts one
    /// deletion twice is then not written first, where it could violate a CHECK constraint.
    pub(super) fn supplies_values(&self) -> bool {
        self.is_due
            && self.sides.iter().all(|side| side.as_ref() == Some(&self.counter))
            && matches!(self.counter.method, Method::Increments { is_reversible: true, .. } | Method::Formula(_))
    }
}

/// Runs the recounts of a merge in its transaction.
pub struct Recounter<'r> {
    pub db: &'r Connection,
    /// The base, ours and theirs.
    pub states: [&'r Snapshot; 3],
    /// The new ids of our rows, by table and old id.
    pub new_ids: HashMap<(&'r str, i64), i64>,
    pub policy: Policy,
}

impl Recounter<'_> {
    /// Corrects the counters, given the conflicts so far. Returns those that may still be wrong.
    pub fn run(&self, recounts: &[Recount], resolved: &[Conflict]) -> Result<Vec<Conflict>> {
        let affected = self.affected_tables(if recounts.is_empty() { &[] } else { resolved })?;
        let is_affected = |Counter { table, sources, method, .. }: &Counter| match method {
            Method::Unknown => resolved.iter().any(|one| one.kind != Kind::Both) && !sources.is_disjoint(&affected),
            _ => affected.contains(&table.to_ascii_lowercase()) || !sources.is_disjoint(&affected),
        };
        let mut due: Vec<bool> = recounts.iter().map(|one| one.is_due || is_affected(&one.counter)).collect();
        let mut conflicts = vec![Vec::new(); recounts.len()];
        // A counter may add up another one, so a correction can make further recounts due.
        for n in (0..recounts.len()).flat_map(|_| 0..recounts.len()) {
            if std::mem::take(&mut due[n]) && self.recount(&recounts[n], &mut conflicts[n])? {
                let Counter { table, column, .. } = &recounts[n].counter;
                for (other, Recount { counter, .. }) in recounts.iter().enumerate().filter(|(other, _)| *other != n) {
                    due[other] |=
                        counter.sources.contains(&table.to_ascii_lowercase()) && counter.names.contains(column);
                }
            }
        }
        Ok(conflicts.concat())
    }

    /// Returns the tables with conflicts, and those that a resolution can reach by foreign keys.
    fn affected_tables(&self, resolved: &[Conflict]) -> rusqlite::Result<BTreeSet<String>> {
        let mut tables: BTreeSet<_> = resolved.iter().map(|conflict| conflict.table.to_ascii_lowercase()).collect();
        if tables.contains("sqlite_schema") {
            let mut all = self.db.prepare("SELECT lower(name) FROM main.sqlite_master")?;
            return all.query_map([], |row| row.get(0))?.collect();
        }
        let keys = if tables.is_empty() { Vec::new() } else { ForeignKey::all(self.db, "main")? };
        let links =
            Vec::from_iter(keys.iter().map(|key| [&key.child, &key.parent].map(|name| name.to_ascii_lowercase())));
        while let Some(link) = links.iter().find(|[child, parent]| tables.contains(child) != tables.contains(parent)) {
            tables.extend(link.clone());
        }
        Ok(tables)
    }

    /// Replaces the counter's conflicts, and returns true if a value has changed.
    fn recount(&self, recount: &Recount, conflicts: &mut Vec<Conflict>) -> Result<bool> {
        let counter = &recount.counter;
        let columns = format!("{}, stored, recomputed, state", counter.key_aliases());
        let counts = counts_table(counter);
        self.db.execute_batch(&format!("CREATE TABLE IF NOT EXISTS {counts}({columns})"))?;
        let mut is_read = [false; 3];
        if self.load(self.db, counter, MERGED)? {
            for (state, side) in recount.sides.iter().enumerate() {
                if let Some(side) = side.as_ref().filter(|side| side.key.len() == counter.key.len()) {
                    is_read[state] = self.load(&to_snapshot(self.states[state])?, side, state)?;
                }
            }
        }
        conflicts.clear();
        let is_possible = (OURS..MERGED).all(|state| is_read[state] || recount.sides[state].is_none());
        let has_changed = is_possible && self.correct(recount, is_read == [true; 3], conflicts)?;
        if !is_possible {
            conflicts.push(self.conflict(
                counter,
                object_key("column", &counter.column),
                "its triggers cannot be repeated",
            ));
        }
        match self.db.execute_batch(&format!("DELETE FROM {counts}; DROP TABLE {counts}")) {
            // SQLite drops no table while the calling statement reads one.
            Err(error) if error.sqlite_error_code() != Some(ErrorCode::DatabaseLocked) => Err(error.into()),
            _ => Ok(has_changed),
        }
    }

    /// Copies the counts of one state. Returns false if there is no query, or SQLite refuses it.
    fn load(&self, from: &Connection, counter: &Counter, state: usize) -> rusqlite::Result<bool> {
        let (Some(sql), width) = (counter.query(), counter.key.len() + 2) else { return Ok(false) };
        let mut insert = self.db.prepare(&format!(
            "INSERT INTO {} VALUES ({}{state})",
            counts_table(counter),
            "?, ".repeat(width)
        ))?;
        let mut copy = || {
            let mut query = from.prepare(&sql)?;
            let mut rows = query.query([])?;
            while let Some(row) = rows.next()? {
                let mut values = Vec::from_iter((0..width).map(|n| ToSqlOutput::Borrowed(row.get_ref_unwrap(n))));
                if state == OURS
                    && let Some(id) = row.get(0).ok().and_then(|id| self.new_ids.get(&(&counter.table, id)))
                {
                    values[0] = (*id).into();
                }
                insert.execute(params_from_iter(values))?;
            }
            Ok(true)
        };
        copy().or_else(|error| if is_refusal(&error) { Ok(false) } else { Err(error) })
    }

    fn correct(&self, recount: &Recount, is_complete: bool, conflicts: &mut Vec<Conflict>) -> Result<bool> {
        let (counter, width) = (&recount.counter, recount.counter.key.len());
        let mut update = self.db.prepare(&format!(
            "UPDATE OR ABORT main.{} SET {} = ? WHERE ({}) = ({})",
            quote_identifier(&counter.table),
            quote_identifier(&counter.column),
            counter.key_sql(),
            vec!["?"; width].join(", ")
        ))?;
        let mut query = self.db.prepare(&format!(
            "SELECT * FROM {} ORDER BY {}, state",
            counts_table(counter),
            counter.key_aliases()
        ))?;
        let (mut rows, mut previous, mut has_changed) = (query.query([])?, Vec::new(), false);
        let mut sides: [Option<Count>; 3] = Default::default();
        while let Some(row) = rows.next()? {
            let value = |n| base_value(row.get_ref_unwrap(n)).into_owned();
            let (key, count) =
                (Vec::from_iter((0..width).map(value)), Count { stored: value(width), recomputed: value(width + 1) });
            if std::mem::replace(&mut previous, key.clone()) != key {
                sides = Default::default();
            }
            if let Some(side) = sides.get_mut(usize::from(row.get::<_, u8>(width + 2)?)) {
                *side = Some(count);
                continue;
            }
            let tally = Tally { sides: std::mem::take(&mut sides), merged: count, is_complete };
            let cause = match tally.value(&counter.method, (!recount.adds).then_some(self.policy)) {
                Some(right) if is_same(&right, &tally.merged.stored) => continue,
                Some(right) => {
                    match update.execute(params_from_iter([&right].into_iter().chain(&key).map(sql_value))) {
                        Err(error) if is_constraint(&error) => format!("the right value is refused ({error})"),
                        updated => {
                            has_changed |= updated? > 0;
                            continue;
                        }
                    }
                }
                None => "the remaining rows do not explain its value".to_owned(),
            };
            let stored = |count: Count| json(std::slice::from_ref(&counter.column), &[count.stored]);
            let [old, current, new] = tally.sides.map(|side| side.map(stored));
            conflicts.push(Conflict { old, new, current, ..self.conflict(counter, json(&counter.key, &key), &cause) });
        }
        Ok(has_changed)
    }

    fn conflict(&self, Counter { table, column, .. }: &Counter, key: String, cause: &str) -> Conflict {
        let reason = format!(
            "the counter {table}.{column} may be wrong, because the branches' changes overlap and {cause}; recompute it \
             after the merge"
        );
        Conflict { resolution: self.policy.resolution(), ..Conflict::new(Kind::Counter, table, key, Some(reason)) }
    }
}

/// Returns the table for the counts of all states. Its columns depend on the length of the key.
fn counts_table(counter: &Counter) -> String {
    format!("temp.maniac_counts_{}", counter.key.len())
}

fn json(names: &[String], values: &[Value<'_>]) -> String {
    let mut object = JsonObject::default();
    names.iter().zip(values).for_each(|(name, value)| object.add(name, value));
    object.finish()
}
