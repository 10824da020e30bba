//! Handles the values about which merge bases conflict. Each side has resolved those conflicts on
//! its own, so such a value is a conflict again unless both sides have it alike.

use std::collections::{BTreeSet, HashMap, HashSet};

use maniac_changeset::{Change, Op, TableHeader, Target};
use maniac_history::{columns, row, sql_literal};
use maniac_sql::{Joined, Sql, sql};
use maniac_sqlite_format::{Schema, TableKind, quote_identifier};
use maniac_sqlite_host::{edit_draft, is_constraint, is_refusal};
use maniac_store::Snapshot;

use crate::apply::guard::SettingsGuard;
use crate::conflict::{Conflict, Kind, Policy};
use crate::error::Result;
use crate::planner::changes;
use crate::schema_cache::schema_of;
use crate::spool::defined;
use crate::three_way::Pair;

const REASON: &str = "the merge bases conflict about this row, and the branches disagree about it";

/// The tables and the JSON keys under which the bases have inserted different rows.
pub(crate) type Collisions = HashSet<(String, String)>;

/// The disputed columns by table and key. `None` stands for the existence of the row.
///
/// Conflicting bases are merged twice, once under each policy. The first result serves as the base,
/// and the second is its *rival*. A value is *disputed* if the two differ in it.
pub(crate) struct Disputes(HashMap<(String, Vec<u8>), Option<Vec<String>>>);

/// Returns the columns that a change writes, each with its value as an SQL literal.
fn written<'n>(
    names: &'n [String],
    change: &Change<'_>,
) -> impl Iterator<Item = (&'n String, Sql)> {
    change
        .new
        .into_iter()
        .flat_map(defined)
        .map(|(n, value)| (&names[n], sql_literal(&value)))
}

/// Runs statements on a draft, and also returns the labels of those that SQLite has rejected.
/// Each statement is given as a label and its SQL.
fn edited<L: Ord>(
    snapshot: &Snapshot,
    statements: impl IntoIterator<Item = (L, Sql)>,
) -> Result<(Snapshot, BTreeSet<L>)> {
    let mut rejected = BTreeSet::new();
    let draft = edit_draft(snapshot, |db| {
        // Run no triggers or foreign key actions. The draft is only compared, so it may violate
        // checks.
        let _guard = SettingsGuard::new(db)?;
        db.pragma_update(None, "ignore_check_constraints", true)?;
        for (label, sql) in statements {
            match db.execute_batch(&sql) {
                Err(error) if is_constraint(&error) || is_refusal(&error) => {
                    rejected.insert(label);
                }
                outcome => outcome?,
            }
        }
        Result::Ok(())
    })?;
    Ok((draft, rejected))
}

impl Disputes {
    /// Compares the two results of merging the bases. Returns `None` if they differ in the schema,
    /// or in rows that have no key to find them by.
    pub(crate) fn between(base: &Snapshot, rival: &Snapshot) -> Result<Option<Disputes>> {
        // The second result is true if the schemas differ.
        let (changes, mut is_unknown) = changes(base, rival)?;
        let schema = schema_of(rival)?;
        let mut rows = HashMap::new();
        changes.for_each(&mut |header, change| {
            let target = Target::of(&header);
            if let Some(table) = schema
                .table(target.table)
                .filter(|table| table.kind == TableKind::Ordinary)
            {
                is_unknown |= target.null_key || table.key.is_empty();
                let names = written(&columns(&schema, &header), &change)
                    .map(|(name, _)| name.clone())
                    .collect();
                rows.insert(
                    (table.name.to_string(), change.key(&header)),
                    (change.op == Op::Update).then_some(names),
                );
            }
        })?;
        // Beside disputed rows, the differences of virtual tables are taken for those of their
        // indexes. Without any, they are unexplained.
        is_unknown |= rows.is_empty() && changes.rows() > 0;
        Ok((!is_unknown).then_some(Disputes(rows)))
    }

    /// Moves to the base the rows that only the rival has. They stay disputed, and can be followed
    /// to the ids that they have on the sides.
    pub(crate) fn gather_rows(&self, base: &Snapshot, rival: &Snapshot) -> Result<[Snapshot; 2]> {
        let schema = schema_of(rival)?;
        let mut moves = Vec::new();
        let (differences, _) = changes(base, rival)?;
        differences.for_each(&mut |header, insert| {
            if insert.op == Op::Insert {
                let delete = Change {
                    op: Op::Delete,
                    old: insert.new,
                    new: None,
                    ..insert
                };
                let [delete, insert] =
                    [delete, insert].map(|change| self.statement([&schema; 2], &header, &change));
                if let (Some(delete), Some(insert)) = (delete, insert) {
                    moves.push((delete, insert));
                }
            }
        })?;

        // Each INSERT is labelled with its DELETE, so that the rival keeps the rows that the base
        // rejects.
        let (base, rejected) = edited(base, moves.clone())?;
        let deletes = moves
            .into_iter()
            .filter(|(delete, _)| !rejected.contains(delete));
        let (rival, _) = edited(rival, deletes.map(|(delete, insert)| (insert, delete)))?;
        Ok([base, rival])
    }

