//! The result of planning a merge: statements, changesets and conflicts.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};

use maniac_base::Value;
use maniac_sql::{Name, Sql, sql};
use maniac_sqlite_format::{Schema, SchemaRow, quote_identifier};

use super::rowids::Rowids;
use crate::conflict::Conflict;
use crate::counters::Counters;
use crate::rules::Rules;
use crate::spool::Spool;
use crate::three_way::Pair;
use crate::virtual_tables::index_step::{Index, IndexStep};
use crate::virtual_tables::search::index::SearchIndex;

/// The steps and the conflicts of a merge.
///
/// Most tables keep our rows, and get their changes. A table is *refilled* if it is created again
/// with their rows, after which our changes are *replayed* on it.
#[derive(Default)]
pub(crate) struct MergePlan {
    /// True if the source branch differs from the ancestor.
    pub source_changed: bool,
    /// True for an undo, and for a merge into a followed file.
    pub is_undo: bool,
    /// The table and the id of each row that an undo inserts, and whose id a later row has taken.
    pub reused_ids: Vec<(String, i64)>,
    /// The changeset that gives our rows their new ids. It is applied before `statements`.
    pub renumbering: Spool,
    /// The rows that `renumbering` moves.
    pub renumbered: Vec<Renumbered>,
    /// The ids that each side has updated, and that the other side uses, by table.
    pub shared_updates: Pair<BTreeMap<String, BTreeSet<i64>>>,
    /// The statements that drop, rebuild and create tables, and drop other objects.
    pub statements: Vec<Statement>,
    /// The old and the new name of each table that the merge renames.
    pub renamed: Vec<(Name, Name)>,
    /// The name on their side and the merged name of each table that only our side has renamed.
    pub renamed_source: Vec<(Name, Name)>,
    /// True if the result has rows that the side has changed.
    pub has_rows_of: Pair<bool>,
    /// The indexes, views and triggers that must exist after the merge.
    pub objects: Vec<SchemaObject>,
    /// The unique indexes that only our side has. A violation counts as a conflict with the index,
    /// as it would if their index were created after the rows are merged.
    pub our_unique_indexes: Vec<Name>,
    /// Our schema objects that have SQL text, in the order of `sqlite_schema`.
    pub ours: Vec<SchemaObject>,
    /// Their schema objects that have SQL text, in the order of `sqlite_schema`.
    pub theirs: Vec<SchemaObject>,
    /// The schema objects that both sides changed incompatibly.
    pub schema_conflicts: Vec<Conflict>,
    /// The tables whose rows may differ from the old values in the changesets. Either refilling
    /// them may have converted values, or they have columns that the source dropped.
    pub reshaped: Vec<Name>,
    /// The changeset of their changes that conflict with none of ours.
    pub changes: Spool,
    /// The changeset that resolves the row conflicts in their favour.
    pub conflicting: Spool,
    /// The changeset that replays our changes on the tables that are refilled with their rows. It
    /// is applied after `changes`.
    pub replayed: Spool,
    /// The changeset that resolves the row conflicts of those refilled tables in our favour.
    pub conflicting_replayed: Spool,
    /// Their inserts into keyless tables whose rowids collide with ours. They get new rowids.
    pub appended: Spool,
    /// Like `appended`, for our inserts into the tables that are refilled with their rows.
    pub appended_replayed: Spool,
    /// The row conflicts, for reporting.
    pub conflicts: Vec<Conflict>,
    /// The values that have lost by a rule. They are listed, but need no policy.
    pub superseded: Vec<Conflict>,
    /// The values that triggers count.
    pub counted: Counters,
    /// The conflicts in which both sides inserted the same key.
    pub collisions: Vec<KeyCollision>,
    /// Tables whose merged definition is not the preferred side's, so that its constraints may
    /// reject that side's rows.
    pub redefined_by_loser: Vec<Name>,
    /// Changeset of shadow tables whose hidden rowids must be kept. It is keyed by those rowids.
    pub by_hidden_rowid: Spool,
    /// The header fields that only they changed, by pragma name.
    pub numbers: Vec<(&'static str, i32)>,
    /// Their values of the header fields that both sides changed.
    pub conflicting_numbers: Vec<(&'static str, i32)>,
    /// The final counter of each AUTOINCREMENT table, or `None` if it has no counter yet.
    pub counters: Vec<(Name, Option<i64>)>,
    /// The steps for virtual tables, to run after all rows are merged.
    pub indexes: Vec<Index>,
    /// The full-text indexes that follow the merged rows.
    pub searches: Vec<SearchIndex>,
    /// The conflicts that no policy resolves, such as virtual tables that cannot be merged.
    pub refusals: Vec<Conflict>,
    /// The merged tables, which name the fields of the changesets.
    pub tables: Schema,
    /// The rules that the merge follows.
    pub rules: Rules,
    /// The tables that are dropped or refilled, or lose a column.
    pub overwritten: Vec<Name>,
    /// An undo's changes of columns with the rule 'sum', as updates whose new values are added to
    /// the current ones.
    pub increments: Spool,
    /// For an undo, the rowids that each side's inserted rows had there.
    pub rowids: Pair<Option<Rowids>>,
    /// True for a merge of sides with the same constraints, whose violations a policy resolves.
    pub resolves_constraints: bool,
    /// The tables without a key in which a side has given rows other rowids.
    pub with_moved_rows: Vec<Name>,
    /// True if TEMP triggers would see every change of a row.
    pub allows_temp_triggers: bool,
    /// The triggers that run during the merge, because they only maintain a virtual table.
    pub index_triggers: Vec<SchemaObject>,
}

/// Our row that gets a new id, because both sides inserted a row under its old one.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Renumbered {
    /// The name of the table on our side.
    pub table: String,
    /// The id that their row keeps.
    pub old: i64,
    /// The id of our row after the merge.
    pub new: i64,
}

/// A step on the way to the merged schema.
#[derive(Clone, Debug)]
pub(crate) struct Statement {
    /// The SQL text to execute.
    pub sql: Sql,
    /// The type of the affected object: `table`, `index`, `view` or `trigger`.
    pub kind: &'static str,
    /// The name of the affected object.
    pub name: Name,
    /// True if the statement copies rows, and so may violate a constraint.
    pub fills: bool,
    /// Equivalent statements to run if this one fails. SQLite cannot rename a table that a TEMP
    /// table shadows.
    pub otherwise: Vec<Sql>,
}

/// A table, index, view or trigger, as `sqlite_schema` lists it.
#[derive(Clone, Debug)]
pub(crate) struct SchemaObject {
    /// The value of the column `type`.
    pub kind: String,
    /// The name of the object.
    pub name: Name,
    /// The name of the object's table.
    pub table: Name,
    /// The CREATE statement.
    pub sql: String,
}

/// Equal objects also spell their names alike.
impl PartialEq for SchemaObject {
    fn eq(&self, other: &SchemaObject) -> bool {
        let SchemaObject {
            kind,
            name,
            table,
            sql,
        } = self;
        *kind == other.kind
            && name.is_spelled(&other.name)
            && table.is_spelled(&other.table)
            && *sql == other.sql
    }
}

/// The type and the name of a schema object.
pub(crate) type ObjectKey = (String, Name);

impl SchemaObject {
    /// Returns `None` for an automatic index.
    pub(crate) fn of(row: &SchemaRow) -> Option<SchemaObject> {
        let table = row.table_name.clone();
        Some(SchemaObject {
            kind: row.kind.clone(),
            name: row.name.clone(),
            table,
            sql: row.sql.clone()?,
        })
    }

