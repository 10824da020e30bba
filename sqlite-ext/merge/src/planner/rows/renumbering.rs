//! Keeps both rows where both sides inserted under one automatic id, by giving ours a new id.
//!
//! The new id reaches every column that refers to the old one. Such values occur only in rows that
//! our side has written, so it suffices to rewrite our changeset.
//!
//! A column is given as the names of its table and itself.

use std::collections::{BTreeMap, HashMap};

use maniac_base::Value;
use maniac_changeset::{Change, Op, Record, TableHeader, Target, push_value};
use maniac_history::HistoryError;
use maniac_sql::Name;
use maniac_sqlite_format::{Database, Schema, Table, quote_literal};
use maniac_store::Snapshot;

use crate::column_names::likely_references;
use crate::conflict::{Conflict, Kind};
use crate::constraints::{Constraints, id_column};
use crate::error::Result;
use crate::key_filter::KeyFilter;
use crate::planner::diff::settings;
use crate::planner::key::integer_key;
use crate::planner::matching::lineages::{Lineage, SideTable};
use crate::planner::plan::{MergePlan, Renumbered};
use crate::planner::same_rows::SameRows;
use crate::rules::{Rule, Rules};
use crate::spool::{Spool, each};
use crate::three_way::{Pair, ThreeWay};
use crate::virtual_tables::content::{Content, virtual_tables};
use crate::virtual_tables::index_step::{Index, IndexStep};
use crate::virtual_tables::triggers::feeds;

impl Constraints {
    /// Returns true if the rules or the options let the table's rows get new ids.
    pub(crate) fn renumbers(&self, lineage: &Lineage) -> bool {
        lineage
            .current_name()
            .is_some_and(|name| self.renumbered.contains(name))
    }

    /// Returns true if both sides' equal new rows are separate rows, in a table without a key.
    pub(crate) fn keeps_equal_rows(&self, lineage: &Lineage) -> bool {
        // A table that a side has created or replaced may have been filled with the same rows
        // twice. A unique index would reject the second copy.
        lineage.is_inherited()
            && self.renumbers(lineage)
            && !lineage.is_virtual()
            && !lineage.is_shadow()
            && !self
                .unique_keys
                .iter()
                .any(|(name, _)| lineage.current_name() == Some(name))
    }

    /// Returns a column, and all columns that refer to it through any number of foreign keys.
    pub(crate) fn referring(&self, column: (Name, Name)) -> Vec<(Name, Name)> {
        let mut columns = vec![column];
        let mut next = 0;
        while let Some(parent) = columns.get(next).cloned() {
            for key in self.foreign_keys.iter().filter(|key| key.parent == parent) {
                if !columns.contains(&key.child) {
                    columns.push(key.child.clone());
                }
            }
            next += 1;
        }
        columns
    }
}

/// The name under which the rowid of a virtual table is mapped.
const ROWID: &str = "rowid";

/// New ids by old ones.
type Ids = BTreeMap<i64, i64>;

/// The new ids of the values in certain columns.
#[derive(Default)]
pub(crate) struct Renumbering {
    /// By table.
    columns: HashMap<Name, Vec<(Position, Ids)>>,
}

/// A field of a record. Columns count from the end, because a record may begin with the rowid.
#[derive(Clone, Copy)]
enum Position {
    First,
    FromEnd(usize),
}

/// The result of [`Renumbering::rewrite`].
pub(crate) struct Rewritten {
    /// The changeset as it would be if the new ids had been used from the start.
    pub changes: Spool,
    /// The changeset from the result of the original to the result of `changes`.
    pub correction: Spool,
}

impl Renumbering {
    /// Returns a record with the new ids, or `None` if it has no old one.
    fn record(&self, header: &TableHeader<'_>, record: Record<'_>) -> Option<Vec<u8>> {
        let columns = self.columns.get(&Name::from(Target::of(header).table))?;
        let mut out = Vec::new();
        for (n, field) in record.fields().enumerate() {
            let is_here = |position| match position {
                Position::First => n == 0,
                Position::FromEnd(count) => n + count + 1 == header.columns(),
            };
            let mut ids = columns.iter().filter(|(position, _)| is_here(*position));
            match ids.find_map(|(_, ids)| new_id(ids, &field.value()?)) {
                Some(value) => push_value(&mut out, &value),
                None => out.extend(field.bytes()),
            }
        }
        (out != record.bytes()).then_some(out)
    }

