//! What a merge has to do, and the conflicts that stand in its way.

use maniac_base::Value;

use crate::TableRow;

/// The side that wins where both changed the same.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Prefer {
    /// That is for a person to decide.
    Neither,
    Ours,
    Theirs,
}

/// What there is to do, and what stands in the way.
#[derive(Default)]
pub struct MergePlan {
    /// The other branch differs from the ancestor.
    pub source_changed: bool,
    /// Drops, changes and creates tables; drops the rest.
    pub statements: Vec<Statement>,
    /// Tables that get another name here: the old one, and the new one.
    pub renamed: Vec<(String, String)>,
    /// Indexes, views and triggers that shall be there in the end.
    pub objects: Vec<SchemaObject>,
    /// Unique indexes that this side alone has: rows that they refuse contradict the index, as they do where it is the other
    /// side's and is made when the rows are there.
    pub young: Vec<String>,
    /// Everything with a text in the schemas of both sides, in their order.
    pub ours: Vec<SchemaObject>,
    pub theirs: Vec<SchemaObject>,
    /// What both sides changed, each in its own way.
    pub schema_conflicts: Vec<SchemaConflict>,
    /// Tables whose rows changes can't tell whole: they are filled by copying or with the source's rows, and values may
    /// have taken another form on the way, or they have columns that the source dropped.
    pub reshaped: Vec<String>,
    /// Changeset of the rows that only they changed.
    pub changes: Vec<u8>,
    /// Changeset that makes the rows that both changed what they are on their side.
    pub contested: Vec<u8>,
    /// Changeset of our changes of the tables that are filled with the other branch's rows. It comes after `changes`.
    pub replayed: Vec<u8>,
    /// Changeset that makes the contested rows of these tables what they are here.
    pub contested_replayed: Vec<u8>,
    /// Inserts into tables without a key, whose rowid is taken here by another new row: any other one will do.
    pub appended: Vec<u8>,
    /// The same of our rows, in the tables that are filled with the other branch's.
    pub appended_replayed: Vec<u8>,
    /// The contested rows in words.
    pub conflicts: Vec<Contested>,
    /// The contested rows that both sides inserted.
    pub collisions: Vec<KeyCollision>,
    /// Tables whose merged definition is not the preferred side's, and may refuse that side's rows.
    pub redefined_by_loser: Vec<String>,
    /// Changeset of shadow tables whose hidden rowids must be kept. It is keyed by those rowids.
    pub by_hidden_rowid: Vec<u8>,
    /// Numbers of the header, by the pragma that sets each.
    pub numbers: Vec<(&'static str, i32)>,
    /// Those that both sides changed, as they are on their side.
    pub contested_numbers: Vec<(&'static str, i32)>,
    /// What the counters of tables with AUTOINCREMENT are in the end; nothing for one that has none.
    pub counters: Vec<(String, Option<i64>)>,
    /// What is left to do for virtual tables when all of this is done.
    pub indexes: Vec<Index>,
    /// The virtual tables that can't be merged.
    pub refusals: Vec<Refusal>,
}

/// A step on the way to the merged schema.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Statement {
    pub sql: String,
    /// The table, index, view or trigger that it is about.
    pub kind: &'static str,
    pub name: String,
    /// Fills a table with rows that it may refuse.
    pub fills: bool,
    /// What does the same where SQLite refuses the statement: it can't rename a table that a TEMP table shadows.
    pub otherwise: Vec<String>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SchemaObject {
    pub kind: String,
    pub name: String,
    pub sql: String,
}

/// A table, index, view or trigger that both sides changed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SchemaConflict {
    pub kind: String,
    pub name: String,
    pub reason: String,
    /// The text in the ancestor and on both sides; nothing where it is not there.
    pub base: Option<String>,
    pub ours: Option<String>,
    pub theirs: Option<String>,
    /// Either side could have its way.
    pub can_be_settled: bool,
    /// The side that is preferred has its way.
    pub settled: bool,
}

/// A row that both sides changed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Contested {
    /// Their change since the ancestor.
    pub theirs: TableRow,
    /// What this side has where they differ; nothing if the row is gone here.
    pub ours: Option<String>,
}

/// A primary key under which both sides inserted different rows.
#[derive(Clone, Debug)]
pub struct KeyCollision {
    /// The name of the table on each side.
    pub our_table: String,
    pub their_table: String,
    /// In the order of the primary key.
    pub key: Vec<Value<'static>>,
}

impl MergePlan {
    pub(super) fn push(&mut self, kind: &'static str, name: &str, sql: String) {
        self.statements.push(Statement { sql, kind, name: name.to_owned(), fills: false, otherwise: Vec::new() });
    }

    pub fn changes_schema(&self) -> bool {
        !self.statements.is_empty() || !self.objects.is_empty()
    }
}

/// What is to be done for a virtual table when all rows are in place.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Index {
    pub table: String,
    pub step: IndexStep,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum IndexStep {
    /// Rows are written through the virtual table: its module must be there.
    Write,
    /// Settings of FTS5 have changed in its shadow table `_config`.
    Configure,
    /// The index is made anew from the table that it is of.
    Rebuild,
    /// The shadow tables were written to, and what the module has in memory is stale.
    Reread,
}

/// A virtual table that can't be merged, and why.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Refusal {
    pub table: String,
    pub reason: String,
}

/// A name in a statement.
pub fn quote(name: &str) -> String {
    format!("\"{}\"", name.replace('"', "\"\""))
}
