//! Derives the rows of the upgraded base, by attributing each difference to one side's edits.

use std::collections::HashSet;

use maniac_base::Value;

use super::aggregates::{doubtful, is_stale};
use super::edits::{Action, Edit, Source, Tie};
use super::generated::{Generated, is_referenced};
use super::row::{Cell, Row, encoded};
use super::side::{OURS, THEIRS};
use super::table::{Comparison, Versions};
use super::values::SharedRow;
use crate::conflict::{Conflict, Kind};
use crate::error::Result;

pub const UNATTRIBUTED: &str = "the upgrade gave different results, and the edits of neither side alone explain them";
const STALE: &str =
    "the upgrade may have computed these values from rows that the other side has edited; a policy keeps them";
const CREATED_TWICE: &str = "the upgrade may have created this row under another key on each side; a policy keeps both";

pub struct Attribution<'e> {
    pub table: &'e Comparison<'e>,
    pub generated: Generated,
    /// The side that loses a conflict. The base gets its values, so that they count as unchanged.
    pub loser: usize,
    pub conflicts: &'e mut Vec<Conflict>,
}

impl<'e> Attribution<'e> {
    /// Returns the rows of the upgraded base for a key. Only a table without a key can have two.
    pub fn base_rows(&mut self, key: &[Cell], versions: &Versions<'e>) -> Result<Vec<Row>> {
        if !self.table.evidence.lookup_ids.of(&self.table.layout.table).is_empty() {
            // A value that only one side has stays, because merged rows may refer to it.
            let [Some(ours), Some(theirs)] = &versions.upgraded else { return Ok(Vec::new()) };
            return Ok(vec![self.shared(key, versions, [ours, theirs])?]);
        }
        let is_twin = self.generated.twins.iter().any(|twins| twins.contains(&encoded(key)));
        let is_numbered = versions.base.is_none() && self.generated.has_new_keys(self.table);
        if is_twin || is_numbered && !self.generated.are_alike(versions) {
            return self.numbered(key, versions);
        }
        let row = match &versions.upgraded {
            [None, None] => self.deleted_twice(versions),
            [Some(ours), Some(theirs)] if self.is_inserted_twice(versions, [ours, theirs]) => None,
            [Some(ours), Some(theirs)] => Some(self.shared(key, versions, [ours, theirs])?),
            [Some(row), None] => self.single(key, versions, OURS, row)?,
            [None, Some(row)] => self.single(key, versions, THEIRS, row)?,
        };
        Ok(Vec::from_iter(row))
    }

    /// Counters need the row to know that both sides have deleted the same one.
    fn deleted_twice(&self, versions: &Versions<'e>) -> Option<Row> {
        let (base, layout) = (versions.base.as_ref()?, self.table.layout.clone());
        let values = layout.columns.iter().map(|name| base.get(name).cloned().unwrap_or(Value::Integer(0))).collect();
        (versions.has(OURS, &Action::Delete) && versions.has(THEIRS, &Action::Delete)).then_some(Row { layout, values })
    }

    fn is_inserted_twice(&self, versions: &Versions<'e>, rows: [&Row; 2]) -> bool {
        let inserted = [OURS, THEIRS].map(|side| versions.has(side, &Action::Insert));
        if versions.base.is_some() {
            return false;
        } else if self.generated.are_alike(versions) {
            let is_mixed = self.table.evidence.sides.iter().any(|side| side.is_mixed);
            return inserted == [true; 2] && self.table.old_layout.is_some() && !is_mixed;
        }
        let is_new = |side: usize| {
            let related = self.table.related(side, rows[side], Source::Derived);
            let strongest = related.iter().map(|(edit, tie)| (*tie, edit.action == Action::Insert)).max();
            strongest.is_some_and(|(_, is_insert)| is_insert)
        };
        inserted.contains(&true) || is_new(OURS) && is_new(THEIRS) && !self.may_continue(rows[OURS])
    }

    /// Returns true if a side has updated a row with this key, which this row may continue.
    fn may_continue(&self, row: &Row) -> bool {
        let related = [OURS, THEIRS].into_iter().flat_map(|side| self.table.related(side, row, Source::Derived));
        related
            .filter(|(edit, _)| edit.row.key() == row.key())
            .any(|(edit, _)| matches!(edit.action, Action::Update(_)))
    }

    fn shared(&mut self, key: &[Cell], versions: &Versions<'e>, rows: [&Row; 2]) -> Result<Row> {
        let (table, heads) = (self.table, self.table.heads(key)?);
        let (our_head, causes) = (heads[OURS].as_ref(), table.causes(versions));
        let shared = SharedRow { table, generated: &self.generated, versions, rows, our_head, causes };
        let (mut base, mut unknown) = (heads[self.loser].as_ref().unwrap_or(rows[self.loser]).clone(), Vec::new());
        for (n, value) in base.values.iter_mut().enumerate() {
            let [ours, theirs] = heads.each_ref().map(|head| head.as_ref().map(|head| &head.values[n]));
            match shared.hidden_edit(n)?.or_else(|| shared.base_value(n)) {
                Some(known) => *value = known,
                None if ours == theirs && rows[OURS].values[n] != rows[THEIRS].values[n] => {}
                None => unknown.push(n),
            }
        }
        if !unknown.is_empty() {
            self.report(&heads, &unknown, UNATTRIBUTED);
        }
        Ok(base)
    }

