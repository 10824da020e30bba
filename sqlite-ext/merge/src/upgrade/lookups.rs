//! Gives each row of a new table one id, where each upgrade has numbered the rows itself.
//!
//! The rule 'identified by' matches them by their values, as below. Without it, different rows
//! under one id stay two rows, so that no reference passes to another row.
//!
//! ```text
//!            keeper       other side
//!   before   1: x, 2: y   1: z, 2: x
//!   after    1: x, 2: y   3: z, 1: x
//! ```

use std::collections::{BTreeMap, HashMap};

use maniac_changeset::Op;
use maniac_sql::{Name, sql};
use maniac_sqlite_format::{Table, column_list, quote_identifier};
use maniac_sqlite_host::private_connection::to_snapshot;
use maniac_sqlite_host::{encoded, row_values};

use super::edits::UpgradedSide;
use super::row::Cell;
use crate::conflict::{Conflict, Policy};
use crate::constraints;
use crate::constraints::{Constraints, id_column};
use crate::error::Result;
use crate::identity::ids::{NewIds, RowsById, changed_ids, tables_with_ids};
use crate::planner::changes;
use crate::rules::{Rule, Rules};
use crate::schema_cache::schema_of;

/// Returns the new ids of the second side's rows, and a conflict for each table that lacks the
/// rule.
pub(crate) fn align(
    sides @ [keeper, mover]: [&UpgradedSide; 2],
    rules: &Rules,
    policy: Policy,
) -> Result<(NewIds, Vec<Conflict>)> {
    let schema = schema_of(&mover.snapshot)?;
    let mut ids = NewIds::default();
    let mut conflicts = Vec::new();
    let created = Vec::from_iter(tables_with_ids(&schema).filter(|table| {
        mover.created.contains(table.name.as_str()) && !rules.is_local(&table.name)
    }));
    if created.is_empty() {
        return Ok((ids, conflicts));
    }

    let constraints = constraints::read(&to_snapshot(&mover.snapshot)?, &mover.snapshot, rules)?;
    let (differences, _) = changes(&keeper.snapshot, &mover.snapshot)?;
    for table in created {
        let declared = rules.identity(&table.name).map(<[_]>::to_vec);
        // Without the rule, guess the identifying columns. A table without any is left alone.
        let Some(columns) = declared
            .clone()
            .or_else(|| distinguishing_columns(table, &constraints, rules))
        else {
            continue;
        };
        let mut lookup = Lookup {
            table: &table.name,
            columns,
            differing: Vec::new(),
            unites: declared.is_some(),
        };
        for op in [Op::Insert, Op::Update, Op::Delete] {
            lookup
                .differing
                .extend(changed_ids(&differences, &table.name, op)?);
        }
        lookup.align(sides, &mut ids)?;
        if !lookup.unites && !ids.of(&table.name).is_empty() {
            let reason = "the upgrade has numbered its rows differently on each side (a policy keeps them apart)";
            conflicts.push(
                Conflict::of_object("table", &table.name, reason, policy)
                    .advising(&table.name, &Rule::identified_by(&lookup.columns)),
            );
        }
    }
    Ok((ids, conflicts))
}

/// Returns a unique key, or else all values without a rule, of a referenced table with its own ids.
fn distinguishing_columns(
    table: &Table,
    constraints: &Constraints,
    rules: &Rules,
) -> Option<Vec<Name>> {
    let id = id_column(table)?;
    let (table_name, id_name) = &id;
    let Constraints {
        foreign_keys,
        unique_keys,
        ..
    } = constraints;
    let values = table
        .changeset_columns()
        .map(|(_, column)| column.name.clone());
    let values = Vec::from_iter(
        values.filter(|name| name != id_name && rules.of_column(table_name, name).is_none()),
    );
    // Only the ids that other rows refer to matter, and an id that is a reference follows its
    // parent.
    let is_parent = foreign_keys.iter().any(|key| key.parent == id)
        && foreign_keys.iter().all(|key| key.child != id);
    if !is_parent || values.is_empty() {
        return None;
    }
    let unique = unique_keys.iter().find(|(key_table, key)| {
        key_table == table_name && key.iter().all(|name| values.contains(name))
    });
    Some(unique.map_or(values, |(_, key)| key.clone()))
}

/// A table that the upgrade has created and numbered on each side.
struct Lookup<'l> {
    table: &'l str,
    /// The columns that identify a row.
    columns: Vec<Name>,
    /// The ids whose rows differ between the results of the two upgrades.
    differing: Vec<i64>,
    /// True if equal rows under different ids are one row.
    unites: bool,
}

impl Lookup<'_> {
    /// Returns the identifying values of a side's differing rows, by their ids.
    fn read(&self, side: &UpgradedSide) -> Result<BTreeMap<i64, Vec<Cell>>> {
        let columns = column_list(&self.columns);
        let sql = sql!(
            "SELECT {columns} FROM {} WHERE _rowid_ = ?",
            quote_identifier(self.table)
        );
        let db = to_snapshot(&side.snapshot)?;
        let mut select = db.prepare(&sql)?;
        let mut rows = BTreeMap::new();
        for &id in &self.differing {
            if let Some(row) = select.query([id])?.next()? {
                rows.insert(id, row_values(row));
            }
        }
        Ok(rows)
    }

    /// Adds the new ids of the mover's rows to `ids`.
    fn align(&self, [keeper, mover]: [&UpgradedSide; 2], ids: &mut NewIds) -> Result<()> {
        let mut states = Vec::new();
        for snapshot in [&keeper.snapshot, &keeper.head, &mover.snapshot, &mover.head] {
            states.extend(RowsById::open(snapshot, self.table)?);
        }
        // All four states must have the table with integer ids.
        let [_, keeper_head, _, mover_head] = &states[..] else {
            return Ok(());
        };
        let kept = self.read(keeper)?;
        let moving = self.read(mover)?;
        let mut by_value =
            HashMap::<_, _>::from_iter(kept.iter().map(|(id, values)| (encoded(values), *id)));
        let mut last = 0;
        for rows in &states {
            last = last.max(rows.last_id()?);
        }

        // A row takes the id of its counterpart. Without one, it moves if the keeper uses its id.
        let mut moves = Vec::new();
        let mut displaced = Vec::new();
        for (&id, values) in &moving {
            match by_value.remove(&encoded(values)) {
                Some(new) if self.unites || new == id => moves.push((id, new)),
                _ if kept.contains_key(&id) || keeper_head.has(id)? => displaced.push(id),
                _ => {}
            }
        }
        // Rows that were inserted after the upgrade make way too.
        for &id in kept.keys().filter(|id| !moving.contains_key(id)) {
            if mover_head.has(id)? {
                displaced.push(id);
            }
        }

        moves.extend(displaced.into_iter().zip((last..=i64::MAX).skip(1)));
        for (old, new) in moves {
            ids.insert(self.table, old, new);
        }
        Ok(())
    }
}
