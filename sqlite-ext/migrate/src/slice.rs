//! Follows a plan's links through the source, from changed rows to the rows that are related.
//!
//! A *slice* is a set of rows that includes the plan's mandatory rows, and all rows that its rows
//! need. The script's result on a slice is a part of its result on the whole source.

use std::collections::BTreeMap;

use maniac_sql::{AsSql, Joined, Name, sql};
use maniac_sqlite_format::quote_identifier;
use maniac_sqlite_host::{Connection, encoded, placeholders, row_values, sql_value};
use rusqlite::params_from_iter;

use crate::changes::Changes;
use crate::error::{MigrateError, Result};
use crate::layout::{Key, counters, record};
use crate::link::{Link, Selection, key_names};
use crate::plan::Plan;

/// The most rows that links may add to a set, which bounds the memory of a round.
const MAX_RELATED_ROWS: usize = 1_000_000;
/// This is below SQLite's default limit of 32,766.
const MAX_PARAMETERS: usize = 30_000;

/// Keys of the source's rows, by table. A snapshot need not have all of them.
#[derive(Clone, Default)]
pub(crate) struct RowSet<'p>(BTreeMap<&'p Name, BTreeMap<Vec<u8>, Key>>);

impl<'p> RowSet<'p> {
    /// Returns true if the row is new.
    pub(crate) fn insert(&mut self, table: &'p Name, key: &Key) -> bool {
        self.0
            .entry(table)
            .or_default()
            .insert(encoded(key), key.clone())
            .is_none()
    }

    /// Returns true if the row was in the set.
    pub(crate) fn remove(&mut self, table: &Name, key: &Key) -> bool {
        self.0
            .get_mut(table)
            .is_some_and(|keys| keys.remove(&encoded(key)).is_some())
    }

    pub(crate) fn keys(&self, table: &Name) -> impl Iterator<Item = &Key> {
        self.0.get(table).into_iter().flat_map(BTreeMap::values)
    }

    pub(crate) fn rows(&self) -> impl Iterator<Item = (&'p Name, &Key)> {
        self.0
            .iter()
            .flat_map(|(table, keys)| keys.values().map(|key| (*table, key)))
    }

    pub(crate) fn count(&self) -> usize {
        self.0.values().map(BTreeMap::len).sum()
    }
}

impl<'p, 'k> Extend<(&'p Name, &'k Key)> for RowSet<'p> {
    fn extend<I: IntoIterator<Item = (&'p Name, &'k Key)>>(&mut self, rows: I) {
        for (table, key) in rows {
            self.insert(table, key);
        }
    }
}

impl<'p, 'k> FromIterator<(&'p Name, &'k Key)> for RowSet<'p> {
    fn from_iter<I: IntoIterator<Item = (&'p Name, &'k Key)>>(rows: I) -> RowSet<'p> {
        let mut set = RowSet::default();
        set.extend(rows);
        set
    }
}

/// Extends `rows` to a set that is a slice of each of the snapshots.
pub(crate) fn slice<'p>(
    plan: &'p Plan,
    snapshots: &[&Connection],
    mut rows: RowSet<'p>,
) -> Result<RowSet<'p>> {
    for db in snapshots {
        for mandatory in &plan.mandatory {
            // The condition "1" selects all of these rows, and needs no parameters.
            select(plan, db, mandatory, "1", &[], &mut rows)?;
        }
    }
    close(plan, snapshots, rows, |link| (&link.from, &link.to))
}

/// Returns the rows whose result may differ between two snapshots: the changed ones, and those
/// that need a changed one.
pub(crate) fn affected<'p>(
    plan: &'p Plan,
    snapshots: [&Connection; 2],
    changes: &Changes,
) -> Result<RowSet<'p>> {
    let mut changed = RowSet::default();
    let mut dependents = RowSet::default();
    for (name, keys) in changes {
        if let Some((name, _)) = plan.inputs.get_key_value(&Name::from(name)) {
            changed.extend(keys.old.iter().chain(&keys.new).map(|key| (name, key)));
        }
    }

    // Find the rows that look up a changed row, and then the rows that need those.
    for link in &plan.links {
        let keys = relevant_changes(plan, link, snapshots, &changed)?;
        let has_new_ids = has_new_ids(link, snapshots)?;
        for db in snapshots {
            // Links are followed backwards here, from the needed row to those that need it.
            follow(plan, db, (&link.to, &link.from), &keys, &mut dependents)?;
            if has_new_ids {
                // Any row may depend on those ids, so the condition "1" selects all of them.
                select(plan, db, &link.from, "1", &[], &mut dependents)?;
            }
        }
    }
    let dependents = close(plan, &snapshots, dependents, |link| (&link.to, &link.from))?;
    changed.extend(dependents.rows());

    // A table that is only looked up has no result of its own.
    changed.0.retain(|table, _| {
        plan.outputs
            .values()
            .any(|output| output.sources.contains(*table))
    });
    Ok(changed)
}