    pub(crate) fn key(&self) -> ObjectKey {
        (self.kind.clone(), self.name.clone())
    }
}

/// A primary key under which both sides inserted different rows.
#[derive(Clone, Debug)]
pub(crate) struct KeyCollision {
    /// The name of the table on our side.
    pub our_table: Name,
    /// The name of the table on their side.
    pub their_table: Name,
    /// The values of the key, in the order of the primary key's columns.
    pub key: Vec<Value<'static>>,
    /// True if the key is an INTEGER PRIMARY KEY.
    pub is_automatic_id: bool,
}

impl MergePlan {
    /// Adds a statement about the object of this type and name.
    pub(super) fn push(&mut self, kind: &'static str, name: &str, sql: Sql) {
        self.statements.push(Statement {
            sql,
            kind,
            name: name.into(),
            fills: false,
            otherwise: Vec::new(),
        });
    }

    /// Adds a statement that consists of `command` and the name of a table.
    pub(super) fn push_for_table(&mut self, command: &'static str, table: &str) {
        self.push(
            "table",
            table,
            sql!("{command} main.{}", quote_identifier(table)),
        );
    }

    /// Returns the tables and other objects that the plan changes under every policy.
    pub(crate) fn touched_tables(&self) -> Vec<Name> {
        let with_rows = [&self.changes, &self.appended, &self.increments]
            .into_iter()
            .flat_map(Spool::tables);
        self.statements
            .iter()
            .map(|statement| statement.name.clone())
            .chain(with_rows)
            .collect()
    }

    /// Returns the statements that create and that drop TEMP copies of `index_triggers`.
    pub(crate) fn temp_triggers(&self) -> [Vec<Sql>; 2] {
        let mut creates = Vec::new();
        let mut drops = Vec::new();
        for SchemaObject { name, sql, .. } in &self.index_triggers {
            creates.push(Sql::unchecked(sql.replacen("CREATE", "CREATE TEMP", 1)));
            drops.push(sql!("DROP TRIGGER temp.{}", quote_identifier(name)));
        }
        [creates, drops]
    }

    /// Returns true if the plan is safe on a newer state with the same schema, because applying it
    /// compares each value that it overwrites.
    pub(crate) fn checks_every_write(&self) -> bool {
        // Statements, header fields, counters and full-text updates overwrite without comparing.
        // Increments compare nothing either, so they are accepted only beside other changes.
        self.statements.is_empty()
            && (self.increments.rows() == 0 || self.changes.rows() > 0)
            && self.reshaped.is_empty()
            && self.searches.is_empty()
            && self.numbers.is_empty()
            && self.counters.is_empty()
            && self
                .indexes
                .iter()
                .all(|index| matches!(index.step, IndexStep::Write | IndexStep::Rebuild))
    }

    /// Returns true if the plan has statements to run or schema objects to check.
    pub(crate) fn changes_schema(&self) -> bool {
        !self.statements.is_empty() || !self.objects.is_empty()
    }

    /// Returns true if `with_moved_rows` has the table in this spelling.
    pub(crate) fn has_moved_rows(&self, table: &str) -> bool {
        self.with_moved_rows
            .iter()
            .any(|name| name.is_spelled(table))
    }
}

/// The changes that an undo leaves out.
#[derive(Default)]
pub(crate) struct Omitted {
    /// True if only one table or row is selected.
    pub is_selection: bool,
    /// The changed tables outside the selection.
    pub unselected: HashSet<Name>,
    /// The tables in which later writes have won, with the ids of the rows that stay as they are.
    pub rows: HashMap<Name, Vec<i64>>,
}

impl Omitted {
    /// Returns true if only a part of the table's changes may remain.
    pub(crate) fn has(&self, table: &str) -> bool {
        self.is_selection || self.rows.contains_key(&Name::from(table))
    }
}