    /// Replaces the old ids in the new values of a changeset.
    pub(crate) fn rewrite(&self, changeset: &Spool) -> Result<Rewritten> {
        let mut correction = changeset.sibling();
        let changes = changeset.rewritten(&mut |changes, header, change| {
            // A deletion is of a row of the base, which has none of the new ids.
            let Some(written) = change.new else {
                return changes.push(&header, &change);
            };
            let Some(bytes) = self.record(&header, written) else {
                return changes.push(&header, &change);
            };
            let new = Record::parse(&bytes, header.columns()).expect("only values were replaced");
            let renumbered = Change {
                new: Some(new),
                ..change
            };
            changes.push(&header, &renumbered);

            if let Some(old) = change.old {
                // Correct an update by another one, which starts from the values that it wrote.
                let mut current = Vec::new();
                for (n, (key, value)) in old.fields().zip(written.fields()).enumerate() {
                    let field = if header.is_key(n) { key } else { value };
                    current.extend_from_slice(field.bytes());
                }
                let current =
                    Record::parse(&current, header.columns()).expect("the fields of two records");
                correction.push(
                    &header,
                    &Change {
                        old: Some(current),
                        ..renumbered
                    },
                );
            } else {
                // Correct an insert by deleting its row and inserting it again.
                let deletion = Change {
                    op: Op::Delete,
                    old: Some(written),
                    new: None,
                    ..change
                };
                correction.push(&header, &deletion);
                correction.push(&header, &renumbered);
            }
        })?;
        Ok(Rewritten {
            changes,
            correction,
        })
    }
}

/// Returns the new value of a reference, in the storage class that its column has given it.
pub(crate) fn new_id(ids: &Ids, value: &Value<'_>) -> Option<Value<'static>> {
    match value {
        Value::Integer(id) => ids.get(id).map(|new| Value::Integer(*new)),
        Value::Real(id) if id.fract() == 0.0 => {
            ids.get(&(*id as i64)).map(|new| Value::Real(*new as f64))
        }
        Value::Text(_) => ids
            .get(&value.as_str()?.parse().ok()?)
            .map(|new| Value::Text(new.to_string().into_bytes().into())),
        _ => None,
    }
}

/// What is needed to choose the new ids.
pub(crate) struct Inputs<'i> {
    pub constraints: &'i Constraints,
    pub same_rows: &'i SameRows,
    pub lineages: &'i [Lineage],
    /// Our schema.
    pub schema: &'i Schema,
    pub snapshots: ThreeWay<&'i Snapshot>,
    pub settings: &'i settings::Sides,
    pub base_to_ours: &'i Spool,
    pub base_to_theirs: &'i Spool,
}

/// The rows that both sides inserted into a table under the same ids.
struct Collisions<'i> {
    table: &'i Table,
    last_id: i64,
    /// The rows that have no new id so far.
    rows: Vec<CollidingRow<'i>>,
    ids: Ids,
}

/// An id under which each side has inserted a row.
struct CollidingRow<'i> {
    id: i64,
    our_header: TableHeader<'i>,
    ours: Record<'i>,
    theirs: Record<'i>,
}

