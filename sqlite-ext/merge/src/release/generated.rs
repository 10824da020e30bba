//! Finds what an upgrade has generated differently on each side: times, random values and new keys.

use std::collections::{HashMap, HashSet};

use maniac_base::Value;
use maniac_sqlite_format::quote_identifier;
use maniac_sqlite_host::sql_value;

use super::edits::{Action, Source, Tie};
use super::row::{Cell, Row, encoded};
use super::side::{OURS, THEIRS};
use super::table::{Comparison, Versions};
use crate::error::Result;

/// The fewest bytes of a date or a random token.
const MIN_TOKEN_BYTES: usize = 8;
/// Unix times and random numbers are larger than this.
const MIN_GENERATED_NUMBER: u64 = 1_000_000_000;

#[derive(Default)]
pub struct Generated {
    /// The columns that the upgrade fills from the clock or at random.
    pub columns: HashSet<usize>,
    /// The columns that the upgrade computes from other rows, as by a join.
    pub joined: HashSet<usize>,
    /// For each side, the keys of the rows that the other side has created under another key.
    pub twins: [HashSet<Vec<u8>>; 2],
}

/// Returns true if two values could come from the same clock or random generator.
pub fn look_generated(one: &Cell, other: &Cell) -> bool {
    match (one, other) {
        (Value::Integer(one), Value::Integer(other)) => {
            one.unsigned_abs().min(other.unsigned_abs()) > MIN_GENERATED_NUMBER
        }
        (Value::Real(one), Value::Real(other)) => one.min(*other) > 2_400_000.0, // Julian days
        (Value::Text(text), _) if !text.iter().all(|c| c.is_ascii_alphanumeric() || b" +-./:=_".contains(c)) => false,
        _ => one.bytes() >= MIN_TOKEN_BYTES && one.bytes() == other.bytes(),
    }
}

impl Generated {
    pub fn find(table: &Comparison<'_>) -> Result<Generated> {
        let (mut generated, layout) = (Generated::default(), &table.layout);
        let mut inherits_keys = !table.has_new_rowids();
        table.each_key(&mut |_, versions| generated.add_times(table, &versions))?;
        table.each_key(&mut |key, versions| {
            inherits_keys &= generated.are_alike(&versions) || is_inherited(table, key, &versions);
            Ok(())
        })?;
        let is_mixed = table.evidence.sides.iter().any(|side| side.is_mixed);
        let has_own_key = matches!(layout.key[..], [key] if layout.parents[key].is_none());
        if has_own_key && layout.columns.len() > 1 && (!inherits_keys || is_mixed) {
            generated.find_twins(table, is_mixed)?;
        }
        generated.classify_columns(table)?;
        Ok(generated)
    }

    /// Finds the random columns, which differ in every row that the upgrade has written, and the
    /// columns that differ in a row which no side has edited.
    fn classify_columns(&mut self, table: &Comparison<'_>) -> Result<()> {
        let (layout, sides) = (&table.layout, &table.evidence.sides);
        let (mut random, mut only_ours) = (vec![0; layout.columns.len()], 0);
        table.each_key(&mut |key, versions| {
            let is_same_row = versions.base.is_some() || !self.has_new_keys(table);
            let ([Some(ours), Some(theirs)], true) = (&versions.upgraded, is_same_row) else {
                only_ours += u64::from(versions.upgraded[OURS].is_some());
                return Ok(());
            };
            let is_edited = table.causes(&versions).iter().flatten().any(|edit| edit.row.key() == key);
            for (n, (ours, theirs)) in ours.values.iter().zip(&theirs.values).enumerate().filter(|(_, (a, b))| a != b) {
                let is_copy = sides[OURS].edits.has_value(ours) || sides[THEIRS].edits.has_value(theirs);
                random[n] += u64::from(look_generated(ours, theirs) && !is_copy);
                self.joined.extend((!is_edited).then_some(n));
            }
            Ok(())
        })?;
        for n in self.joined.iter().copied().filter(|n| random[*n] > 0) {
            let written = sides[OURS].converted.get(&(layout.table.clone(), layout.columns[n].clone()));
            if written.or(sides[OURS].refilled.get(&layout.table)).is_some_and(|rows| random[n] + only_ours >= *rows) {
                self.columns.insert(n);
            }
        }
        self.joined.retain(|n| !self.columns.contains(n));
        Ok(())
    }

    /// Returns true if the key of a derived row does not identify it on the other side.
    pub fn has_new_keys(&self, table: &Comparison<'_>) -> bool {
        table.has_new_rowids() || !self.twins[OURS].is_empty()
    }

