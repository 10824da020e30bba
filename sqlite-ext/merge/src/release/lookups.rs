//! Matches the rows of a lookup table by their values, where each upgrade has numbered them itself.
//!
//! ```text
//!            keeper       other side
//!   before   1: x, 2: y   1: z, 2: x
//!   after    1: x, 2: y   3: z, 1: x
//! ```

use std::collections::{BTreeMap, HashMap, HashSet};

use maniac_changeset::Op;
use maniac_sqlite_format::{Table, quote_identifier};
use maniac_sqlite_host::base_value;
use maniac_sqlite_host::private_connection::to_snapshot;
use maniac_store::Snapshot;

use super::generated::look_generated;
use super::row::{Cell, encoded};
use super::side::Side;
use crate::apply::constraints;
use crate::error::Result;
use crate::identity::ids::{NewIds, RowsById, changed_ids, tables_with_ids};
use crate::planner::{Constraints, changes};
use crate::rules::Rules;
use crate::schema_cache::schema_of;

/// Returns the ids under which the lookup rows of the second side agree with those of the first.
pub fn align(base: &Snapshot, sides @ [keeper, mover]: [&Side; 2], rules: &Rules) -> Result<NewIds> {
    let (old_schema, schema, mut ids) = (schema_of(base)?, schema_of(&mover.snapshot)?, NewIds::default());
    let created = Vec::from_iter(tables_with_ids(&schema).filter(|table| old_schema.table(&table.name).is_none()));
    // A new table may continue a dropped one, whose ids identify its rows.
    if created.is_empty() || tables_with_ids(&old_schema).any(|table| schema.table(&table.name).is_none()) {
        return Ok(ids);
    }
    let old = constraints::read(&to_snapshot(base)?, base, rules)?;
    let new = constraints::read(&mover.upgraded, &mover.snapshot, rules)?;
    let (differences, _) = changes(&keeper.snapshot, &mover.snapshot)?;
    for table in created.into_iter().filter(|table| !rules.is_local(&table.name)) {
        let mut edits = sides.iter().flat_map(|side| &side.edits.all);
        if let Some(columns) = natural_key(table, [&old, &new])
            && !edits.any(|edit| edit.row.layout.table == table.name && edit.updates().next().is_some())
        {
            let mut differing = Vec::new();
            for op in [Op::Insert, Op::Update, Op::Delete] {
                differing.extend(changed_ids(&differences, &table.name, op)?);
            }
            Lookup { table: &table.name, columns, differing }.align(sides, &mut ids)?;
        }
    }
    Ok(ids)
}

/// Returns the unique key or the only value of a table to which only new foreign keys refer.
fn natural_key(table: &Table, [old, new]: [&Constraints; 2]) -> Option<Vec<String>> {
    let (name, id) = (table.name.to_ascii_lowercase(), table.columns[table.rowid_alias?].name.to_ascii_lowercase());
    let references = Vec::from_iter(new.foreign_keys.iter().filter(|key| key.parent.0 == name));
    let is_inherited = references.iter().any(|key| old.foreign_keys.iter().any(|old| old.child == key.child));
    let is_reference = |column: &str| new.foreign_keys.iter().any(|key| key.child.0 == name && key.child.1 == column);
    if references.is_empty() || is_inherited || is_reference(&id) {
        return None;
    }
    let values = table.columns.iter().map(|column| column.name.to_ascii_lowercase()).filter(|column| *column != id);
    let values = Vec::from_iter(values);
    let unique = new.unique_keys.iter().filter(|(of, _)| *of == name).map(|(_, key)| key);
    let mut keys = unique.chain((values.len() == 1).then_some(&values));
    keys.find(|key| key.iter().all(|column| values.contains(column) && !is_reference(column))).cloned()
}

struct Lookup<'l> {
    table: &'l str,
    /// The columns that identify a row.
    columns: Vec<String>,
    /// The ids whose rows differ between the results of the two upgrades.
    differing: Vec<i64>,
}

impl Lookup<'_> {
    fn read(&self, side: &Side) -> Result<BTreeMap<i64, Vec<Cell>>> {
        let columns = Vec::from_iter(self.columns.iter().map(|name| quote_identifier(name))).join(", ");
        let sql = format!("SELECT {columns} FROM {} WHERE _rowid_ = ?", quote_identifier(self.table));
        let (mut select, mut rows) = (side.upgraded.prepare(&sql)?, BTreeMap::new());
        for &id in &self.differing {
            if let Some(row) = select.query([id])?.next()? {
                let values = (0..self.columns.len()).map(|n| Ok(base_value(row.get_ref(n)?).into_owned()));
                rows.insert(id, values.collect::<Result<_>>()?);
            }
        }
        Ok(rows)
    }

    fn align(&self, sides @ [keeper, mover]: [&Side; 2], ids: &mut NewIds) -> Result<()> {
        let mut states = Vec::new();
        for snapshot in [&keeper.snapshot, &keeper.head_snapshot, &mover.snapshot, &mover.head_snapshot] {
            states.extend(RowsById::open(snapshot, self.table)?);
        }
        let [_, keeper_head, _, mover_head] = &states[..] else { return Ok(()) };
        let (kept, moving) = (self.read(keeper)?, self.read(mover)?);
        let mut by_value = HashMap::<_, _>::from_iter(kept.iter().map(|(id, values)| (encoded(values), *id)));
        let edited = sides.iter().flat_map(|side| &side.edits.all).flat_map(|edit| edit.rows());
        let edited = HashSet::<_>::from_iter(edited.flat_map(|row| &row.values).map(|value| encoded([value])));
        let is_random = |(a, b): (&Cell, &Cell)| a != b && look_generated(a, b) && !edited.contains(&encoded([a]));
        let last = states.iter().try_fold(0, |last, rows| Result::Ok(rows.last_id()?.max(last)))?;
        let (mut moves, mut displaced) = (Vec::new(), Vec::new());
        for (&id, values) in &moving {
            match (by_value.remove(&encoded(values)), kept.get(&id)) {
                (Some(new), _) => moves.push((id, new)),
                // The id identifies a seeded row with a random value.
                (None, Some(other)) if values.iter().zip(other).any(is_random) => return Ok(()),
                (None, other) => displaced.extend((other.is_some() || keeper_head.has(id)?).then_some(id)),
            }
        }
        // Rows that were inserted after the upgrade make way too.
        for &id in kept.keys().filter(|id| !moving.contains_key(id)) {
            displaced.extend(mover_head.has(id)?.then_some(id));
        }
        moves.extend(displaced.into_iter().zip((last..=i64::MAX).skip(1)));
        moves.into_iter().for_each(|(old, new)| ids.insert(self.table, old, new));
        Ok(())
    }
}
