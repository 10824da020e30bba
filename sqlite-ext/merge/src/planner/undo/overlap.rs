//! Decides, column by column, between the changes of an undo and the later writes to their rows.

use std::collections::HashMap;

use maniac_base::Value;
use maniac_changeset::{Change, Field, Op, Record, TableHeader, Target};
use maniac_history::{JsonObject, columns, row};
use maniac_sqlite_format::{Collation, TableKind};

use super::later_writes::{LaterWrites, Writes, spelled};
use crate::column_names::is_named_as_counter;
use crate::conflict::OURS;
use crate::conflict::{Conflict, Kind, Policy, Resolution};
use crate::counters::Counters;
use crate::error::Result;
use crate::number::Number;
use crate::planner::diff::Schemas;
use crate::planner::key::integer_key;
use crate::planner::plan::{MergePlan, Omitted};
use crate::planner::rows::shape::bytes;
use crate::planner::rows::values::winner;
use crate::spool::Spool;
use crate::spool::defined;

/// Compares an undo with the later writes.
pub(crate) struct Overlap<'o> {
    pub later: &'o LaterWrites,
    pub schemas: &'o Schemas,
    pub policy: Policy,
    pub counters: Counters,
    /// True if the undo inserts or deletes rows.
    pub has_inserts: bool,
    pub omitted: &'o mut Omitted,
    /// It has the rules, and receives the conflicts.
    pub plan: &'o mut MergePlan,
}

