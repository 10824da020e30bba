//! One table as the base had it, and as both upgrades have left it.

use std::collections::HashSet;
use std::rc::Rc;

use maniac_sqlite_format::Schema;
use maniac_sqlite_host::ForeignKey;
use rusqlite::Connection;

use super::edits::{Action, Edit, Source, Tie};
use super::row::{Cell, Layout, Row};
use super::side::{OURS, Side, THEIRS};
use crate::error::Result;
use crate::identity::ids::NewIds;
use crate::rules::Rules;
use crate::spool::Spool;

/// The inputs from which the upgraded base is derived.
pub struct Evidence<'e> {
    pub base: Connection,
    pub sides: [Side; 2],
    /// The rows in which the results of the two upgrades differ.
    pub differences: Spool,
    /// The schema of the new release.
    pub schema: &'e Schema,
    pub foreign_keys: Vec<ForeignKey>,
    /// The tables that the base and the new release have, in lower case.
    pub lasting: HashSet<String>,
    /// The moves of lookup rows, which `sides` include.
    pub lookup_ids: &'e NewIds,
    pub rules: Rules,
}

impl Evidence<'_> {
    /// Returns true if both sides have edited rows before their upgrades.
    pub fn is_edited_twice(&self) -> bool {
        self.sides.iter().all(|side| !side.edits.all.is_empty())
    }
}

pub struct Comparison<'e> {
    pub evidence: &'e Evidence<'e>,
    pub layout: Rc<Layout>,
    /// The table in the base, if its keys identify the same rows.
    pub old_layout: Option<Rc<Layout>>,
}

/// The rows that have one key.
pub struct Versions<'e> {
    pub base: Option<Row>,
    pub upgraded: [Option<Row>; 2],
    /// Each side's edits of this row before its last upgrade.
    pub edits: [Vec<&'e Edit>; 2],
}

impl Versions<'_> {
    pub fn has(&self, side: usize, action: &Action) -> bool {
        self.edits[side].iter().any(|edit| edit.action == *action)
    }

    pub fn source(&self) -> Source {
        if self.base.is_some() { Source::Base } else { Source::Derived }
    }

    /// Returns the first and the last value of a column that a side has edited.
    pub fn edited(&self, side: usize, column: &str) -> Option<(&Cell, &Cell)> {
        let mut updates = self.edits[side].iter().flat_map(|edit| edit.updates()).filter(|(name, ..)| *name == column);
        let first = updates.next()?;
        Some((first.1, updates.last().unwrap_or(first).2))
    }
}

impl<'e> Comparison<'e> {
    /// Returns true if the table has no key, and an upgrade may have changed its rowids.
    pub fn has_new_rowids(&self) -> bool {
        self.layout.is_keyless()
            && self.evidence.sides.iter().any(|side| side.refilled.contains_key(&self.layout.table))
    }

    fn owns(&self, Edit { row, .. }: &Edit) -> bool {
        row.layout.target() == self.layout.target() && row.layout.has_key_of(&self.layout) && !self.has_new_rowids()
    }

    pub fn versions(&self, key: &[Cell]) -> Result<Versions<'e>> {
        let Evidence { base, sides, .. } = self.evidence;
        let old_layout = self.old_layout.as_ref().filter(|_| !self.has_new_rowids());
        Ok(Versions {
            base: old_layout.map(|old| old.read(base, key)).transpose()?.flatten(),
            upgraded: [self.layout.read(&sides[OURS].upgraded, key)?, self.layout.read(&sides[THEIRS].upgraded, key)?],
            edits: sides.each_ref().map(|side| side.edits.with_key(key).filter(|edit| self.owns(edit)).collect()),
        })
    }

    pub fn heads(&self, key: &[Cell]) -> Result<[Option<Row>; 2]> {
        let [ours, theirs] = &self.evidence.sides;
        Ok([self.layout.read(&ours.head, key)?, self.layout.read(&theirs.head, key)?])
    }

    /// Visits the keys whose rows differ between the sides, or that both have edited alike.
    pub fn each_key(&self, visit: &mut dyn FnMut(&[Cell], Versions<'e>) -> Result<()>) -> Result<()> {
        self.layout.each_key(&self.evidence.differences, &mut |key| visit(key, self.versions(key)?))?;
        for edit in self.evidence.sides[OURS].edits.all.iter().filter(|edit| self.owns(edit)) {
            let (key, versions) = (edit.row.key(), self.versions(&edit.row.key())?);
            let is_first = std::ptr::eq(edit, versions.edits[OURS][0]);
            if is_first && versions.upgraded[OURS] == versions.upgraded[THEIRS] {
                visit(&key, versions)?;
            }
        }
        Ok(())
    }

    /// Returns the edits of a side that may have influenced a row.
    pub fn related(&self, side: usize, row: &Row, source: Source) -> Vec<(&'e Edit, Tie)> {
        self.evidence.sides[side].edits.related(row, source, &self.evidence.lasting)
    }

    /// Returns the edits of each side that may have influenced either row of a key.
    pub fn causes(&self, versions: &Versions<'e>) -> [Vec<&'e Edit>; 2] {
        [OURS, THEIRS].map(|side| {
            let related = versions.upgraded.iter().flatten().flat_map(|row| self.related(side, row, versions.source()));
            related.map(|(edit, _)| edit).chain(versions.edits[side].iter().copied()).collect()
        })
    }
}