    /// Decides about a row that only one side has after its upgrade.
    fn single(&mut self, key: &[Cell], versions: &Versions<'e>, side: usize, row: &Row) -> Result<Option<Row>> {
        match self.is_in_base(versions, side, row, versions.source()) {
            Some(false) => {
                if is_stale(self.table, &self.generated, side, row) {
                    self.report_rows(&self.table.heads(key)?, STALE);
                }
                return Ok(None);
            }
            Some(true) if versions.edits[side].is_empty() => return Ok(Some(row.clone())),
            Some(true) => {}
            None => return self.undecided(key),
        }
        // The merge must see an update beside the deletion.
        let mut base = row.clone();
        for (name, value) in row.layout.columns.iter().zip(&mut base.values) {
            if let Some((old, _)) = versions.edited(side, name).filter(|(_, new)| *new == value) {
                *value = old.clone();
            }
        }
        if base == *row { self.undecided(key) } else { Ok(Some(base)) }
    }

    /// Lists the values that may be aggregates of both sides' edits, unless their rows are listed.
    pub fn report_aggregates(&mut self) -> Result<()> {
        let own = self.conflicts.iter().filter(|conflict| conflict.table == self.table.layout.table);
        let mut listed: HashSet<_> = own.map(|conflict| conflict.key.clone()).collect();
        for (key, columns) in doubtful(self.table, &self.generated)? {
            let heads = self.table.heads(&key)?;
            if let [Some(row), Some(_)] = &heads
                && listed.insert(row.json(row.layout.key.iter().copied()))
            {
                self.report(&heads, &columns, STALE);
            }
        }
        Ok(())
    }

    /// Returns true if the other side's edits have removed a row, and false if this side's edits
    /// have caused it.
    fn is_in_base(&self, versions: &Versions<'e>, side: usize, row: &Row, source: Source) -> Option<bool> {
        let [own, other] = [side, 1 - side].map(|side| self.table.related(side, row, source));
        // An edit of a row with the same key weighs more than one of a row that this row refers to.
        let strongest = |related: &[(&Edit, Tie)], action: Option<Action>| {
            let close = related
                .iter()
                .filter(|(edit, tie)| *tie > Tie::Loose && action.as_ref().is_none_or(|action| edit.action == *action));
            close.map(|(edit, tie)| (source != Source::Numbered && edit.row.key() == row.key(), *tie)).max()
        };
        let (inserted, deleted) = (strongest(&own, Some(Action::Insert)), strongest(&other, Some(Action::Delete)));
        if versions.has(1 - side, &Action::Delete) && !versions.has(side, &Action::Insert) {
            return Some(true);
        } else if versions.has(side, &Action::Insert) && versions.base.is_none() {
            // An insert into a new table may be a backfill of a row that is gone.
            return (self.table.old_layout.is_some() || deleted.is_none()).then_some(false);
        } else if source != Source::Base
            && inserted > deleted
            && (deleted.is_none() || inserted == Some((true, Tie::Copy)))
        {
            return Some(false);
        } else if source != Source::Base && deleted > strongest(&own, None) {
            return Some(true);
        }
        let is_edited = |side: usize, related: &[_]| !related.is_empty() || !versions.edits[side].is_empty();
        let (here, there) = (is_edited(side, &own), is_edited(1 - side, &other));
        (here != there).then_some(there)
    }

    /// Decides about the rows under a key that each upgrade has assigned by itself. Of two twins,
    /// the base has ours, so that the merge replaces it with theirs.
    fn numbered(&mut self, key: &[Cell], versions: &Versions<'e>) -> Result<Vec<Row>> {
        let (heads, is_keyless, mut rows) = (self.table.heads(key)?, self.table.layout.is_keyless(), Vec::new());
        for side in [OURS, THEIRS] {
            let Some(row) = &versions.upgraded[side] else { continue };
            let is_twin = self.generated.twins[side].contains(&encoded(key));
            let is_in_base =
                if is_twin { Some(side == OURS) } else { self.is_in_base(versions, side, row, Source::Numbered) };
            let Some(is_in_base) = is_in_base else { return Ok(Vec::from_iter(self.undecided(key)?)) };
            // The planner finds a row without a key again, and moves its change along.
            let is_changed = heads[side].as_ref() != Some(row) && !is_keyless;
            if is_in_base
                && (is_changed || versions.has(side, &Action::Insert) || is_referenced(self.table, side, row)?)
            {
                let rows = [OURS, THEIRS].map(|of| (of == side).then(|| heads[side].as_ref().unwrap_or(row).clone()));
                self.report_rows(&rows, CREATED_TWICE);
            } else if is_in_base {
                rows.push(row.clone());
            }
        }
        if rows.len() > 1 && !is_keyless {
            self.report_rows(&heads, UNATTRIBUTED);
            rows.remove(1 - self.loser);
        }
        Ok(rows)
    }

    fn undecided(&mut self, key: &[Cell]) -> Result<Option<Row>> {
        let mut heads = self.table.heads(key)?;
        if heads[OURS] != heads[THEIRS] {
            self.report_rows(&heads, UNATTRIBUTED);
        }
        Ok(heads[self.loser].take())
    }

    pub fn report_rows(&mut self, rows: &[Option<Row>; 2], reason: &str) {
        self.report(rows, &Vec::from_iter(0..self.table.layout.columns.len()), reason);
    }

    fn report(&mut self, rows: &[Option<Row>; 2], columns: &[usize], reason: &str) {
        let Some(row) = rows.iter().flatten().next() else { return };
        let [current, new] = rows.each_ref().map(|row| row.as_ref().map(|row| row.json(columns.iter().copied())));
        let key = row.json(row.layout.key.iter().copied());
        self.conflicts.push(Conflict {
            current,
            new,
            ..Conflict::new(Kind::Both, &row.layout.table, key, Some(reason.into()))
        });
    }
}