impl Overlap<'_> {
    /// Removes the values that lose to later ones from `changes` and from the plan's increments.
    pub(crate) fn resolve(mut self, changes: &mut Spool) -> Result<()> {
        let later = self.later;
        let mut has_rows = false;
        let mut repeated = Vec::new();
        let increments = self.plan.increments.rows();
        if !later.rows.is_empty() || !later.reused.is_empty() {
            *changes = changes.rewritten(&mut |out, header, change| {
                has_rows |= self.change(out, &header, &change)
            })?;
            self.plan.increments = std::mem::take(&mut self.plan.increments).rewritten(
                &mut |out, header, change| {
                    let writes = later
                        .rows
                        .get(&(header.name.to_owned(), change.key(&header)));
                    let mut amounts = change.new.into_iter().flat_map(|new| spelled(new.values()));
                    repeated
                        .extend(amounts.find_map(|amount| writes?.amounts.get(&amount).copied()));
                    if !self.whole_row(out, &header, &change) {
                        out.push(&header, &change);
                    }
                },
            )?;
        }
        let repeated = repeated
            .last()
            .copied()
            .filter(|_| !has_rows && 2 * repeated.len() > increments);
        self.plan.refusals.extend(repeated.or(later.earlier_undo()).map(|version| {
            let reason =
                format!("version {version} has made such changes already. If that was no undo, add --force or 'force'");
            Conflict::of_undo(reason)
        }));
        Ok(())
    }

    /// Writes what remains of a change. Returns true if it is of an ordinary row, and has no overlap.
    fn change(&mut self, out: &mut Spool, header: &TableHeader<'_>, change: &Change<'_>) -> bool {
        let is_ordinary = self
            .schemas
            .theirs
            .table(Target::of(header).table)
            .is_some_and(|table| table.kind == TableKind::Ordinary);
        let overlaps = is_ordinary
            && (self.whole_row(out, header, change) || self.columns(out, header, change));
        if !overlaps {
            out.push(header, change);
        }
        is_ordinary && !overlaps
    }

    fn conflict(
        &self,
        kind: Kind,
        header: &TableHeader<'_>,
        change: &Change<'_>,
        reason: String,
    ) -> Conflict {
        let described = row(
            Target::of(header).table,
            &columns(&self.schemas.theirs, header),
            header,
            change,
        );
        Conflict {
            reason: Some(reason),
            ..Conflict::of_change(kind, described, None)
        }
    }

    fn omit(&mut self, header: &TableHeader<'_>, id: Option<i64>) {
        self.omitted
            .rows
            .entry(Target::of(header).table.to_ascii_lowercase())
            .or_default()
            .extend(id);
    }

    /// Handles a change that conflicts as a whole, and returns false for any other.
    fn whole_row(
        &mut self,
        out: &mut Spool,
        header: &TableHeader<'_>,
        change: &Change<'_>,
    ) -> bool {
        let id = (header.name.to_owned(), change.key(header));
        let reused = &self.later.reused;
        let has_ids = self
            .schemas
            .theirs
            .table(header.name)
            .is_some_and(|table| table.rowid_alias.is_some());
        let replaced = reused
            .reused_by(&id)
            .filter(|_| has_ids && change.op != Op::Insert);
        let replaced = replaced.map(|version| {
            (
                Kind::Both,
                format!("its key was used again by version {version}"),
            )
        });
        let misdirected = replaced.or_else(|| {
            reused.parents(header, change).find_map(|parent| {
                let version = reused.reused_by(&parent)?;
                Some((
                    Kind::ForeignKey,
                    format!(
                        "its parent's id in {} was used again by version {version}",
                        parent.0
                    ),
                ))
            })
        });
        let misdirected =
            misdirected.map(|(kind, reason)| self.conflict(kind, header, change, reason));
        let is_misdirected = misdirected.is_some();
        let Some(conflict) =
            misdirected.or_else(|| self.row_conflict(self.later.rows.get(&id)?, header, change))
        else {
            return false;
        };
        // The merge of rows resolves a taken key itself, and checks the rows that refer to it.
        let is_taken = change.op == Op::Insert && conflict.current.is_some();
        self.plan.reused_ids.extend(
            integer_key(header, change)
                .filter(|_| is_taken && has_ids)
                .map(|key| (id.0, key)),
        );
        if self.policy == Policy::Ours && !is_taken {
            self.omit(header, integer_key(header, change));
        } else {
            out.push(header, change);
        }
        // No policy writes to another row, or gives a child to one.
        if is_misdirected && self.policy == Policy::Theirs {
            &mut self.plan.refusals
        } else {
            &mut self.plan.conflicts
        }
        .push(conflict);
        true
    }

    fn row_conflict(
        &self,
        writes: &Writes,
        header: &TableHeader<'_>,
        change: &Change<'_>,
    ) -> Option<Conflict> {
        let target = Target::of(header);
        let names = columns(&self.schemas.theirs, header);
        let table = self.schemas.base.table(target.table).or(self
            .schemas
            .theirs
            .table(target.table)
            .filter(|_| change.op == Op::Insert))?;
        let reason = match (change.op, writes.inserted, writes.deleted) {
            // An unrelated row has had the id for a while.
            (Op::Insert, ..) if table.rowid_alias.is_some() && writes.newest.is_none() => {
                return None;
            }
            (_, Some(version), _) => format!("its key was used again by version {version}"),
            (op, None, Some(version)) => {
                // A restored column needs no value for a deleted row.
                let mut written = change
                    .new
                    .into_iter()
                    .flat_map(defined)
                    .map(|(n, _)| &names[n]);
                let is_kept = op != Op::Update
                    || written.any(|name| table.columns.iter().any(|column| column.name == *name));
                is_kept.then(|| format!("deleted by version {version}"))?
            }
            (Op::Update, None, None) => return None,
            (_, None, None) => format!(
                "the row was changed by version {}",
                writes.updated.last()?.1
            ),
        };
        let conflict = Conflict {
            current: writes.newest.clone(),
            ..self.conflict(Kind::Both, header, change, reason)
        };
        // A row without a key gets another rowid, unless it seems to be back already.
        let is_appended = change.op == Op::Insert && (target.null_key || table.key.is_empty());
        (!is_appended || conflict.current == conflict.new).then_some(conflict)
    }

    /// Handles an update of values that were written again, and returns false for any other change.
    fn columns(&mut self, out: &mut Spool, header: &TableHeader<'_>, change: &Change<'_>) -> bool {
        let writes = self
            .later
            .rows
            .get(&(header.name.to_owned(), change.key(header)));
        let (Some(writes), Some(old), Some(new)) = (writes, change.old, change.new) else {
            return false;
        };
        let table = Target::of(header).table;
        let names = columns(&self.schemas.theirs, header);
        let mut undecided = Vec::new();
        let mut superseded = Vec::new();
        let mut rules = Vec::new();
        for (name, version, value) in &writes.updated {
            let Some((n, restored)) = defined(new).find(|(n, _)| names[*n] == *name) else {
                continue;
            };
            match self
                .plan
                .rules
                .of_column(table, name)
                .and_then(|rule| winner(rule, [value, &restored], &Collation::Binary))
            {
                Some(side) => superseded.extend((side == OURS).then_some((n, version, value))),
                None => {
                    undecided.push((n, version, value));
                    // A mistake that has only cleared values was probably corrected by an assignment.
                    let is_reset =
                        !self.has_inserts && old.values().nth(n) == Some(Some(Value::Integer(0)));
                    let is_counter =
                        self.counters.has(table, name) || (is_named_as_counter(name) && !is_reset);
                    rules.extend(
                        Number::of(value)
                            .and(Number::of(&restored))
                            .filter(|_| is_counter)
                            .map(|_| format!("{table}.{name}=sum")),
                    );
                }
            }
        }
        let [conflict, by_rule] = [&undecided, &superseded].map(|fields| {
            let version = fields.last()?.1;
            let mut current = JsonObject::default();
            for (n, _, value) in fields.iter() {
                current.add(&names[*n], value);
            }
            let names = Vec::from_iter(
                fields
                    .iter()
                    .map(|(n, ..)| format!("{table}.{}", names[*n])),
            )
            .join(", ");
            let reason = format!("{names} changed again by version {version}");
            Some(Conflict {
                current: Some(current.finish()),
                ..self.conflict(Kind::Both, header, change, reason)
            })
        });
        if conflict.is_none() && by_rule.is_none() {
            return false;
        }
        self.plan
            .conflicts
            .extend(conflict.map(|conflict| Conflict { rules, ..conflict }));
        self.plan
            .superseded
            .extend(by_rule.map(|conflict| Conflict {
                resolution: Resolution::Omitted,
                ..conflict
            }));
        superseded.extend(
            undecided
                .into_iter()
                .filter(|_| self.policy == Policy::Ours),
        );
        let rest = [old, new].map(|record| {
            let kept = |(n, field)| {
                if superseded.iter().any(|lost| lost.0 == n) {
                    Field::UNDEFINED
                } else {
                    field
                }
            };
            bytes(&Vec::from_iter(record.fields().enumerate().map(kept)))
        });
        let [old, new] = rest
            .each_ref()
            .map(|bytes| Record::parse(bytes, header.columns()).ok());
        let has_values = new.is_some_and(|new| defined(new).next().is_some());
        self.omit(header, integer_key(header, change).filter(|_| !has_values));
        if has_values {
            out.push(
                header,
                &Change {
                    old,
                    new,
                    ..*change
                },
            );
        }
        true
    }
}

/// Adds conflicts to those of the three-way merge, so that each row is listed once.
pub(crate) fn add_conflicts(conflicts: &mut Vec<Conflict>, later: Vec<Conflict>) {
    let row = |conflict: &Conflict| (conflict.table.clone(), conflict.key.clone());
    let mut indexes: HashMap<_, usize> = conflicts.iter().map(row).zip(0..).collect();
    for conflict in later {
        let index = *indexes.entry(row(&conflict)).or_insert(conflicts.len());
        match conflicts.get_mut(index) {
            Some(known) => (known.reason, known.rules) = (conflict.reason, conflict.rules),
            None => conflicts.push(conflict),
        }
    }
}
