//! Decides, column by column, between the changes of an undo and the later writes to their rows.
//!
//! "Ours" has the later writes. So the policy `Theirs` lets the undo win, and `Ours` the later
//! writes.

use std::collections::HashMap;

use maniac_base::Value;
use maniac_changeset::{Change, Field, Op, Record, TableHeader, Target};
use maniac_history::{JsonObject, columns, row};
use maniac_sqlite_format::{Collation, TableKind};

use super::later_writes::{ColumnWrite, LaterWrites, Writes};
use crate::column_names::is_named_as_counter;
use crate::conflict::{Conflict, Kind, Policy, Resolution};
use crate::counters::Counters;
use crate::error::Result;
use crate::number::Number;
use crate::planner::diff::Schemas;
use crate::planner::key::integer_key;
use crate::planner::plan::{MergePlan, Omitted};
use crate::planner::rows::reused_keys::RowId;
use crate::planner::rows::shape::bytes;
use crate::planner::rows::values::winner;
use crate::spool::Spool;
use crate::spool::defined;
use crate::three_way::{Pair, Side};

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

/// A field that the undo restores, and that a later version has written too.
struct RewrittenField<'w> {
    /// The index in the change's records.
    index: usize,
    write: &'w ColumnWrite,
}

impl Overlap<'_> {
    /// Removes the values that lose to later ones from `changes` and from the plan's increments.
    pub(crate) fn resolve(mut self, changes: &mut Spool) -> Result<()> {
        let later = self.later;
        if later.rows.is_empty() && later.reused.is_empty() {
            return Ok(());
        }
        *changes =
            changes.rewritten(&mut |out, header, change| self.change(out, &header, &change))?;
        let increments = std::mem::take(&mut self.plan.increments);
        self.plan.increments = increments.rewritten(&mut |out, header, change| {
            // An increment adds to any later value, so only a conflict of its whole row matters.
            if !self.whole_row(out, &header, &change) {
                out.push(&header, &change);
            }
        })?;
        Ok(())
    }

    /// Writes what remains of a change.
    fn change(&mut self, out: &mut Spool, header: &TableHeader<'_>, change: &Change<'_>) {
        // The rows of shadow tables are left to the merge of their virtual table.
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
    }

    /// Describes a change of the undo as a conflict, without the row's current values.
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

    /// Notes that a part of a table's changes is left out, and with `id`, that row as a whole.
    fn omit(&mut self, header: &TableHeader<'_>, id: Option<i64>) {
        self.omitted
            .rows
            .entry(Target::of(header).table.into())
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
        let has_ids = self
            .schemas
            .theirs
            .table(header.name)
            .is_some_and(|table| table.rowid_alias.is_some());
        // A change is misdirected if it would write to another row, or give a child to one.
        let misdirected = self.misdirected(&id, has_ids, header, change);
        let is_misdirected = misdirected.is_some();
        let Some(conflict) =
            misdirected.or_else(|| self.row_conflict(self.later.rows.get(&id)?, header, change))
        else {
            return false;
        };

        // The merge of rows resolves a taken key itself, and checks the rows that refer to it. So
        // such an insert is kept under every policy.
        let is_taken = change.op == Op::Insert && conflict.current.is_some();
        if is_taken
            && has_ids
            && let Some(key) = integer_key(header, change)
        {
            self.plan.reused_ids.push((header.name.to_owned(), key));
        }
        if self.policy == Policy::Ours && !is_taken {
            self.omit(header, integer_key(header, change));
        } else {
            out.push(header, change);
        }

        // No policy may write to another row, or give a child to one, so 'theirs' is refused.
        if is_misdirected && self.policy == Policy::Theirs {
            self.plan.refusals.push(conflict);
        } else {
            self.plan.conflicts.push(conflict);
        }
        true
    }

    /// Returns a conflict if the id of the change's row, or of its parent, means another row now.
    /// `has_ids` is true if the table has an INTEGER PRIMARY KEY.
    fn misdirected(
        &self,
        id: &RowId,
        has_ids: bool,
        header: &TableHeader<'_>,
        change: &Change<'_>,
    ) -> Option<Conflict> {
        let reused = &self.later.reused;
        // An insert under a reused id overwrites nothing, and is left to `row_conflict`.
        if has_ids
            && change.op != Op::Insert
            && let Some(version) = reused.reused_by(id)
        {
            let reason = format!("its key was used again by version {version}");
            return Some(self.conflict(Kind::Both, header, change, reason));
        }
        for parent in reused.parents(header, change) {
            if let Some(version) = reused.reused_by(&parent) {
                let (table, _) = parent;
                let reason =
                    format!("its parent's id in {table} was used again by version {version}");
                return Some(self.conflict(Kind::ForeignKey, header, change, reason));
            }
        }
        None
    }

    /// Returns a conflict if later writes have inserted, deleted or changed the row as a whole.
    fn row_conflict(
        &self,
        writes: &Writes,
        header: &TableHeader<'_>,
        change: &Change<'_>,
    ) -> Option<Conflict> {
        let target = Target::of(header);
        let names = columns(&self.schemas.theirs, header);
        let table = match self.schemas.base.table(target.table) {
            Some(table) => table,
            // The mistake has dropped the table, so only the earlier version has its definition.
            None if change.op == Op::Insert => self.schemas.theirs.table(target.table)?,
            None => return None,
        };
        let reason = match (change.op, writes.inserted, writes.deleted) {
            // An unrelated row has had the id for a while, but the id is free again.
            (Op::Insert, ..) if table.rowid_alias.is_some() && writes.newest.is_none() => {
                return None;
            }
            (_, Some(version), _) => format!("its key was used again by version {version}"),
            (op, None, Some(version)) => {
                // A restored column needs no value for a deleted row, so that is no conflict.
                let mut written = change
                    .new
                    .into_iter()
                    .flat_map(defined)
                    .map(|(n, _)| &names[n]);
                let is_kept = op != Op::Update
                    || written.any(|name| {
                        table
                            .columns
                            .iter()
                            .any(|column| column.name.is_spelled(name))
                    });
                if !is_kept {
                    return None;
                }
                format!("deleted by version {version}")
            }
            // Two updates are compared column by column, in `columns`.
            (Op::Update, None, None) => return None,
            (_, None, None) => format!(
                "the row was changed by version {}",
                writes.updated.last()?.version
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

        // Let the rules decide each value that was written again.
        let mut undecided = Vec::new();
        let mut superseded = Vec::new();
        let mut rules = Vec::new();
        for write in &writes.updated {
            let ColumnWrite { column, value, .. } = write;
            let Some((index, restored)) = defined(new).find(|(n, _)| names[*n] == *column) else {
                continue;
            };
            let rule = self.plan.rules.of_column(table, column);
            let values = Pair {
                ours: value,
                theirs: &restored,
            };
            match rule.and_then(|rule| winner(rule, values, &Collation::Binary)) {
                Some(Side::Ours) => superseded.push(RewrittenField { index, write }),
                // The rule prefers the restored value, so the undo writes it.
                Some(Side::Theirs) => {}
                None => {
                    undecided.push(RewrittenField { index, write });
                    // A mistake that has only cleared values was probably corrected by an
                    // assignment, so a counter's name is then no reason to advise 'sum'.
                    let is_reset = !self.has_inserts
                        && old.values().nth(index) == Some(Some(Value::Integer(0)));
                    let is_counter = self.counters.has(table, column)
                        || (is_named_as_counter(column) && !is_reset);
                    if is_counter && Number::of(value).is_some() && Number::of(&restored).is_some()
                    {
                        rules.push(format!("{table}.{column}=sum"));
                    }
                }
            }
        }
        if undecided.is_empty() && superseded.is_empty() {
            return false;
        }

        if let Some(conflict) = self.field_conflict(header, change, &undecided) {
            self.plan.conflicts.push(Conflict { rules, ..conflict });
        }
        if let Some(conflict) = self.field_conflict(header, change, &superseded) {
            self.plan.superseded.push(Conflict {
                resolution: Resolution::Omitted,
                ..conflict
            });
        }

        let mut lost = superseded;
        if self.policy == Policy::Ours {
            lost.extend(undecided);
        }
        self.write_without(&lost, [old, new], header, change, out);
        true
    }

    /// Writes an update without the fields that have lost, unless it then changes nothing.
    fn write_without(
        &mut self,
        lost: &[RewrittenField<'_>],
        [old, new]: [Record<'_>; 2],
        header: &TableHeader<'_>,
        change: &Change<'_>,
        out: &mut Spool,
    ) {
        let rest = [old, new].map(|record| {
            let kept = |(n, field)| {
                if lost.iter().any(|lost| lost.index == n) {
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
        if has_values {
            // With `None`, only some fields are left out, and not the whole row.
            self.omit(header, None);
            out.push(
                header,
                &Change {
                    old,
                    new,
                    ..*change
                },
            );
        } else {
            self.omit(header, integer_key(header, change));
        }
    }

    /// Describes fields that were written again, or returns `None` if there are none.
    fn field_conflict(
        &self,
        header: &TableHeader<'_>,
        change: &Change<'_>,
        fields: &[RewrittenField<'_>],
    ) -> Option<Conflict> {
        let version = fields.last()?.write.version;
        let table = Target::of(header).table;
        let mut current = JsonObject::default();
        let mut names = Vec::new();
        for RewrittenField { write, .. } in fields {
            current.add(&write.column, &write.value);
            names.push(format!("{table}.{}", write.column));
        }
        let names = names.join(", ");
        let reason = format!("{names} changed again by version {version}");
        Some(Conflict {
            current: Some(current.finish()),
            ..self.conflict(Kind::Both, header, change, reason)
        })
    }
}

/// Adds conflicts to those of the three-way merge, so that each row is listed once.
pub(crate) fn add_conflicts(conflicts: &mut Vec<Conflict>, later: Vec<Conflict>) {
    let row = |conflict: &Conflict| (conflict.table.clone(), conflict.key.clone());
    let mut indexes: HashMap<_, usize> = conflicts.iter().map(row).zip(0..).collect();
    for conflict in later {
        let index = *indexes.entry(row(&conflict)).or_insert(conflicts.len());
        match conflicts.get_mut(index) {
            // The reason from the later writes is more specific, since it names their version.
            Some(listed) => {
                listed.reason = conflict.reason;
                listed.rules = conflict.rules;
            }
            None => conflicts.push(conflict),
        }
    }
}
