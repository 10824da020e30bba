//! Shows what a repair would do, without writing anything.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::sync::Arc;

use maniac_base::Value;
use maniac_changeset::{Change, Op, TableHeader, Target};
use maniac_history::relations::{Field, Row, Rows};
use maniac_history::{JsonObject, TableRow, columns, row, sql_literal};
use maniac_sqlite_format::{Schema, TableKind};
use maniac_sqlite_host::private_connection::to_snapshot;
use maniac_store::Snapshot;

use super::request::Repair;
use super::script::{self, Frame};
use crate::apply::combine::combined;
use crate::apply::row_sql::{NewValues, row_sql};
use crate::apply::table::defined;
use crate::conflict::{Policy, object_key};
use crate::error::Result;
use crate::merge::{Sides, misplaced, planned};
use crate::outcome::Applied;
use crate::planner::MergePlan;
use crate::schema_cache::schema_of;
use crate::spool::each;

/// The plan of a repair. Constraints are checked only when it is applied.
pub struct Preview {
    plan: MergePlan,
    ours: Arc<Schema>,
    policy: Policy,
    checks_foreign_keys: bool,
}

type Render = fn(&Schema, &TableHeader<'_>, &Change<'_>, NewValues) -> Row;

impl Preview {
    /// Plans a repair of `ours` for a script or for a list of rows, and also returns its conflicts.
    ///
    /// # Errors
    /// Fails as a merge does.
    pub fn new(mut repair: Repair, ours: &Snapshot, is_script: bool) -> Result<(Preview, Applied)> {
        repair.options.scope.get_or_insert_default().is_script = is_script;
        let (sides, policy) = (Sides::new(repair.source(), ours.clone(), &repair.options)?, repair.options.policy);
        let mut plan = sides.plan(policy, &HashSet::new())?;
        let misplaced = misplaced(&to_snapshot(ours)?, [ours, &sides.theirs], &plan, policy)?;
        plan.refusals.extend(misplaced);
        let applied = planned(&plan, policy);
        if policy == Policy::Theirs {
            plan.numbers.append(&mut plan.conflicting_numbers);
        }
        Ok((Preview { plan, ours: schema_of(ours)?, policy, checks_foreign_keys: repair.checks_foreign_keys }, applied))
    }

