//! Derives the rows of the upgraded base from the edits that each side made before its upgrade.
//!
//! A value or a row that only one side has edited is taken from that side, so the base gets the
//! other side's. Any other difference is a conflict. The base then gets the losing side's value.

use std::collections::HashMap;

use maniac_base::Value;
use maniac_sqlite_format::Collation;
use maniac_sqlite_host::encoded;

use super::comparison::{Comparison, Upgrades, Versions};
use super::edits::{Edit, Edits};
use super::row::{Cell, Row};
use crate::conflict::{Conflict, Kind, Policy};
use crate::conflict::{OURS, THEIRS};
use crate::error::Result;
use crate::planner::{count_rows, winner};
use crate::rules::Rule;

pub(crate) const UNATTRIBUTED: &str =
    "the upgrade gave different results, and the edits of neither side alone explain them";
const STALE: &str = "the upgrade may have computed these values from rows that the other side has edited; a policy keeps them";
const UNMATCHED: &str = "the upgrade has left this row on one side only; a policy keeps it";

/// Returns the value that a column would have in the upgraded base, if the edits determine it.
/// `values` are the results of the upgrades. `is_exact` is false if an edit may be a step of one.
pub(crate) fn base_value<'v>(
    name: &str,
    values: [&'v Cell; 2],
    edits: [Option<&'v Edit>; 2],
    is_exact: bool,
) -> Option<&'v Cell> {
    let ends = |side: usize| {
        edits[side].map_or([None; 2], |edit| {
            [&edit.before, &edit.after].map(|row| row.as_ref()?.get(name))
        })
    };
    let is_unconverted = |side: usize| ends(side)[1] == Some(values[side]);
    match edits.map(|edit| edit.map(|edit| edit.columns.contains(name))) {
        [Some(true), Some(true)] => ends(OURS)[0].filter(|old| {
            is_exact
                && ends(THEIRS)[0] == Some(old)
                && is_unconverted(OURS)
                && is_unconverted(THEIRS)
        }),
        _ if values[OURS] == values[THEIRS] => Some(values[OURS]),
        [Some(true), _] => Some(values[THEIRS]),
        [_, Some(true)] => Some(values[OURS]),
        // If only the other side's upgrade has written the value, it may include an edit.
        [Some(false), None] if !is_unconverted(OURS) => Some(values[THEIRS]),
        [None, Some(false)] if !is_unconverted(THEIRS) => Some(values[OURS]),
        _ => None,
    }
}

