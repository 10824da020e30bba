//! Derives the rows of the upgraded base from the edits that each side made before its upgrade.
//!
//! A value or a row that only one side has edited is taken from that side, so the base gets the
//! other side's. Any other difference is a conflict. The base then gets the losing side's value.
//!
//! The merge takes a side's value wherever that differs from the base.

use std::collections::HashMap;

use maniac_base::Value;
use maniac_sqlite_format::Collation;
use maniac_sqlite_host::encoded;

use super::comparison::{Comparison, Upgrades, Versions};
use super::edits::{Edit, Edits};
use super::row::{Cell, Row};
use crate::conflict::{Conflict, Kind, Policy};
use crate::error::Result;
use crate::planner::{count_rows, winner};
use crate::rules::Rule;
use crate::three_way::{Pair, Side};

pub(crate) const UNATTRIBUTED: &str =
    "the upgrade gave different results, and the edits of neither side alone explain them";
const STALE: &str = "the upgrade may have computed these values from rows that the other side has edited; a policy keeps them";
const UNMATCHED: &str = "the upgrade has left this row on one side only; a policy keeps it";

/// Returns the value that a column would have in the upgraded base, if the edits determine it.
/// `values` are the results of the upgrades. `is_exact` is false if an edit may be a step of one.
pub(crate) fn base_value<'v>(
    name: &str,
    values: Pair<&'v Cell>,
    edits: Pair<Option<&'v Edit>>,
    is_exact: bool,
) -> Option<&'v Cell> {
    let before = |side: Side| edits[side]?.before.as_ref()?.get(name);
    let after = |side: Side| edits[side]?.after.as_ref()?.get(name);
    // True if the side's upgrade has left the value as its last edit had written it.
    let is_unconverted = |side: Side| after(side) == Some(values[side]);

    // For each side: `None` if it has not edited the row, and else whether it edited this column.
    let has_edited = edits.map(|edit| edit.map(|edit| edit.columns.contains(name)));
    match [has_edited.ours, has_edited.theirs] {
        // Both have edited the column. Its old value is the base only if no upgrade has changed it.
        [Some(true), Some(true)] => before(Side::Ours).filter(|old| {
            is_exact
                && before(Side::Theirs) == Some(old)
                && is_unconverted(Side::Ours)
                && is_unconverted(Side::Theirs)
        }),
        _ if values.ours == values.theirs => Some(values.ours),
        [Some(true), _] => Some(values.theirs),
        [_, Some(true)] => Some(values.ours),
        // If only the other side's upgrade has written the value, it may include an edit.
        [Some(false), None] if !is_unconverted(Side::Ours) => Some(values.theirs),
        [None, Some(false)] if !is_unconverted(Side::Theirs) => Some(values.ours),
        _ => None,
    }
}

/// How a row of a new table refers to a row that its side has inserted.
#[derive(Clone, Copy, PartialEq)]
enum NewParent {
    InKey,
    OutsideKey,
}

/// Derives the rows of one table.
pub(crate) struct Attribution<'u> {
    table: &'u Comparison<'u>,
    /// The side that loses a conflict.
    loser: Side,
    /// The side whose generated values the conflicts suggest keeping.
    advised: Policy,
    /// The columns that differ in a row which no side has edited, and so have other inputs. Each
    /// has the number of such rows.
    independent: HashMap<usize, u64>,
    /// A lower bound of the rows that no side has edited. A time or a random value differs in all.
    unedited_rows: u64,
    pub conflicts: Vec<Conflict>,
}

impl<'u> Attribution<'u> {
    /// Finds the columns that differ even in rows which neither side has edited.
    pub(crate) fn new(
        table: &'u Comparison<'u>,
        loser: Side,
        advised: Policy,
    ) -> Result<Attribution<'u>> {
        let mut independent = HashMap::new();
        table.each_key(&mut |_, versions| {
            if let Versions {
                upgraded:
                    Pair {
                        ours: Some(ours),
                        theirs: Some(theirs),
                    },
                edits:
                    Pair {
                        ours: None,
                        theirs: None,
                    },
            } = versions
            {
                for n in 0..ours.values.len() {
                    if ours.values[n] != theirs.values[n] {
                        *independent.entry(n).or_default() += 1;
                    }
                }
            }
            Ok(())
        })?;

