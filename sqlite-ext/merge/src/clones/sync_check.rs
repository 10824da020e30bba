//! Predicts from a schema and its rules which tables will conflict when several clones write.

use maniac_sql::Name;
use maniac_sqlite_format::{Affinity, Schema, Table, quote_literal};
use maniac_sqlite_host::private_connection::to_snapshot;
use maniac_store::Snapshot;

use crate::column_names::{is_application_table, likely_references};
use crate::constraints;
use crate::constraints::Constraints;
use crate::counters::Counters;
use crate::error::Result;
use crate::rules::{Rule, Rules};
use crate::schema_cache::schema_of;
use crate::virtual_tables::content::{
    undeclared_indexes, unmaintained_indexes, unmergeable_tables,
};

/// The name of a column with the time of a row's last change has one of these words. The rest of
/// the name is one of `TIME_AFFIXES`, apart from underscores.
const CHANGE_WORDS: [&str; 6] = [
    "updated",
    "update",
    "modified",
    "modification",
    "changed",
    "edited",
];
const TIME_AFFIXES: [&str; 11] = [
    "",
    "at",
    "on",
    "ts",
    "ms",
    "time",
    "date",
    "unix",
    "timestamp",
    "last",
    "lastat",
];

/// A cause of conflicts between unrelated edits.
pub struct SyncWarning {
    /// A table, or `table.column`.
    pub target: String,
    /// A sentence that says what happens.
    pub problem: String,
    /// A sentence that says how to avoid or resolve it.
    pub remedy: String,
}

/// Returns the warnings in the order of their targets. It reads no rows except the rules.
///
/// # Errors
/// `BadRule` or `Host`.
pub fn sync_check(snapshot: &Snapshot) -> Result<Vec<SyncWarning>> {
    // Fail early if the database's header cannot be parsed.
    maniac_connection::check_is_plain(snapshot)?;
    let schema = schema_of(snapshot)?;
    let rules = Rules::read(snapshot)?;

    let mut check = SyncCheck {
        constraints: constraints::read(&to_snapshot(snapshot)?, snapshot, &rules)?,
        counters: Counters::of(&schema),
        rules: &rules,
        warnings: Vec::new(),
    };
    let tables = Vec::from_iter(
        schema
            .tables
            .iter()
            .map(AsRef::as_ref)
            .filter(|table| is_application_table(table)),
    );
    check.references(&schema);
    for table in tables.iter().filter(|table| !rules.is_local(&table.name)) {
        check.primary_key(table);
        check.unique_keys(table);
        check.columns(table);
    }
    check.virtual_tables(&schema);
    check
        .warnings
        .sort_by(|one, other| one.target.cmp(&other.target));
    Ok(check.warnings)
}

fn is_time_of_change(column: &Name) -> bool {
    let name = column.folded().replace('_', "");
    CHANGE_WORDS
        .iter()
        .any(|word| name.contains(word) && TIME_AFFIXES.contains(&name.replace(word, "").as_str()))
}

/// Returns the SQL that declares a rule.
fn declaration(target: &str, rule: &Rule) -> String {
    format!(
        "SELECT maniac_merge_rule({}, {})",
        quote_literal(target),
        quote_literal(&rule.to_string())
    )
}

/// Collects the warnings. Each method below checks one cause of conflicts.
struct SyncCheck<'c> {
    constraints: Constraints,
    counters: Counters,
    rules: &'c Rules,
    warnings: Vec<SyncWarning>,
}