    /// Returns the changes, with the columns of `maniac_diff`.
    ///
    /// # Errors
    /// `Host` if a spill file fails.
    pub fn rows(mut self) -> Result<Rows> {
        self.plan.rowids = Default::default();
        let mut head = self.schema_rows();
        head.extend(self.plan.numbers.iter().map(|(name, number)| {
            let (key, new) = (format!(r#"{{"name":"{name}"}}"#), Some(format!(r#"{{"value":{number}}}"#)));
            TableRow { table: "sqlite_header".into(), op: Op::Insert, key, old: None, new, shadow_of: None }
        }));
        Ok(Box::new(head.into_iter().map(fields).map(Ok).chain(self.render(describe)?)))
    }

    /// Returns the lines of an SQL script.
    ///
    /// # Errors
    /// `BadArgument` if a script could not check all that it overwrites.
    pub fn script(self) -> Result<Rows> {
        let Frame { head, tail } = script::frame(&self.plan, &self.ours, self.checks_foreign_keys)?;
        let lines = |lines: Vec<String>| lines.into_iter().map(|line| Ok(vec![Field::Text(line)]));
        let rows = self.render(|schema, header, change, meaning| {
            let sql = row_sql(&columns(schema, header), header, change, meaning);
            vec![Field::Text(script::row_line(&sql, change.op))]
        })?;
        Ok(Box::new(lines(head).chain(rows).chain(lines(tail))))
    }

    /// Converts the changes of rows, one piece at a time.
    fn render(self, render: Render) -> Result<Rows> {
        let Preview { plan, policy, .. } = self;
        let spools = [
            (combined(&plan.changes, &plan.conflicting, policy == Policy::Theirs)?, NewValues::Exact),
            (plan.appended, NewValues::Appended),
            (combined(&plan.replayed, &plan.conflicting_replayed, policy == Policy::Ours)?, NewValues::Exact),
            (plan.appended_replayed, NewValues::Appended),
            (plan.by_hidden_rowid, NewValues::Exact),
            (plan.increments, NewValues::Increments),
        ];
        // A script never refills a table, so only their rows are inserted.
        let (tables, [rowids, _]) = (plan.tables, plan.rowids);
        let pieces = Vec::from_iter((0..spools.len()).flat_map(|n| spools[n].0.pieces().map(move |piece| (n, piece))));
        Ok(Box::new(pieces.into_iter().flat_map(move |(n, piece)| {
            let ((spool, meaning), mut rows) = (&spools[n], Vec::new());
            match spool.read(piece) {
                Ok(piece) => {
                    each(&piece, |header, change| {
                        let rowids = rowids.as_ref().filter(|_| change.op == Op::Insert);
                        let rowid =
                            rowids.map_or(Ok(None), |rowids| rowids.of(&header, change.keyed())).map_err(Into::into);
                        rows.push(rowid.map(|rowid| {
                            render(&tables, &header, &change, rowid.map_or(*meaning, NewValues::Restored))
                        }));
                    })
                    .expect("a spool holds whole changes")
                }
                Err(error) => rows.push(Err(error.into())),
            }
            rows
        })))
    }

    fn schema_rows(&self) -> Vec<TableRow> {
        let MergePlan { ours, objects, tables, .. } = &self.plan;
        let [old, mut new] = [ours, objects].map(|objects| {
            BTreeMap::from_iter(objects.iter().map(|object| ((&*object.kind, &object.name), &object.sql)))
        });
        new.extend(tables.tables.iter().map(|table| (("table", &table.name), &table.sql)));
        let changed =
            BTreeSet::from_iter(old.keys().chain(new.keys()).filter(|key| {
                self.plan.changes_schema() && old.get(key) != new.get(key) && !key.1.starts_with("sqlite_")
            }));
        Vec::from_iter(changed.into_iter().map(|key @ (kind, name)| {
            let json = |sql: &&String| serde_json::json!({"type": kind, "name": name, "sql": sql}).to_string();
            let (old, new) = (old.get(key).map(json), new.get(key).map(json));
            let op = match (&old, &new) {
                (None, _) => Op::Insert,
                (_, None) => Op::Delete,
                _ => Op::Update,
            };
            TableRow { table: "sqlite_schema".into(), op, key: object_key(kind, name), old, new, shadow_of: None }
        }))
    }
}

/// A counter `n` is shown as a change from `"n"` to `"n + 1"`.
fn describe(schema: &Schema, header: &TableHeader<'_>, change: &Change<'_>, meaning: NewValues) -> Row {
    let (table, names) = (Target::of(header).table, columns(schema, header));
    let mut row = row(table, &names, header, change);
    if let Some(TableKind::Shadow { of }) = schema.table(table).map(|table| &table.kind) {
        row.shadow_of = Some(of.clone());
    }
    if meaning == NewValues::Increments {
        let (mut old, mut new) = (JsonObject::default(), JsonObject::default());
        for (n, amount) in change.new.into_iter().flat_map(defined) {
            old.add(&names[n], &Value::text(&names[n]));
            new.add(&names[n], &Value::text(&format!("{} + {}", names[n], sql_literal(&amount))));
        }
        (row.old, row.new) = (Some(old.finish()), Some(new.finish()));
    }
    fields(row)
}

fn fields(TableRow { table, op, key, old, new, shadow_of }: TableRow) -> Row {
    vec![Field::Text(table), Field::text(op.name()), Field::Text(key), old.into(), new.into(), shadow_of.into()]
}