pub(crate) struct Attribution<'u> {
    table: &'u Comparison<'u>,
    /// The side that loses a conflict.
    loser: usize,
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
    pub(crate) fn new(
        table: &'u Comparison<'u>,
        loser: usize,
        advised: Policy,
    ) -> Result<Attribution<'u>> {
        let mut independent = HashMap::new();
        table.each_key(&mut |_, versions| {
            if let Versions {
                upgraded: [Some(ours), Some(theirs)],
                edits: [None, None],
            } = versions
            {
                let differing =
                    (0..ours.values.len()).filter(|n| ours.values[*n] != theirs.values[*n]);
                differing.for_each(|n| *independent.entry(n).or_default() += 1);
            }
            Ok(())
        })?;
        let Upgrades { sides, schema, .. } = table.upgrades;
        let max = independent.values().max().unwrap_or(&0);
        let edited = [OURS, THEIRS]
            .iter()
            .filter_map(|side| table.edits(*side))
            .map(Edits::len)
            .sum::<usize>() as u64;
        let rows = schema.table(&table.layout.table).map_or(Ok(0), |table| {
            count_rows(&sides[OURS].snapshot, table, max + edited + 1)
        })?;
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
    pub(crate) fn base_row(
        &mut self,
        key: &[Cell],
        versions: &Versions<'u>,
    ) -> Result<Option<Row>> {
        let Comparison { upgrades, layout } = self.table;
        let listed = self.conflicts.len();
        let heads = self.table.read(&upgrades.heads, key)?;
        let edits = versions.edits;
        let is_inserted = edits.iter().flatten().any(|edit| edit.before.is_none());
        let base = match &versions.upgraded {
            [Some(ours), Some(theirs)] if ours == theirs && is_inserted && !self.is_exact() => {
                Some(ours.clone())
            }
            _ if is_inserted => None,
            // The upgrade has derived the row from a new one, which it must follow to another id.
            _ if let Some(is_in_key) = self.new_parent(versions) => {
                if !is_in_key {
                    self.report_rows(&heads, UNMATCHED);
                }
                None
            }
            [Some(ours), Some(theirs)] => Some(self.shared([ours, theirs], edits, &heads)),
            // Counters need the row to know that both sides have deleted the same one.
            [None, None] => edits[THEIRS]
                .and(edits[OURS])
                .and_then(|edit| edit.before.as_ref())
                .map(|row| {
                    let values = layout
                        .columns
                        .iter()
                        .map(|name| row.get(name).cloned().unwrap_or(Value::Integer(0)));
                    Row {
                        layout: layout.clone(),
                        values: values.collect(),
                    }
                }),
            rows => match edits {
                [Some(_), None] => rows[THEIRS].clone(),
                [None, Some(_)] => rows[OURS].clone(),
                [None, None] if !self.table.is_shifted() => {
                    let is_lookup = upgrades.rules.identity(&layout.table).is_some()
                        && upgrades.sides[OURS].created.contains(&layout.table);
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
        if self.conflicts.len() == listed && (base.is_none() || !heads.contains(&None)) {
            self.report(&heads, &self.table.stale_columns(key, versions), STALE);
        }
        Ok(base)
    }

    /// If a row of a new table refers to a row that its side has inserted, returns whether its key does.
    fn new_parent(&self, versions: &Versions<'_>) -> Option<bool> {
        let Comparison {
            upgrades: Upgrades { sides, schema, .. },
            layout,
        } = self.table;
        let rows = sides
            .iter()
            .zip(&versions.upgraded)
            .filter(|(side, _)| side.created.contains(&layout.table));
        let columns = rows.flat_map(|row| (0..layout.columns.len()).map(move |n| (row, n)));
        columns
            .filter_map(|((side, row), n)| {
                let edits = side.edits.get(&(
                    schema.table(layout.parents[n].as_ref()?)?.name.clone(),
                    false,
                ))?;
                edits
                    .get(&encoded([&row.as_ref()?.values[n]]))?
                    .before
                    .is_none()
                    .then(|| layout.key.contains(&n))
            })
            .max()
    }

    fn is_exact(&self) -> bool {
        !self.table.upgrades.sides.iter().any(|side| side.is_mixed)
    }

    fn shared(
        &mut self,
        rows: [&Row; 2],
        edits: [Option<&Edit>; 2],
        heads: &[Option<Row>; 2],
    ) -> Row {
        let Comparison {
            upgrades: Upgrades {
                rules, counters, ..
            },
            layout,
        } = self.table;
        let mut base = heads[self.loser]
            .as_ref()
            .unwrap_or(rows[self.loser])
            .clone();
        let mut unknown = Vec::new();
        for (n, name) in layout.columns.iter().enumerate() {
            let values = rows.map(|row| &row.values[n]);
            let rule = rules.of_column(&layout.table, name);
            let now = heads
                .each_ref()
                .map(|head| head.as_ref().map(|head| &head.values[n]));
            let edits = edits.map(|edit| {
                edit.filter(|edit| {
                    edit.columns.contains(name) || !self.independent.contains_key(&n)
                })
            });
            let by_rule = || {
                let winner = winner(rule?, values, &Collation::Binary)?;
                // An edit after the upgrade takes precedence.
                Some(
                    values[if now[1 - winner] == Some(values[1 - winner]) {
                        1 - winner
                    } else {
                        winner
                    }],
                )
            };
            // Equal increments would count as one.
            let is_counter = rule == Some(&Rule::Sum) || counters.has(&layout.table, name);
            let equal = [values.map(Some), now]
                .into_iter()
                .find_map(|[ours, theirs]| ours.filter(|_| ours == theirs && !is_counter));
            match base_value(name, values, edits, self.is_exact())
                .or(equal)
                .or_else(by_rule)
            {
                Some(value) => base.values[n] = value.clone(),
                None => unknown.push(n),
            }
        }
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

    pub(crate) fn report_rows(&mut self, rows: &[Option<Row>; 2], reason: &str) {
        self.report(
            rows,
            &Vec::from_iter(0..self.table.layout.columns.len()),
            reason,
        );
    }

    fn report(
        &mut self,
        rows: &[Option<Row>; 2],
        columns: &[usize],
        reason: &str,
    ) -> Option<&mut Conflict> {
        let row = rows
            .iter()
            .flatten()
            .next()
            .filter(|_| !columns.is_empty())?;
        let [current, new] = rows
            .each_ref()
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
