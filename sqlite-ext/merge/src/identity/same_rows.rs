//! Finds the rows that both sides have inserted and that are one row, and gives each a single id.
//!
//! Two inserts are one row if the rule 'identified by' says so, or if both sides have restored the
//! same deleted row. The row keeps the id that it has on the keeper's side, under every policy.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use maniac_changeset::Op;
use maniac_sql::{Joined, Name, sql};
use maniac_sqlite_format::{Table, column_list, quote_identifier};
use maniac_sqlite_host::private_connection::to_snapshot;
use maniac_sqlite_host::{row_values, sql_value};
use maniac_store::Snapshot;
use rusqlite::{OptionalExtension, params_from_iter};

use super::ids::{NewIds, RowsById, changed_ids, tables_with_ids};
use super::ledger::Ledger;
use super::relocation::relocated;
use super::trace::Tracer;
use crate::constraints::{self, Constraints, id_column};
use crate::error::Result;
use crate::planner::{SameRows, Sameness, changes};
use crate::rules::Rules;
use crate::schema_cache::schema_of;
use crate::virtual_tables::search::reader::prepare_if_valid;

/// One row, with the id that it has on each side.
struct MatchedIds {
    mover_id: i64,
    keeper_id: i64,
}

/// Moves rows of one side to the ids that they have on the other, in versions that are aligned.
pub(crate) struct Uniter<'u> {
    pub base: &'u Snapshot,
    pub keeper: &'u Snapshot,
    /// The side whose rows move, after the moves so far.
    pub mover: Snapshot,
    /// These moves, from the ids of the stored version.
    pub moves: NewIds,
    /// The rules, with the names that the mover has.
    pub rules: &'u Rules,
    /// The names of the tables in which a row that is in the way may get a new id.
    pub renumbered: &'u BTreeSet<Name>,
    pub same_rows: SameRows,
    /// The table and the id of each of those rows that both sides have restored.
    pub restored: Vec<(String, i64)>,
}