    /// Returns the disputed values that a change writes, or `None` if it touches nothing disputed.
    fn values<'n>(
        &self,
        names: &'n [String],
        header: &TableHeader<'_>,
        change: &Change<'_>,
    ) -> Option<Vec<(&'n String, Sql)>> {
        let disputed = self.0.get(&(header.name.to_owned(), change.key(header)))?;
        // An inserted row cannot be written in part, so all its values count.
        let is_disputed = |name| {
            change.op == Op::Insert || disputed.as_ref().is_none_or(|names| names.contains(name))
        };
        let values = Vec::from_iter(written(names, change).filter(|(name, _)| is_disputed(name)));
        (change.op == Op::Delete || !values.is_empty()).then_some(values)
    }

    /// Returns the conflicts between the sides, and a base that has the losing side's disputed
    /// values, so that a three-way merge takes the winner's.
    pub(crate) fn settle(
        &self,
        base: &Snapshot,
        collisions: &Collisions,
        Pair { ours, theirs }: Pair<&Snapshot>,
        policy: Policy,
    ) -> Result<(Snapshot, Vec<Conflict>)> {
        let schema = schema_of(theirs)?;

        // List the disputed values in which the sides differ.
        let mut conflicts = Vec::new();
        let mut removals = Vec::new();
        let (differences, _) = changes(ours, theirs)?;
        differences.for_each(&mut |header, change| {
            let names = columns(&schema, &header);
            if self.values(&names, &header, &change).is_none() {
                return;
            }
            let mut row = row(header.name, &names, &header, &change);
            if change.op == Op::Update && collisions.contains(&(row.table.clone(), row.key.clone()))
            {
                // The sides may have chosen different rows. Remove the base's row, so that those
                // collide again.
                let delete = Change {
                    op: Op::Delete,
                    new: None,
                    ..change
                };
                if let Some(sql) = self.statement([&schema; 2], &header, &delete) {
                    removals.push((Op::Delete, row.table, sql));
                }
                return;
            }
            // These changes lead from our side to theirs, so the old values are ours.
            let current = row.old.take();
            conflicts.push(Conflict {
                reason: Some(REASON.into()),
                ..Conflict::of_change(Kind::Both, row, current)
            });
        })?;

        // Give the base the loser's values: deletes first, then updates, and then inserts.
        let loser = if policy == Policy::Ours { theirs } else { ours };
        let base_schema = schema_of(base)?;
        let loser_schema = schema_of(loser)?;
        let mut statements = Vec::new();
        let (loser_changes, _) = changes(base, loser)?;
        loser_changes.for_each(&mut |header, change| {
            if let Some(sql) = self.statement([&base_schema, &loser_schema], &header, &change) {
                statements.push((change.op, header.name.to_owned(), sql));
            }
        })?;
        statements.sort_by_key(|(op, ..)| (*op != Op::Delete, *op == Op::Insert));
        statements.extend(removals);
        let (base, rejected) = edited(
            base,
            statements.into_iter().map(|(_, table, sql)| (table, sql)),
        )?;

        let reason = "the merge bases conflict about its rows (check the result with maniac_diff)";
        for table in &rejected {
            conflicts.push(Conflict::of_object("table", table, reason, policy));
        }
        Ok((base, conflicts))
    }

    /// Spells the disputed part of a side's change, for the columns that the base has.
    /// Returns `None` if nothing of it is disputed, or the base lacks the table.
    fn statement(
        &self,
        [base, side]: [&Schema; 2],
        header: &TableHeader<'_>,
        change: &Change<'_>,
    ) -> Option<Sql> {
        let names = columns(side, header);
        let base_columns = &base.table(header.name)?.columns;
        let values = self.values(&names, header, change)?.into_iter();
        let values = values.filter(|(name, _)| {
            base_columns
                .iter()
                .any(|column| column.name.is_spelled(name))
        });
        let lists = |pairs: Vec<(&String, Sql)>| {
            let (names, values): (Vec<_>, Vec<_>) = pairs
                .into_iter()
                .map(|(name, value)| (quote_identifier(name), value))
                .unzip();
            (names.iter().joined(", "), values.iter().joined(", "))
        };
        let key = defined(change.keyed()).filter(|(n, _)| header.is_key(*n));
        let (key, id) = lists(
            key.map(|(n, value)| (&names[n], sql_literal(&value)))
                .collect(),
        );
        let table = quote_identifier(header.name);
        let (names, values) = lists(values.collect());
        Some(match change.op {
            Op::Delete => sql!("DELETE FROM {table} WHERE ({key}) = ({id})"),
            Op::Insert => sql!("INSERT OR ABORT INTO {table}({names}) VALUES ({values})"),
            Op::Update if names.is_empty() => return None,
            Op::Update => {
                sql!("UPDATE OR ABORT {table} SET ({names}) = ({values}) WHERE ({key}) = ({id})")
            }
        })
    }
}
