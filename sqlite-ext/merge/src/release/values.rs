//! Derives the value that a column would have in the upgraded base.

use maniac_base::Value;
use maniac_changeset::Target;

use super::edits::{Edit, Tie};
use super::generated::{Generated, look_generated};
use super::row::{Cell, Layout, Row};
use super::side::{OURS, THEIRS};
use super::table::{Comparison, Versions};
use crate::error::Result;
use crate::rules::Rule;

/// Shorter texts and smaller numbers are too often equal by chance.
const MIN_DISTINCTIVE_BYTES: usize = 3;
const MIN_DISTINCTIVE_NUMBER: f64 = 100.0;
const MIN_SECRET_BYTES: usize = 16;

/// A row that both upgrades have produced.
pub struct SharedRow<'r> {
    pub table: &'r Comparison<'r>,
    pub generated: &'r Generated,
    pub versions: &'r Versions<'r>,
    pub rows: [&'r Row; 2],
    pub our_head: Option<&'r Row>,
    pub causes: [Vec<&'r Edit>; 2],
}

impl SharedRow<'_> {
    /// Returns `None` if the evidence does not show which side has changed the value.
    pub fn base_value(&self, n: usize) -> Option<Cell> {
        let (layout, evidence) = (&self.table.layout, self.table.evidence);
        let (name, values) = (&layout.columns[n], self.rows.map(|row| &row.values[n]));
        let (is_equal, is_mixed) = (values[OURS] == values[THEIRS], evidence.sides.iter().any(|side| side.is_mixed));
        if let Some(value) =
            self.unconverted(name, values).filter(|value| !(is_equal && is_mixed) || *value == values[OURS])
        {
            return Some(value.clone());
        }
        let follows = [OURS, THEIRS].map(|side| self.follows_edit(side, name, values));
        if is_equal {
            // Equal increments would count as one.
            let is_sum = evidence.rules.of_column(&layout.table, name) == Some(&Rule::Sum);
            let is_counted_twice = is_sum && self.may_be_lost(OURS, name) && self.may_be_lost(THEIRS, name);
            return (!is_counted_twice).then(|| values[OURS].clone());
        }
        let is_generated = (self.generated.columns.contains(&n) || self.is_seed(values))
            && look_generated(values[OURS], values[THEIRS]);
        let changed = match (follows, self.causes.each_ref().map(|causes| !causes.is_empty())) {
            ([true, false], _) => OURS,
            ([false, true], _) => THEIRS,
            // Their time or random value stays, unless we have replaced ours since.
            _ if is_generated && self.our_head.is_none_or(|head| head.values[n] != *values[OURS]) => OURS,
            _ if is_generated => THEIRS,
            // Any edit may have reached a column that depends on other rows.
            _ if self.generated.joined.contains(&n) && self.table.evidence.is_edited_twice() => return None,
            _ if self.is_converted_edit(OURS, name) => OURS,
            _ if self.is_converted_edit(THEIRS, name) => THEIRS,
            (_, [true, false]) if !self.converts_alone(THEIRS, name) => OURS,
            (_, [false, true]) if !self.converts_alone(OURS, name) => THEIRS,
            (_, [false, false]) => [OURS, THEIRS]
                .into_iter()
                .find(|side| self.converts_alone(*side, name) && evidence.sides[1 - side].edits.all.is_empty())?,
            _ => return None,
        };
        // The upgrade may have looked the value up in a row that the other side has changed.
        let is_edit = self.versions.edits[changed].iter().any(|edit| edit.row.values.contains(values[changed]));
        let is_stale = !is_generated && !is_edit && evidence.sides[1 - changed].edits.has_removed(values[changed]);
        (!is_stale).then(|| values[1 - changed].clone())
    }

    /// An upgrade may have moved our edited value to a new table, under an id that means another
    /// row on their side. Returns an id that neither side has then, so that both count as changed.
    pub fn hidden_edit(&self, n: usize) -> Result<Option<Cell>> {
        let (layout, evidence, key) = (&self.table.layout, self.table.evidence, &self.rows[OURS].values[n..=n]);
        if let (Some(table), [Value::Integer(id)]) = (&layout.parents[n], key)
            && key[0] == self.rows[THEIRS].values[n]
            && !layout.key.contains(&n)
            && !evidence.lasting.contains(&table.to_ascii_lowercase())
            && self.may_be_lost(OURS, &layout.columns[n])
            && let Some(parent) = Layout::new(evidence.schema, Target { table, null_key: false }, &[])
            && parent.key.len() == 1
        {
            let [ours, theirs] = evidence.sides.each_ref().map(|side| parent.read(&side.upgraded, key));
            return Ok((ours? != theirs?).then_some(Value::Integer(!id)));
        }
        Ok(None)
    }

    /// Returns the value before all edits, if neither upgrade has changed the column in this row.
    fn unconverted(&self, name: &str, values: [&Cell; 2]) -> Option<&Cell> {
        let edited = [OURS, THEIRS].map(|side| self.versions.edited(side, name));
        let first = edited.iter().flatten().map(|(old, _)| *old).next();
        let base = first.or_else(|| self.versions.base.as_ref()?.get(name))?;
        [OURS, THEIRS]
            .into_iter()
            .all(|side| edited[side].unwrap_or((base, base)) == (base, values[side]))
            .then_some(base)
    }

    /// Returns true if the upgrade has created this row without any tie to edited rows.
    fn is_seed(&self, values: [&Cell; 2]) -> bool {
        let (layout, sides) = (&self.table.layout, &self.table.evidence.sides);
        self.versions.base.is_none()
            && self.causes.iter().all(Vec::is_empty)
            && !(0..layout.columns.len()).any(|n| layout.is_reference(n))
            && values.iter().all(|value| value.bytes() >= MIN_SECRET_BYTES)
            && !sides.iter().zip(values).any(|(side, value)| side.edits.has_value(value))
    }

    /// Returns true if a side has edited this value, and the other one has only edited rows that
    /// refer to its row.
    fn is_converted_edit(&self, side: usize, name: &str) -> bool {
        let others = self.table.related(1 - side, self.rows[side], self.versions.source());
        self.versions.edited(side, name).is_some()
            && self.versions.edits[1 - side].is_empty()
            && others.iter().all(|(_, tie)| *tie == Tie::Loose)
            && self.table.evidence.sides[1 - side]
                .converted
                .contains_key(&(self.table.layout.table.clone(), name.into()))
            && !self.converts_alone(1 - side, name)
    }

    /// Returns true if only one side's upgrade has written the column, so that it may hide an edit.
    fn converts_alone(&self, side: usize, name: &str) -> bool {
        let (column, sides) = ((self.table.layout.table.clone(), name.to_owned()), &self.table.evidence.sides);
        let other = &sides[1 - side];
        sides[side].converted.contains_key(&column)
            && !(other.is_mixed || other.converted.contains_key(&column) || other.refilled.contains_key(&column.0))
    }

    /// Returns true if an edited column is this one or is gone, so that it may live on only here.
    fn is_predecessor(&self, edit: &Edit, edited: &str, name: &str) -> bool {
        let table = self.table.evidence.schema.table(&edit.row.layout.table);
        if edit.row.key() == self.rows[OURS].key() && self.rows[OURS].get(edited).is_some() {
            return edited == name;
        }
        table.is_none_or(|table| table.columns.iter().all(|column| column.name != edited))
    }

    fn may_be_lost(&self, side: usize, name: &str) -> bool {
        self.causes[side].iter().any(|edit| edit.updates().any(|(edited, ..)| self.is_predecessor(edit, edited, name)))
    }

    /// Returns true if the other side's value becomes this side's by one of its edits.
    fn follows_edit(&self, side: usize, name: &str, values: [&Cell; 2]) -> bool {
        let is_distinctive = |value: &Cell| {
            value.bytes() >= MIN_DISTINCTIVE_BYTES
                || number(value).is_some_and(|number| number.abs() >= MIN_DISTINCTIVE_NUMBER)
        };
        self.causes[side].iter().any(|edit| {
            edit.updates().any(|(edited, old, new)| {
                is_same_change([old, new], [values[1 - side], values[side]])
                    && (is_distinctive(old)
                        || is_distinctive(new)
                        || self.is_predecessor(edit, edited, name) && !self.may_be_lost(1 - side, name))
            })
        })
    }
}

fn number(value: &Cell) -> Option<f64> {
    match value {
        Value::Real(number) => Some(*number),
        value => value.as_integer().map(|number| number as f64),
    }
}

/// Returns true if two changes are equal apart from a unit, the letter case or surrounding text.
fn is_same_change(edit: [&Cell; 2], result: [&Cell; 2]) -> bool {
    let lower = |value: &Cell| value.as_str().map(str::to_lowercase);
    if edit == result {
        true
    } else if let ([Some(old), Some(new)], [Some(from), Some(to)]) = (edit.map(number), result.map(number)) {
        old * new != 0.0 && (from * new - to * old).abs() <= (from * new).abs() * f64::EPSILON
    } else if let ([Some(old), Some(new)], [Some(from), Some(to)]) = (edit.map(lower), result.map(lower)) {
        !old.is_empty() && from.contains(&old) && from.replace(&old, &new) == to
    } else {
        false
    }
}