        // Count only as many rows as it takes to see whether a column differs in all unedited ones.
        let Upgrades { sides, schema, .. } = table.upgrades;
        let max = independent.values().max().unwrap_or(&0);
        let edited = Side::BOTH
            .iter()
            .filter_map(|side| table.edits(*side))
            .map(Edits::len)
            .sum::<usize>() as u64;
        let rows = match schema.table(&table.layout.table) {
            Some(table) => count_rows(&sides.ours.snapshot, table, max + edited + 1)?,
            None => 0,
        };
        Ok(Attribution {
            table,
            loser,
            advised,
            independent,
            unedited_rows: rows.saturating_sub(edited),
            conflicts: Vec::new(),
        })
    }

    /// Returns the row of the upgraded base for a key.
    /// Returns `None` if the base lacks the row.
    pub(crate) fn base_row(
        &mut self,
        key: &[Cell],
        versions: &Versions<'u>,
    ) -> Result<Option<Row>> {
        let Comparison { upgrades, layout } = self.table;
        let conflicts_before = self.conflicts.len();
        let heads = self.table.read(&upgrades.heads, key)?;
        let edits = versions.edits;
        let is_inserted = edits.iter().flatten().any(|edit| edit.before.is_none());
        let rows = &versions.upgraded;
        let base = match [&rows.ours, &rows.theirs] {
            // `is_exact` is false if an edit may be a step of an upgrade. Equal rows that both have
            // inserted may then come from the upgrade, and so belong to the base.
            [Some(ours), Some(theirs)] if ours == theirs && is_inserted && !self.is_exact() => {
                Some(ours.clone())
            }
            _ if is_inserted => None,
            // The upgrade has derived the row from a new one, which it must follow to another id.
            // So it counts as new too.
            _ if let Some(parent) = self.new_parent(versions) => {
                if parent == NewParent::OutsideKey {
                    self.report_rows(&heads, UNMATCHED);
                }
                None
            }
            [Some(ours), Some(theirs)] => Some(self.shared(Pair { ours, theirs }, edits, &heads)),
            // Counters need the row to know that both sides have deleted the same one.
            [None, None] => {
                if let Pair {
                    ours: Some(our_edit),
                    theirs: Some(_),
                } = edits
                    && let Some(row) = &our_edit.before
                {
                    let values = layout
                        .columns
                        .iter()
                        .map(|name| row.get(name).cloned().unwrap_or(Value::Integer(0)));
                    Some(Row {
                        layout: layout.clone(),
                        values: values.collect(),
                    })
                } else {
                    None
                }
            }
            // Only one side has the row.
            _ => match [edits.ours, edits.theirs] {
                // The side that has not edited the row shows whether the base has it.
                [Some(_), None] => rows.theirs.clone(),
                [None, Some(_)] => rows.ours.clone(),
                // No edit explains the row. That is expected only in a new table whose rows the
                // rule 'identified by' matches. In a shifted table, a rowid may mean another row on
                // each side, so the next arm applies.
                [None, None] if !self.table.is_shifted() => {
                    let is_lookup = upgrades.rules.identity(&layout.table).is_some()
                        && upgrades.sides.ours.created.contains(&layout.table);
                    if !is_lookup {
                        self.report_rows(&heads, UNMATCHED);
                    }
                    None
                }
                _ => {
                    self.report_rows(&heads, UNATTRIBUTED);
                    heads[self.loser].clone()
                }
            },
        };

        // If the row has no conflict yet, report its values that were computed from edited rows.
        if self.conflicts.len() == conflicts_before
            && (base.is_none() || heads.iter().all(Option::is_some))
        {
            self.report(&heads, &self.table.stale_columns(key, versions), STALE);
        }
        Ok(base)
    }

    /// Returns `None` unless a row of a new table refers to a row that its side has inserted.
    fn new_parent(&self, versions: &Versions<'_>) -> Option<NewParent> {
        let Upgrades { sides, schema, .. } = self.table.upgrades;
        let layout = &self.table.layout;
        let mut new_parent = None;
        for (side, row) in sides.iter().zip(versions.upgraded.iter()) {
            let Some(row) = row else {
                continue;
            };
            if !side.created.contains(&layout.table) {
                continue;
            }
            for n in 0..layout.columns.len() {
                // An edit without an earlier row is an insert.
                if let Some(parent) = &layout.parents[n]
                    && let Some(parent) = schema.table(parent)
                    && let Some(edits) = side.edits.get(&(parent.name.to_string(), false))
                    && let Some(edit) = edits.get(&encoded([&row.values[n]]))
                    && edit.before.is_none()
                {
                    if layout.key.contains(&n) {
                        return Some(NewParent::InKey);
                    }
                    new_parent = Some(NewParent::OutsideKey);
                }
            }
        }
        new_parent
    }

    /// Returns false if an edit of either side may be a step of an upgrade.
    fn is_exact(&self) -> bool {
        !self.table.upgrades.sides.iter().any(|side| side.is_mixed)
    }

    /// Returns the base of a row that both upgrades have, and reports the columns that are unknown.
    fn shared(
        &mut self,
        rows: Pair<&Row>,
        edits: Pair<Option<&Edit>>,
        heads: &Pair<Option<Row>>,
    ) -> Row {
        let Upgrades {
            rules, counters, ..
        } = self.table.upgrades;
        let layout = &self.table.layout;
        let mut base = heads[self.loser]
            .as_ref()
            .unwrap_or(rows[self.loser])
            .clone();
        let mut unknown = Vec::new();
        for (n, name) in layout.columns.iter().enumerate() {
            let values = rows.map(|row| &row.values[n]);
            let rule = rules.of_column(&layout.table, name);
            let now = heads
                .as_ref()
                .map(|head| head.as_ref().map(|head| &head.values[n]));
            // A column with other inputs is explained only by an edit of that very column.
            let edits = edits.map(|edit| {
                edit.filter(|edit| {
                    edit.columns.contains(name) || !self.independent.contains_key(&n)
                })
            });
            let by_rule = || {
                let winner = winner(rule?, values, &Collation::Binary)?;
                // The base gets the losing value, unless its side has edited it after the upgrade.
                // That edit takes precedence.
                let loser = winner.other();
                let is_unedited = now[loser] == Some(values[loser]);
                Some(if is_unedited {
                    values[loser]
                } else {
                    values[winner]
                })
            };
            // A value on which the sides agree can be the base, except in a counter, where equal
            // increments would count as one.
            let is_counter = rule == Some(&Rule::Sum) || counters.has(&layout.table, name);
            let equal = [values.map(Some), now]
                .into_iter()
                .filter(|pair| pair.ours == pair.theirs && !is_counter)
                .find_map(|pair| pair.ours);
            match base_value(name, values, edits, self.is_exact())
                .or(equal)
                .or_else(by_rule)
            {
                Some(value) => base.values[n] = value.clone(),
                None => unknown.push(n),
            }
        }

        // A column that differs in all unedited rows is probably generated, so advise a rule.
        let generated = unknown.iter().filter(|n| {
            self.independent.get(n) >= Some(&self.unedited_rows) && layout.parents[**n].is_none()
        });
        let advice = Vec::from_iter(generated.map(|n| {
            format!(
                "{}.{}={}",
                layout.table,
                layout.columns[*n],
                Rule::Prefer(self.advised)
            )
        }));
        if let Some(conflict) = self.report(heads, &unknown, UNATTRIBUTED) {
            conflict.rules = advice;
        }
        base
    }

    /// Adds a conflict about whole rows.
    pub(crate) fn report_rows(&mut self, rows: &Pair<Option<Row>>, reason: &str) {
        self.report(
            rows,
            &Vec::from_iter(0..self.table.layout.columns.len()),
            reason,
        );
    }

    /// Adds and returns a conflict about some columns, unless there are none, or no row.
    fn report(
        &mut self,
        rows: &Pair<Option<Row>>,
        columns: &[usize],
        reason: &str,
    ) -> Option<&mut Conflict> {
        if columns.is_empty() {
            return None;
        }
        let row = rows.iter().flatten().next()?;
        let Pair {
            ours: current,
            theirs: new,
        } = rows
            .as_ref()
            .map(|row| row.as_ref().map(|row| row.json(columns.iter().copied())));
        let key = row.json(row.layout.key.iter().copied());
        self.conflicts.push(Conflict {
            current,
            new,
            ..Conflict::new(Kind::Both, &row.layout.table, key, Some(reason.into()))
        });
        self.conflicts.last_mut()
    }
}