impl SyncCheck<'_> {
    fn warn(&mut self, target: &str, problem: &str, remedy: &str) {
        self.warnings.push(SyncWarning {
            target: target.into(),
            problem: problem.into(),
            remedy: remedy.into(),
        });
    }

    /// Returns true if a column is part of a foreign key, whether the schema or a rule declares it.
    fn is_reference(&self, table: &Table, column: usize) -> bool {
        let name = (table.name.clone(), table.columns[column].name.clone());
        self.constraints
            .foreign_keys
            .iter()
            .any(|key| key.child == name)
    }

    /// Warns of columns that seem to hold the ids of another table, but have no foreign key.
    fn references(&mut self, schema: &Schema) {
        for (table, field, parent) in likely_references(schema) {
            // Skip the columns that cannot hold integer ids, or that only share a table's name, and
            // those whose parent rows are never merged.
            if let Some((n, column)) = table.changeset_columns().nth(field)
                && !matches!(column.affinity, Affinity::Text | Affinity::Real)
                && !self.rules.is_local(&parent.name)
                && !self.is_reference(table, n)
                && !self.counters.has(&table.name, &column.name)
            {
                let target = format!("{}.{}", table.name, column.name);
                let parent = &parent.name;
                let problem = format!(
                    "It has no foreign key, so it will not follow a row of {parent} to another id."
                );
                let rule = declaration(&target, &Rule::References(parent.clone()));
                self.warn(
                    &target,
                    &problem,
                    &format!("If it holds such ids, run {rule}."),
                );
            }
        }
    }

    /// Warns of an integer key that two clones can assign to different rows.
    fn primary_key(&mut self, table: &Table) {
        // With the rule 'renumber', a merge gives one of two colliding rows another id.
        if self.rules.renumbers(&table.name) {
            return;
        }
        let renumber = declaration(&table.name, &Rule::Renumber);
        // A key that refers to another table is not assigned here, so its parent gets the warning.
        if table
            .rowid_alias
            .is_some_and(|id| !self.is_reference(table, id))
        {
            let remedy =
                format!("Use UUIDs or, if only foreign keys hold the ids, run {renumber}.");
            self.warn(
                &table.name,
                "Two clones give their new rows the same id.",
                &remedy,
            );
        } else if let [part] = &table.key[..]
            && table.columns[part.column].affinity == Affinity::Integer
            && !self.is_reference(table, part.column)
        {
            let remedy = "Use UUIDs, or a range of ids for each clone. Only an INTEGER PRIMARY KEY can be renumbered.";
            self.warn(
                &table.name,
                "Two clones can give their new rows the same id.",
                remedy,
            );
        }
    }

    /// Warns of unique keys that no rule 'identified by' covers.
    fn unique_keys(&mut self, table: &Table) {
        let primary = Vec::from_iter(
            table
                .key
                .iter()
                .map(|part| table.columns[part.column].name.clone()),
        );
        let keys = self
            .constraints
            .unique_keys
            .iter()
            .filter(|(name, _)| *name == table.name);
        let identity = self.rules.identity(&table.name).unwrap_or_default();
        let keys = keys
            .map(|(_, key)| key.clone())
            .filter(|key| *key != primary && !key.iter().all(|name| identity.contains(name)));
        for mut key in Vec::from_iter(keys) {
            // An indexed expression has no name, so the suggested rule shows a placeholder.
            for name in key.iter_mut().filter(|name| name.is_empty()) {
                *name = "COLUMN".into();
            }
            let problem = format!(
                "Two clones can insert the same value of the unique key ({}).",
                Vec::from_iter(key.iter().map(Name::as_str)).join(", ")
            );
            let rule = declaration(&table.name, &Rule::IdentifiedBy(key));
            let remedy = format!(
                "A policy drops one row with its children. If both mean the same thing, run {rule}."
            );
            self.warn(&table.name, &problem, &remedy);
        }
    }

    /// Warns of counters and times of change that have no rule.
    fn columns(&mut self, table: &Table) {
        for name in table.columns.iter().map(|column| &column.name) {
            let (problem, rule) = if self.counters.has(&table.name, name)
                && self.rules.own(&table.name, name).is_none()
            {
                ("A trigger counts in this column on each clone.", Rule::Sum)
            } else if is_time_of_change(name) && self.rules.of_column(&table.name, name).is_none() {
                ("Any two edits of one row both change this time.", Rule::Max)
            } else {
                continue;
            };
            // Suggest only a rule that the column can have.
            if rule.check(table, name).is_ok() {
                let target = format!("{}.{name}", table.name);
                self.warn(
                    &target,
                    problem,
                    &format!("Run {}.", declaration(&target, &rule)),
                );
            }
        }
    }

    /// Warns of virtual tables that do not follow a merge.
    fn virtual_tables(&mut self, schema: &Schema) {
        for name in unmaintained_indexes(schema) {
            let problem =
                "No trigger maintains this index, so it conflicts if it lacks rows of its table.";
            self.warn(
                &name,
                problem,
                "Add triggers, or pull with the policy 'ours' or 'theirs', which indexes all rows.",
            );
        }
        for (index, table) in undeclared_indexes(schema, self.rules) {
            let rule = declaration(
                table.as_deref().unwrap_or("TABLE"),
                &Rule::IndexedBy(index.clone(), None),
            );
            let problem =
                "No trigger or rule ties this index to a table, so it does not follow merged rows.";
            self.warn(
                &index,
                problem,
                &format!("If it has the rowids of a table, run {rule}."),
            );
        }
        for name in unmergeable_tables(schema) {
            let problem = "No policy can merge two clones' changes of this virtual table.";
            self.warn(
                &name,
                problem,
                "Write to it on one clone only, or keep it in another database.",
            );
        }
    }
}