/// Returns the changed keys of the link's looked-up table, except where no watched column differs.
fn relevant_changes<'k>(
    plan: &Plan,
    link: &'k Link,
    [old, new]: [&Connection; 2],
    changed: &'k RowSet<'_>,
) -> Result<Vec<&'k Key>> {
    let layout = &plan.inputs[&link.to.table];
    let keys = changed.keys(&link.to.table);
    // `None` means that any column may matter.
    let Some(watched) = &link.watched else {
        return Ok(keys.collect());
    };
    let columns = [
        layout.key(),
        watched.iter().map(|name| quote_identifier(name)).collect(),
    ]
    .iter()
    .flatten()
    .joined(", ");
    let sql = sql!(
        "SELECT {columns} FROM {} WHERE {}",
        layout.quoted_name(),
        layout.has_key()
    );
    let mut old = old.prepare(&sql)?;
    let mut new = new.prepare(&sql)?;
    let mut relevant = Vec::new();
    for key in keys {
        if record(&mut old, key)? != record(&mut new, key)? {
            relevant.push(key);
        }
    }
    Ok(relevant)
}

/// Returns true if the rows that the script inserts into the looked-up table may get other ids.
/// An AUTOINCREMENT counter can advance without leaving a changed row.
fn has_new_ids(link: &Link, [old, new]: [&Connection; 2]) -> Result<bool> {
    // Only a link that needs all columns of all rows can be to a table with inserted rows.
    if link.watched.is_some() || !link.to.values.is_empty() {
        return Ok(false);
    }
    let counter = |db| -> Result<Option<(String, i64)>> {
        let counters = counters(db)?.unwrap_or_default();
        Ok(counters
            .into_iter()
            .find(|(name, _)| *name == link.to.table))
    };
    Ok(counter(old)? != counter(new)?)
}

/// Adds all rows that can be reached by following links in one direction.
/// `direction` returns the start and the end of a link.
fn close<'p>(
    plan: &'p Plan,
    snapshots: &[&Connection],
    mut rows: RowSet<'p>,
    direction: fn(&Link) -> (&Selection, &Selection),
) -> Result<RowSet<'p>> {
    let is_linked = |table: &Name| {
        plan.links
            .iter()
            .map(direction)
            .any(|(start, _)| start.table == *table)
    };
    let mut frontier = RowSet::from_iter(rows.rows().filter(|(table, _)| is_linked(table)));
    let initial_count = rows.count();
    while frontier.count() > 0 {
        let mut reached = RowSet::default();
        for (start, end) in plan.links.iter().map(direction) {
            let keys = Vec::from_iter(frontier.keys(&start.table));
            for db in snapshots {
                follow(plan, db, (start, end), &keys, &mut reached)?;
            }
            check_size(rows.count() - initial_count, end)?;
        }

        // Continue only from the rows that are new.
        frontier = RowSet::default();
        for (table, key) in reached.rows() {
            if rows.insert(table, key) {
                frontier.insert(table, key);
            }
        }
    }
    Ok(rows)
}

/// Adds the rows of `end` that are linked to these rows of `start`. Without an index, each batch
/// of keys costs one scan.
fn follow<'p>(
    plan: &Plan,
    db: &Connection,
    (start, end): (&Selection, &'p Selection),
    keys: &[&Key],
    reached: &mut RowSet<'p>,
) -> Result<()> {
    let layout = &plan.inputs[&start.table];
    let width = layout.key().len();
    for keys in keys.chunks(MAX_PARAMETERS / width) {
        let list = std::iter::repeat_n(&placeholders(width), keys.len()).joined("), (");
        let rows = sql!(
            "{} AND ({}) IN (SELECT * FROM (VALUES ({list})))",
            start.clauses(layout),
            key_names(layout)
        );
        if !start.values.is_empty() {
            let condition = sql!(
                "({}) IN (SELECT {} {rows})",
                end.values.iter().joined(", "),
                start.values.iter().joined(", ")
            );
            select(plan, db, end, &condition, keys, reached)?;
        } else if db
            .prepare(&sql!("SELECT 1 {rows}"))?
            .exists(parameters(keys))?
        {
            // Without values, one row of `start` needs all rows of `end`.
            return select(plan, db, end, "1", &[], reached);
        }
    }
    Ok(())
}

/// Adds the rows of `selection` that satisfy `condition`, whose parameters are `keys`.
fn select<'p>(
    plan: &Plan,
    db: &Connection,
    selection: &'p Selection,
    condition: impl AsSql,
    keys: &[&Key],
    reached: &mut RowSet<'p>,
) -> Result<()> {
    let layout = &plan.inputs[&selection.table];
    let before = reached.count();
    let sql = sql!(
        "SELECT {} {} AND {condition}",
        key_names(layout),
        selection.clauses(layout)
    );
    for key in db
        .prepare(&sql)?
        .query_map(parameters(keys), |row| Ok(row_values(row)))?
    {
        reached.insert(&selection.table, &key?);
        check_size(reached.count() - before, selection)?;
    }
    Ok(())
}

fn parameters(keys: &[&Key]) -> impl rusqlite::Params {
    params_from_iter(keys.iter().copied().flatten().map(sql_value))
}

/// Fails if links have added too many rows. `selection` names a table for the message.
fn check_size(related: usize, selection: &Selection) -> Result<()> {
    if related <= MAX_RELATED_ROWS {
        return Ok(());
    }
    Err(MigrateError::Diverged(format!(
        "the script's lookups relate the writes since the start to more than {MAX_RELATED_ROWS} rows of {} and other \
         tables; start it again",
        selection.table.folded()
    )))
}