impl Inputs<'_> {
    /// Chooses the new ids, and adds them to the plan.
    pub(crate) fn plan(&self, plan: &mut MergePlan) -> Result<Renumbering> {
        let ours = Self::inserts_like(self.base_to_ours, self.base_to_theirs)?;
        let theirs = Self::inserts_like(self.base_to_theirs, self.base_to_ours)?;
        let mut tables = Vec::new();
        for lineage in self.lineages {
            tables.extend(self.collisions(
                lineage,
                Pair {
                    ours: &ours,
                    theirs: &theirs,
                },
            )?);
        }

        // Rows that are equal may differ once their parents have been renumbered, so repeat until
        // no further row gets a new id.
        let mut renumbering = Renumbering::default();
        loop {
            let before = plan.renumbered.len();
            for collisions in &mut tables {
                let Collisions {
                    table,
                    last_id,
                    rows,
                    ids,
                } = collisions;
                // Returning true leaves the row its id for now. That is right if both inserts are
                // one row, and unavoidable if no larger id exists.
                rows.retain(|row| {
                    let is_identical = plan.rules.identity(&table.name).is_some()
                        && row.ours == row.theirs
                        && renumbering.record(&row.our_header, row.ours).is_none();
                    if is_identical || self.same_rows.get(&table.name, row.id).is_some() {
                        return true;
                    }
                    let Some(new) = last_id.checked_add(1) else {
                        return true;
                    };
                    *last_id = new;
                    ids.insert(row.id, new);
                    plan.renumbered.push(Renumbered {
                        table: table.name.to_string(),
                        old: row.id,
                        new,
                    });
                    false
                });
            }
            if plan.renumbered.len() == before {
                break;
            }
            renumbering = self.propagate(&tables, &plan.rules);
        }

        if !plan.renumbered.is_empty() {
            plan.renumbering = renumbering.rewrite(self.base_to_ours)?.correction;
        }

        // An index with external content has the old ids, so it is rebuilt.
        for index in virtual_tables(self.schema).into_values() {
            if let Content::External { table, .. } = &index.content
                && renumbering.columns.contains_key(table)
            {
                plan.indexes.push(Index {
                    table: index.table.name.clone(),
                    step: IndexStep::Rebuild,
                });
            }
        }
        Ok(renumbering)
    }

    /// Returns the inserts of `side` whose ids `other` may have inserted too, into any table.
    fn inserts_like(side: &Spool, other: &Spool) -> Result<Vec<u8>> {
        let mut ids = KeyFilter::with_capacity(other.rows());
        other.for_each(&mut |header, change| {
            if let Some(id) = inserted_id(&header, &change) {
                ids.insert(&id);
            }
        })?;
        side.select(&mut |header, change| {
            inserted_id(header, change).is_some_and(|id| ids.may_contain(&id))
        })
    }

    /// Returns the ids of a table that both `changes` insert, if the table can be renumbered.
    fn collisions<'c>(
        &self,
        lineage: &'c Lineage,
        changes: Pair<&'c [u8]>,
    ) -> Result<Option<Collisions<'c>>> {
        let (Some(ours), Some(theirs)) = (&lineage.ours, &lineage.theirs) else {
            return Ok(None);
        };
        let (Some(id), Some(_)) = (id_column(&ours.table), theirs.table.rowid_alias) else {
            return Ok(None);
        };
        let is_recreated =
            lineage.base.is_some() && (ours.columns.is_none() || theirs.columns.is_none());
        // `assigns_ids` is false unless the table is renumbered, and its id is no reference itself.
        if is_recreated || lineage.is_shadow() || !self.constraints.assigns_ids(&ours.table) {
            return Ok(None);
        }
        // A generated column cannot be given the new id, so a reference in one prevents it.
        let is_generated = |(table, name): &(Name, Name)| {
            self.schema.table(table).is_some_and(|table| {
                !table
                    .changeset_columns()
                    .any(|(_, column)| column.name == *name)
            })
        };
        if self.constraints.referring(id).iter().any(is_generated) {
            return Ok(None);
        }

        let their_rows = inserts(changes.theirs, &theirs.table)?;
        let mut rows = Vec::new();
        for (id, (our_header, our_row)) in inserts(changes.ours, &ours.table)? {
            if let Some(&(_, their_row)) = their_rows.get(&id) {
                rows.push(CollidingRow {
                    id,
                    our_header,
                    ours: our_row,
                    theirs: their_row,
                });
            }
        }
        if rows.is_empty() {
            return Ok(None);
        }

        // The new ids begin above all that any of the three versions has used.
        let mut last_id = 0;
        let tables = [
            lineage.base.as_ref(),
            Some(&ours.table),
            Some(&theirs.table),
        ];
        for (table, &snapshot) in tables.into_iter().zip(self.snapshots.iter()) {
            let Some(table) = table.filter(|table| !table.without_rowid) else {
                continue;
            };
            let unreadable = |source| HistoryError::Schema {
                version: snapshot.version(),
                source,
            };
            // `None` means that the database is empty.
            let last_rowid = match Database::open(snapshot).map_err(unreadable)? {
                Some(db) => db.last_rowid(table.root).map_err(unreadable)?,
                None => None,
            };
            let counter = self.settings.max_counter(&table.name);
            last_id = last_id.max(last_rowid.max(counter).unwrap_or(0));
        }
        Ok(Some(Collisions {
            table: &ours.table,
            last_id,
            rows,
            ids: Ids::new(),
        }))
    }

    /// Applies each table's new ids to its id column, and to all columns that refer to that.
    fn propagate(&self, tables: &[Collisions<'_>], rules: &Rules) -> Renumbering {
        let mut renumbering = Renumbering::default();
        let indexes = virtual_tables(self.schema);
        for Collisions { table, ids, .. } in tables.iter().filter(|table| !table.ids.is_empty()) {
            let mut pending =
                id_column(table).map_or_else(Vec::new, |id| self.constraints.referring(id));
            while let Some(column) = pending.pop() {
                let Some(table) = self.schema.table(&column.0) else {
                    continue;
                };
                // The virtual tables that this table feeds have its ids as their rowids.
                if id_column(table).as_ref() == Some(&column) {
                    pending.extend(
                        indexes
                            .keys()
                            .filter(|index| feeds(self.schema, rules, table, index))
                            .map(|index| (index.clone(), ROWID.into())),
                    );
                }
                let names =
                    Vec::from_iter(table.changeset_columns().map(|(_, column)| &column.name));
                let from_end = names.iter().rev().position(|name| **name == column.1);
                let position = match from_end {
                    Some(count) => Some(Position::FromEnd(count)),
                    // The rowid of a virtual table is the first field of its records.
                    None if indexes.contains_key(&column.0) => Some(Position::First),
                    None => None,
                };
                let fields = renumbering.columns.entry(column.0).or_default();
                if let Some(position) = position {
                    fields.push((position, ids.clone()));
                }
            }
        }
        renumbering
    }
}