impl Uniter<'_> {
    /// Unites the rows that the base lacks, and that have returned on each side. `stored_mover` is
    /// the mover before any moves.
    pub(crate) fn unite_restored(
        &mut self,
        ledger: &Ledger,
        stored_mover: &Snapshot,
    ) -> Result<()> {
        let (mover_changes, _) = changes(self.base, &self.mover)?;
        for table in tables_with_ids(&*schema_of(stored_mover)?) {
            let name = &table.name;
            if !self.renumbered.contains(name) {
                continue;
            }
            let inserted = changed_ids(&mover_changes, name, Op::Insert)?;
            // The history knows the rows by their stored ids, so reverse the moves so far.
            let earlier_ids =
                BTreeMap::from_iter(self.moves.of(name).iter().map(|(old, new)| (new, old)));
            let stored_ids = inserted
                .iter()
                .map(|id| Some(**earlier_ids.get(id).unwrap_or(&id)));
            let tracer = Tracer::new(ledger, name);
            // The result is `None` if the history is too incomplete to tell. No rows are united
            // then.
            let keeper_ids = tracer.correspond(stored_mover, self.keeper, &stored_ids.collect())?;

            let mut pairs = Vec::new();
            for (mover_id, keeper_id) in inserted.into_iter().zip(keeper_ids.unwrap_or_default()) {
                if let Some(keeper_id) = keeper_id {
                    pairs.push(MatchedIds {
                        mover_id,
                        keeper_id,
                    });
                }
            }
            self.unite(name, pairs, Sameness::Restored)?;
        }
        Ok(())
    }

    /// Unites the new rows that have equal values in the columns of their rule 'identified by'.
    pub(crate) fn unite_identified(&mut self) -> Result<()> {
        let schema = schema_of(&self.mover)?;
        let has_rule = |table: &&Arc<Table>| self.rules.identity(&table.name).is_some();
        let tables = Vec::from_iter(tables_with_ids(&schema).filter(has_rule));
        if tables.is_empty() {
            return Ok(());
        }
        let constraints = constraints::read(&to_snapshot(&self.mover)?, &self.mover, self.rules)?;
        // A key may refer to a row that is united only in a later round, so repeat until a round
        // unites nothing.
        loop {
            let united_before = self.same_rows.len();
            for table in &tables {
                let pairs = self.identical_rows(table, &constraints)?;
                self.unite(&table.name, pairs, Sameness::Identified)?;
            }
            if self.same_rows.len() == united_before {
                return Ok(());
            }
        }
    }

    /// Returns the mover's new rows whose identifying key a row of the keeper has.
    fn identical_rows(&self, table: &Table, constraints: &Constraints) -> Result<Vec<MatchedIds>> {
        let name = &table.name;
        let identity = self.rules.identity(name).unwrap_or_default();
        // An id that refers to another table follows that table's row, and cannot move alone.
        let has_own_ids = constraints
            .foreign_keys
            .iter()
            .all(|key| Some(&key.child) != id_column(table).as_ref());
        // The rule needs a unique key among its columns, so that at most one row matches.
        let unique_key = constraints.unique_keys.iter().find(|(of, columns)| {
            of == name && columns.iter().all(|column| identity.contains(column))
        });
        let Some((_, columns)) = unique_key else {
            return Ok(Vec::new());
        };
        if !has_own_ids {
            return Ok(Vec::new());
        }

        let from = quote_identifier(&table.name);
        let tests = columns
            .iter()
            .map(|column| sql!("{} = ?", quote_identifier(column)));
        let read = sql!(
            "SELECT {} FROM {from} WHERE _rowid_ = ?",
            column_list(columns)
        );
        let find = sql!("SELECT _rowid_ FROM {from} WHERE {}", tests.joined(" AND "));
        let mover = to_snapshot(&self.mover)?;
        let keeper = to_snapshot(self.keeper)?;
        // The keeper may lack the table or a column, and then has no such row.
        let (Some(mut read), Some(mut find)) = (
            prepare_if_valid(&mover, &read)?,
            prepare_if_valid(&keeper, &find)?,
        ) else {
            return Ok(Vec::new());
        };

        let mut pairs = Vec::new();
        let (inserts, _) = changes(self.base, &self.mover)?;
        for mover_id in changed_ids(&inserts, &table.name, Op::Insert)? {
            let key = read.query_row([mover_id], |row| Ok(row_values(row)))?;
            // Equal references prove nothing if each side has its own new parent under that id.
            let mut is_comparable = true;
            for (column, value) in columns.iter().zip(&key) {
                let child = (name.clone(), column.clone());
                for reference in constraints
                    .foreign_keys
                    .iter()
                    .filter(|key| key.child == child)
                {
                    is_comparable &= self.means_one_row(&reference.parent.0, value.as_integer())?;
                }
            }
            let values = params_from_iter(key.iter().map(sql_value));
            if is_comparable
                && let Some(keeper_id) = find.query_row(values, |row| row.get(0)).optional()?
            {
                pairs.push(MatchedIds {
                    mover_id,
                    keeper_id,
                });
            }
        }
        Ok(pairs)
    }

    /// Returns false if a reference to this id may name another row on each side.
    fn means_one_row(&self, table: &str, id: Option<i64>) -> Result<bool> {
        let schema = schema_of(&self.mover)?;
        let parent = schema
            .table(table)
            .filter(|parent| parent.rowid_alias.is_some());
        let Some((parent, id)) = parent.zip(id) else {
            return Ok(true);
        };
        // Both sides mean the same parent if it has been united, or comes from the base.
        Ok(self.same_rows.get(table, id).is_some() || self.base_has(&parent.name, id)?)
    }

    fn base_has(&self, table: &str, id: i64) -> Result<bool> {
        match RowsById::open(self.base, table)? {
            Some(rows) => rows.has(id),
            None => Ok(false),
        }
    }

    /// Gives the mover's row of each pair the keeper's id, if the base has neither.
    fn unite(&mut self, table: &str, pairs: Vec<MatchedIds>, sameness: Sameness) -> Result<()> {
        let mut new_pairs = Vec::new();
        for pair in pairs {
            let mut is_new = true;
            for id in [pair.mover_id, pair.keeper_id] {
                is_new &= self.same_rows.get(table, id).is_none() && !self.base_has(table, id)?;
            }
            if is_new {
                new_pairs.push(pair);
            }
        }
        let (Some(mover), Some(keeper)) = (
            RowsById::open(&self.mover, table)?,
            RowsById::open(self.keeper, table)?,
        ) else {
            return Ok(());
        };

        let leaving = BTreeSet::from_iter(new_pairs.iter().map(|pair| pair.mover_id));
        let mut in_the_way = Vec::new();
        for MatchedIds { keeper_id, .. } in &new_pairs {
            if !leaving.contains(keeper_id) && mover.has(*keeper_id)? {
                in_the_way.push(*keeper_id);
            }
        }
        if !in_the_way.is_empty() && !self.renumbered.contains(&Name::from(table)) {
            // The row in the way cannot move. The planner will report that both sides have inserted
            // a row under one id.
            return Ok(());
        }

        let mut moves = NewIds::default();
        let last_of_base = match RowsById::open(self.base, table)? {
            Some(rows) => rows.last_id()?,
            None => 0,
        };
        let last_id = last_of_base.max(mover.last_id()?).max(keeper.last_id()?);
        for (old, new) in in_the_way.into_iter().zip((last_id..=i64::MAX).skip(1)) {
            moves.insert(table, old, new);
        }
        for pair in new_pairs {
            let MatchedIds {
                mover_id,
                keeper_id,
            } = pair;
            moves.insert(table, mover_id, keeper_id);
            self.same_rows.insert(table, keeper_id, sameness);
            if sameness == Sameness::Restored {
                self.restored.push((table.to_owned(), keeper_id));
            }
        }
        // `relocated` returns a private copy in which the rows and their references have moved.
        self.mover = relocated(&self.mover, &moves, self.rules)?;
        self.moves = self.moves.then(&moves);
        Ok(())
    }
}
