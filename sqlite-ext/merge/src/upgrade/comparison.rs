//! Compares one table in the results of both sides' upgrades.

use std::collections::BTreeMap;
use std::rc::Rc;

use maniac_sql::Name;
use maniac_sqlite_format::Schema;
use maniac_sqlite_host::private_connection::to_snapshot;
use maniac_sqlite_host::{Connection, ForeignKey, encoded};

use super::edits::{Edit, Edits, UpgradedSide};
use super::row::{Cell, Layout, Row};
use crate::counters::Counters;
use crate::error::Result;
use crate::planner::changes;
use crate::rules::{Rule, Rules};
use crate::spool::Spool;
use crate::three_way::{Pair, Side};

/// The inputs from which the upgraded base is derived.
pub(crate) struct Upgrades<'u> {
    pub sides: Pair<UpgradedSide>,
    /// The connections to each side's state after its upgrade, and to its head.
    pub upgraded: Pair<Connection>,
    pub heads: Pair<Connection>,
    /// The rows in which the results of the two upgrades differ.
    pub differences: Spool,
    /// The schema of the new schema version.
    pub schema: &'u Schema,
    pub foreign_keys: Vec<ForeignKey>,
    pub counters: Counters,
    pub rules: &'u Rules,
}

impl<'u> Upgrades<'u> {
    pub(crate) fn new(
        sides: Pair<UpgradedSide>,
        schema: &'u Schema,
        rules: &'u Rules,
    ) -> Result<Upgrades<'u>> {
        let upgraded = sides.as_ref().try_map(|side| to_snapshot(&side.snapshot))?;
        let heads = sides.as_ref().try_map(|side| to_snapshot(&side.head))?;
        let (differences, _) = changes(&sides.ours.snapshot, &sides.theirs.snapshot)?;
        let foreign_keys = rules.foreign_keys(&upgraded.ours, schema)?;
        Ok(Upgrades {
            sides,
            upgraded,
            heads,
            differences,
            schema,
            foreign_keys,
            counters: Counters::of(schema),
            rules,
        })
    }
}

/// One table of the upgrades.
pub(crate) struct Comparison<'u> {
    pub upgrades: &'u Upgrades<'u>,
    pub layout: Rc<Layout>,
}

/// The rows that have one key on the two sides.
pub(crate) struct Versions<'u> {
    pub upgraded: Pair<Option<Row>>,
    pub edits: Pair<Option<&'u Edit>>,
}

impl<'u> Comparison<'u> {
    /// Returns true if a rowid may mean another row on each side.
    pub(crate) fn is_shifted(&self) -> bool {
        self.upgrades
            .sides
            .iter()
            .any(|side| side.shifted.contains(&self.layout.table))
    }

    /// Returns a side's edits of the table, unless their rowids may mean other rows.
    pub(crate) fn edits(&self, side: Side) -> Option<&'u Edits> {
        if self.is_shifted() {
            return None;
        }
        self.upgrades.sides[side]
            .edits
            .get(&(self.layout.table.clone(), self.layout.null_key))
    }

    /// Returns the row with a key in each of two databases.
    pub(crate) fn read(&self, sides: &Pair<Connection>, key: &[Cell]) -> Result<Pair<Option<Row>>> {
        sides.as_ref().try_map(|db| self.layout.read(db, key))
    }

    /// Visits the keys whose rows differ, and those of equal rows that our edits may have reached.
    pub(crate) fn each_key(
        &self,
        visit: &mut dyn FnMut(&[Cell], Versions<'u>) -> Result<()>,
    ) -> Result<()> {
        let Upgrades {
            upgraded,
            differences,
            sides,
            ..
        } = self.upgrades;
        let owner = self.owner();
        let versions = |key: &[Cell]| {
            let edits = Pair::from_fn(|side| self.edits(side)?.get(&encoded(key)));
            self.read(upgraded, key)
                .map(|upgraded| Versions { upgraded, edits })
        };
        self.layout
            .each_key(differences, &mut |key| visit(key, versions(key)?))?;

        let edited = self
            .edits(Side::Ours)
            .into_iter()
            .flat_map(Edits::values)
            .filter_map(|edit| edit.key(&self.layout));
        // An upgrade may have computed a value of a parent from its edited children.
        let parents = sides
            .ours
            .referenced
            .iter()
            .filter(|((table, _), _)| Some(table) == owner.as_ref());
        let keys = edited.chain(parents.map(|(_, id)| vec![id.clone()]));
        for key in BTreeMap::from_iter(keys.map(|key| (encoded(&key), key))).into_values() {
            let versions = versions(&key)?;
            // The rows that differ have been visited above.
            if versions.upgraded.ours == versions.upgraded.theirs {
                visit(&key, versions)?;
            }
        }
        Ok(())
    }

    /// Returns the name of the table whose rows the key names, if it has one column.
    /// That is the parent table if the key is a reference, and otherwise this table.
    fn owner(&self) -> Option<Name> {
        let [key] = self.layout.key[..] else {
            return None;
        };
        let parent = self.layout.parents[key].as_deref();
        Some(parent.unwrap_or(&self.layout.table).into())
    }

    /// Returns the new columns of a row that the upgrade may have computed from both sides' edits,
    /// as its foreign keys suggest. Neither result is then right, even if both are equal.
    pub(crate) fn stale_columns(
        &self,
        key: &[Cell],
        Versions { upgraded, edits }: &Versions<'_>,
    ) -> Vec<usize> {
        let Upgrades { sides, rules, .. } = self.upgrades;
        let layout = &self.layout;
        let Some(row) = upgraded.iter().flatten().next() else {
            return Vec::new();
        };

        // A row is tied to a side that has changed one of its parents, or a row that refers to it.
        let is_tied = Pair::from_fn(|side| {
            let earlier = edits.iter().flatten().flat_map(|edit| edit.parents.clone());
            let mut parents = row.parents().map(|(parent, _)| parent).chain(earlier);
            let is_referenced = |owner| sides[side].referenced.contains_key(&(owner, encoded(key)));
            parents.any(|parent| sides[side].changed.contains(&parent))
                || (upgraded[side].is_some() && self.owner().is_some_and(is_referenced))
        });
        // Both sides have contributed if one is tied to the row, and the other is too or has edited
        // it.
        let is_stale = Side::BOTH
            .into_iter()
            .any(|side| is_tied[side] && (is_tied[side.other()] || edits[side.other()].is_some()));
        // A row that both have inserted has no place in the base.
        let is_new = edits
            .iter()
            .all(|edit| edit.is_some_and(|edit| edit.before.is_none()));
        if !is_stale || is_new {
            return Vec::new();
        }

        // A rule other than 'sum' chooses one side's value, so it needs no report.
        let is_computed = |name: &String| {
            sides.iter().any(|side| {
                side.computed
                    .contains(&(layout.table.clone(), name.clone()))
            }) && rules
                .own(&layout.table, name)
                .is_none_or(|rule| *rule == Rule::Sum)
        };
        (0..layout.columns.len())
            .filter(|n| is_computed(&layout.columns[*n]))
            .collect()
    }
}