/// Adds the remedy to the conflicts of rows that both sides have inserted under one id.
pub(crate) fn explain_collisions(
    lineages: &[Lineage],
    constraints: Option<&Constraints>,
    plan: &mut MergePlan,
) {
    for lineage in lineages {
        let Some(SideTable { table, .. }) = &lineage.theirs else {
            continue;
        };
        let is_renumbered = constraints.is_some_and(|constraints| constraints.renumbers(lineage));
        let collides = |row: &Conflict| {
            row.kind == Kind::Both
                && row.op == Some(Op::Insert)
                && !row.is_equal_change
                && table.name.is_spelled(&row.table)
        };
        let has_ids = table.rowid_alias.is_some() && !lineage.is_virtual();
        if is_renumbered || !has_ids || !plan.conflicts.iter().any(collides) {
            continue;
        }

        // A rule has the name that its table has after the merge.
        let renamed = plan
            .renamed_source
            .iter()
            .find(|(old, _)| *old == table.name);
        let name = renamed.map_or(&table.name, |(_, merged)| merged);
        let mut rules = vec![format!("{name}={}", Rule::Renumber)];
        rules.extend(undeclared_references(&plan.tables, &plan.rules, name));
        let reason = format!(
            "both sides inserted a row into \"{name}\" under one id (to keep both, give one another id; or, if only \
             foreign keys hold these ids, run SELECT maniac_merge_rule({}, 'renumber'))",
            quote_literal(name)
        );
        for conflict in plan.conflicts.iter_mut().filter(|row| collides(row)) {
            conflict.rules = rules.clone();
            conflict.reason = Some(reason.clone());
        }
    }
}

/// Returns a rule 'references' for each column without a foreign key that is named like a reference
/// to `parent`. If such a column kept an old id, its row would belong to another parent.
fn undeclared_references(schema: &Schema, rules: &Rules, parent: &str) -> Vec<String> {
    let mut advice = Vec::new();
    for (table, field, referenced) in likely_references(schema) {
        let is_declared = table.refers_to(parent)
            || rules
                .references(schema)
                .any(|key| key.child == table.name && key.parent == parent);
        if referenced.name == parent
            && !is_declared
            && let Some((_, column)) = table.changeset_columns().nth(field)
        {
            let rule = Rule::References(parent.into());
            advice.push(format!("{}.{}={rule}", table.name, column.name));
        }
    }
    advice
}

fn inserted_id(header: &TableHeader<'_>, change: &Change<'_>) -> Option<i64> {
    if change.op == Op::Insert {
        integer_key(header, change)
    } else {
        None
    }
}

/// Returns the rows that a changeset inserts into a table, by their ids.
fn inserts<'c>(
    changeset: &'c [u8],
    table: &Table,
) -> Result<BTreeMap<i64, (TableHeader<'c>, Record<'c>)>> {
    let mut rows = BTreeMap::new();
    each(changeset, |header, change| {
        if table.name.is_spelled(header.name)
            && let Some(id) = inserted_id(&header, &change)
        {
            rows.insert(id, (header, change.keyed()));
        }
    })?;
    Ok(rows)
}