    /// Adds the columns in which our row has the time of the upgrade, unless it had that before.
    fn add_times(&mut self, table: &Comparison<'_>, versions: &Versions<'_>) -> Result<()> {
        let Some(row) = &versions.upgraded[OURS] else { return Ok(()) };
        for (n, value) in row.values.iter().enumerate() {
            let is_shared = versions.upgraded[THEIRS].as_ref().is_some_and(|theirs| theirs.values[n] == *value);
            if is_shared || self.columns.contains(&n) || !table.evidence.sides[OURS].is_upgrade_time(value)? {
                continue;
            }
            let causes = table.causes(versions);
            let edited = causes.iter().flatten().flat_map(|edit| edit.rows());
            if !edited.chain(&versions.base).any(|earlier| earlier.values.contains(value)) {
                self.columns.insert(n);
            }
        }
        Ok(())
    }

    fn content(&self, row: &Row) -> Vec<u8> {
        let stable = (0..row.values.len()).filter(|n| !row.layout.key.contains(n) && !self.columns.contains(n));
        encoded(stable.map(|n| &row.values[n]))
    }

    /// Returns true if both sides' rows are equal apart from generated values.
    pub fn are_alike(&self, versions: &Versions<'_>) -> bool {
        let [ours, theirs] = versions.upgraded.each_ref().map(|row| row.as_ref().map(|row| self.content(row)));
        ours == theirs
    }

    fn find_twins(&mut self, table: &Comparison<'_>, is_mixed: bool) -> Result<()> {
        let mut unmatched: [HashMap<u64, Vec<Vec<u8>>>; 2] = Default::default();
        table.each_key(&mut |key, versions| {
            for side in [OURS, THEIRS] {
                let Some(row) = versions.upgraded[side].as_ref().filter(|_| !self.are_alike(&versions)) else {
                    continue;
                };
                let is_old = versions.base.is_some() && !versions.has(side, &Action::Delete);
                let is_copy_of = |side, action| {
                    let related = table.related(side, row, Source::Derived);
                    related
                        .iter()
                        .any(|(edit, tie)| edit.action == action && *tie == Tie::Copy && edit.row.key() == key)
                };
                if is_old
                    || is_edited_key(table, &key[0], &versions)
                    || !is_mixed && (versions.has(side, &Action::Insert) || is_copy_of(side, Action::Insert))
                {
                    continue;
                }
                let content = maniac_base::checksum(&self.content(row));
                match unmatched[1 - side].get_mut(&content).and_then(Vec::pop) {
                    Some(twin) => {
                        self.twins[1 - side].insert(twin);
                        self.twins[side].insert(encoded(key));
                    }
                    None => unmatched[side].entry(content).or_default().push(encoded(key)),
                }
            }
            Ok(())
        })
    }
}

/// Returns true if the upgrade has taken a key from an edited row, and has not generated it.
fn is_edited_key(table: &Comparison<'_>, key: &Cell, versions: &Versions<'_>) -> bool {
    if table.layout.is_keyless() || versions.edits.iter().any(|edits| !edits.is_empty()) {
        return false;
    }
    let mut updates = table.causes(versions).into_iter().flatten().flat_map(|edit| edit.updates());
    updates.any(|(_, old, new)| old == key || new == key)
        || key.bytes() > 0 && table.evidence.sides.iter().any(|side| side.edits.has_value(key))
}

/// Returns true if the difference at a key matches an edit of a row with the same key.
fn is_inherited(table: &Comparison<'_>, key: &[Cell], versions: &Versions<'_>) -> bool {
    let has = |side: usize, action| table.evidence.sides[side].edits.with_key(key).any(|edit| edit.action == action);
    let mut edits = table.evidence.sides.iter().flat_map(|side| side.edits.with_key(key));
    match &versions.upgraded {
        [Some(_), None] => has(OURS, Action::Insert) || has(THEIRS, Action::Delete),
        [None, Some(_)] => has(THEIRS, Action::Insert) || has(OURS, Action::Delete),
        _ => {
            has(OURS, Action::Insert) && has(THEIRS, Action::Insert)
                || edits.any(|edit| edit.updates().next().is_some())
        }
    }
}

/// Returns true if a side now has a row that refers to this one.
pub fn is_referenced(table: &Comparison<'_>, side: usize, row: &Row) -> Result<bool> {
    let key = row.layout.key[0];
    for reference in table.evidence.foreign_keys.iter().filter(|key| key.parent.eq_ignore_ascii_case(&row.layout.table))
    {
        let is_key = |to: &String| to.eq_ignore_ascii_case(&row.layout.columns[key]);
        for (from, _) in reference.columns.iter().filter(|(_, to)| to.as_ref().is_some_and(is_key)) {
            let sql =
                format!("SELECT 1 FROM {} WHERE {} = ?", quote_identifier(&reference.child), quote_identifier(from));
            if table.evidence.sides[side].head.prepare(&sql)?.exists([sql_value(&row.values[key])])? {
                return Ok(true);
            }
        }
    }
    Ok(false)
}
