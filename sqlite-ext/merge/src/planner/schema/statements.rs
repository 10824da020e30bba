//! Merges indexes, views and triggers, and generates the statements for the merged schema.
//!
//! The statements carry out the [`Decision`] for each table.

use std::collections::{BTreeMap, BTreeSet};

use maniac_sqlite_format::{
    Generated, Schema, Table, TableKind, column_list, has_keyword, merged_statement,
    quote_identifier, same_statement, tokens,
};

use super::columns::MergedTable;
use super::tables::{Decision, RowsFrom};
use crate::conflict::{Conflict, Policy};
use crate::planner::diff::Schemas;
use crate::planner::matching::lineages::Lineage;
use crate::planner::plan::{MergePlan, ObjectKey, SchemaObject, Statement};
use crate::planner::rowids::rowid_name;
use crate::virtual_tables::content::virtual_tables;

/// Returns the schema objects that have SQL text.
fn texts(schema: &Schema) -> Vec<SchemaObject> {
    schema
        .rows
        .iter()
        .filter_map(|row| SchemaObject::of(row))
        .collect()
}

/// The user-defined indexes, views and triggers, by type and lower-case name.
type Objects = BTreeMap<ObjectKey, SchemaObject>;

fn objects(schema: &Schema) -> Objects {
    let all = texts(schema)
        .into_iter()
        .map(|object| (object.key(), object));
    all.filter(|((kind, name), _)| kind != "table" && !name.starts_with("sqlite_"))
        .collect()
}

/// Returns the unique indexes that only our side has.
pub(crate) fn unique_only_in_ours(schemas: &Schemas) -> Vec<String> {
    let base = objects(&schemas.base);
    let ours = objects(&schemas.ours);
    let theirs = objects(&schemas.theirs);
    let unique = ours
        .iter()
        .filter(|(key, index)| key.0 == "index" && has_keyword(&index.sql, "unique"));
    let alone = unique.filter(|(key, index)| {
        let mut others = [&base, &theirs]
            .into_iter()
            .filter_map(|side| side.get(*key));
        !others.any(|other| same_statement(&other.sql, &index.sql))
    });
    alone.map(|(_, index)| index.name.clone()).collect()
}

/// Adds the statements, the objects and the conflicts of the merged schema to the plan.
pub(crate) fn plan(
    schemas: &Schemas,
    lineages: &[Lineage],
    decisions: &[Decision],
    policy: Policy,
    plan: &mut MergePlan,
) {
    let base = objects(&schemas.base);
    let ours = objects(&schemas.ours);
    let theirs = objects(&schemas.theirs);
    plan.ours = texts(&schemas.ours);
    plan.theirs = texts(&schemas.theirs);

    // Choose the definition of each index, view and trigger.
    let resolved = ResolvedTables::of(lineages, decisions);
    let mut merged = Objects::new();
    let keys: BTreeSet<_> = base
        .keys()
        .chain(ours.keys())
        .chain(theirs.keys())
        .collect();
    for key in keys {
        let before = base.get(key);
        let here = ours.get(key);
        let there = theirs.get(key);
        let text = |object: Option<&SchemaObject>| object.map(|object| object.sql.clone());
        let exactly = |one, other| text(one) == text(other);
        // Two definitions are alike if they differ only in white space, comments, quotes and case.
        let alike = |one: Option<&SchemaObject>, other: Option<&SchemaObject>| match (one, other) {
            (Some(one), Some(other)) => same_statement(&one.sql, &other.sql),
            (one, other) => one.is_none() && other.is_none(),
        };
        let preferred = if policy == Policy::Theirs {
            there
        } else {
            here
        };
        // A side that has changed the object wins over one that has not. `None` means that the
        // object is dropped.
        let chosen = if resolved.includes(here, there) {
            preferred
        } else if exactly(there, before) || alike(here, there) {
            here
        } else if exactly(here, before) || alike(here, before) {
            there
        } else if alike(there, before) {
            here
        } else if let Some(object) = merge_object(before, here, there) {
            merged.insert(key.clone(), object);
            continue;
        } else {
            let Some(object) = here.or(there).or(before) else {
                continue;
            };
            let conflict = Conflict::of_object(&key.0, &object.name, reason(here, there), policy);
            plan.schema_conflicts.push(Conflict {
                old: text(before),
                current: text(here),
                new: text(there),
                omits_change_of: policy.loser(),
                ..conflict
            });
            preferred
        };
        if let Some(object) = chosen {
            merged.insert(key.clone(), object.clone());
        }
    }

    // Drop those of ours that are not kept as they are.
    for (key, object) in &ours {
        if merged.get(key).map(|object| &object.sql) != Some(&object.sql) {
            // The plan needs the type as a static string.
            let kind = ["index", "view", "trigger"]
                .into_iter()
                .find(|kind| *kind == key.0)
                .unwrap_or_default();
            let name = &object.name;
            plan.push(
                kind,
                name,
                format!("DROP {kind} IF EXISTS main.{}", quote_identifier(name)),
            );
        }
    }

    check_duplicate_names(lineages, decisions, &merged, plan);
    plan_tables(lineages, decisions, schemas, plan);
    for kind in ["index", "view", "trigger"] {
        let of_kind = merged.iter().filter(|(key, _)| key.0 == kind);
        plan.objects
            .extend(of_kind.map(|(_, object)| object.clone()));
    }
}

/// Merges the SQL text of an object that both sides changed, token by token.
/// Returns `None` if a version lacks the object, or the changes conflict.
fn merge_object(
    before: Option<&SchemaObject>,
    here: Option<&SchemaObject>,
    there: Option<&SchemaObject>,
) -> Option<SchemaObject> {
    let before = before?;
    let here = here?;
    let there = there?;
    let sql = merged_statement(&before.sql, &here.sql, &there.sql)?;
    // One side may have renamed the object's table.
    let table = if here.table.eq_ignore_ascii_case(&before.table) {
        &there.table
    } else {
        &here.table
    };
    Some(SchemaObject {
        sql,
        table: table.clone(),
        ..here.clone()
    })
}

fn reason(here: Option<&SchemaObject>, there: Option<&SchemaObject>) -> &'static str {
    match (here, there) {
        (Some(_), Some(_)) => "changed differently on both branches",
        (Some(_), None) => "changed on this branch, dropped on the other",
        (None, _) => "dropped on this branch, changed on the other",
    }
}

/// The conflicting tables for which one side wins entirely. That side also decides their indexes
/// and triggers.
struct ResolvedTables {
    here: BTreeSet<String>,
    there: BTreeSet<String>,
}

impl ResolvedTables {
    fn of(lineages: &[Lineage], decisions: &[Decision]) -> ResolvedTables {
        let mut resolved = ResolvedTables {
            here: BTreeSet::new(),
            there: BTreeSet::new(),
        };
        for (lineage, decision) in lineages.iter().zip(decisions) {
            if !decision.resolved || !matches!(decision.rows, RowsFrom::Ours | RowsFrom::Theirs) {
                continue;
            }
            if let Some(ours) = &lineage.ours {
                resolved.here.insert(ours.table.name.to_ascii_lowercase());
            }
            if let Some(theirs) = &lineage.theirs {
                resolved
                    .there
                    .insert(theirs.table.name.to_ascii_lowercase());
            }
        }
        resolved
    }

    /// Returns true if either side's version of an object belongs to one of the tables.
    fn includes(&self, here: Option<&SchemaObject>, there: Option<&SchemaObject>) -> bool {
        here.is_some_and(|object| self.here.contains(&object.table.to_ascii_lowercase()))
            || there.is_some_and(|object| self.there.contains(&object.table.to_ascii_lowercase()))
    }
}

/// Reports duplicate names as conflicts. Tables, indexes and views share one namespace.
fn check_duplicate_names(
    lineages: &[Lineage],
    decisions: &[Decision],
    merged: &Objects,
    plan: &mut MergePlan,
) {
    let mut taken: BTreeMap<String, &'static str> = BTreeMap::new();
    let tables = decisions
        .iter()
        .zip(lineages)
        .filter(|(_, lineage)| !lineage.is_shadow());
    let tables = tables
        .filter_map(|(decision, _)| Some(("table", decision.merged.as_ref()?.table.name.clone())));
    let objects = merged.values().filter_map(|object| {
        let kind = ["index", "view"]
            .into_iter()
            .find(|kind| *kind == object.kind)?;
        Some((kind, object.name.clone()))
    });
    for (kind, name) in tables.chain(objects) {
        let Some(other) = taken.insert(name.to_ascii_lowercase(), kind) else {
            continue;
        };
        let reason = format!("the branches gave this name to two objects: {other} and {kind}");
        plan.schema_conflicts
            .push(Conflict::broken(kind, &name, &reason));
    }
}

/// Adds the statements that drop, create and rebuild tables.
fn plan_tables(
    lineages: &[Lineage],
    decisions: &[Decision],
    schemas: &Schemas,
    plan: &mut MergePlan,
) {
    // Virtual tables go first: an unknown module creates and drops tables that look ordinary.
    let of_kind = |is_virtual| {
        lineages
            .iter()
            .zip(decisions)
            .filter(move |(lineage, _)| lineage.is_virtual() == is_virtual)
    };
    let in_order = || of_kind(true).chain(of_kind(false));
    let names = schemas
        .ours
        .rows
        .iter()
        .chain(&schemas.theirs.rows)
        .map(|row| row.name.to_ascii_lowercase());
    let names: BTreeSet<String> = names.collect();

    // Drop tables, and choose an unused temporary name for each one that is rebuilt.
    let mut moves = Vec::new();
    for (lineage, decision) in in_order() {
        let Some(ours) = &lineage.ours else { continue };
        if let Some(merged) = &decision.merged
            && merged.table.name != ours.table.name
        {
            plan.renamed
                .push((ours.table.name.clone(), merged.table.name.clone()));
        }
        if decision.drop && !lineage.is_shadow() {
            // Dropping a virtual table also drops its shadow tables, so they need no statement.
            plan.push_for_table("DROP TABLE IF EXISTS", &ours.table.name);
        } else if decision.make
            && !decision.drop
            && let Some(merged) = &decision.merged
        {
            let mut temporary = format!("maniac_merge_{}", ours.table.name);
            while names.contains(&temporary.to_ascii_lowercase()) {
                temporary.push('_');
            }
            moves.push((lineage, merged, temporary));
        }
    }

    // Move the tables that are rebuilt out of the way.
    for (lineage, _, temporary) in &moves {
        let Some(ours) = &lineage.ours else { continue };
        let table = &*ours.table;
        let name = ours.table.name.clone();
        let sql = format!(
            "ALTER TABLE main.{} RENAME TO {}",
            quote_identifier(&name),
            quote_identifier(temporary)
        );
        let otherwise = moved_by_copy(table, temporary);
        plan.statements.push(Statement {
            sql,
            kind: "table",
            name,
            fills: false,
            otherwise,
        });
    }

    // Create the new tables. If an unknown module has already created one, replace that.
    let created = || in_order().filter(|(_, decision)| decision.make);
    let is_created = |name: &str| {
        created().any(|(_, decision)| {
            decision
                .merged
                .as_ref()
                .is_some_and(|merged| merged.table.name == name)
        })
    };
    let modules = virtual_tables(&schemas.theirs)
        .into_values()
        .filter(|module| !module.known && is_created(&module.table.name));
    let created_by_modules: Vec<_> = modules.flat_map(|module| module.storage).collect();
    for (_, decision) in created().filter(|(lineage, _)| !lineage.is_shadow()) {
        let Some(MergedTable { table, .. }) = &decision.merged else {
            continue;
        };
        let namesakes = decisions
            .iter()
            .flat_map(|decision| &decision.merged)
            .filter(|other| other.table.name.eq_ignore_ascii_case(&table.name));
        if created_by_modules
            .iter()
            .any(|inner| inner.name == table.name)
            && namesakes.count() == 1
        {
            plan.push_for_table("DROP TABLE IF EXISTS", &table.name);
        }
        plan.push("table", &table.name, in_main(&table.sql));
    }

    for (lineage, merged, temporary) in &moves {
        copy(lineage, merged, temporary, plan);
    }
}

/// Returns statements that move a table's rows to a new table without ALTER TABLE.
fn moved_by_copy(table: &Table, temporary: &str) -> Vec<String> {
    let columns = column_list(table.changeset_columns().map(|(_, column)| &column.name));
    let name = quote_identifier(&table.name);
    let temporary = quote_identifier(temporary);
    let rowid = match rowid_name([table]) {
        Some(rowid) if !table.without_rowid => format!("{rowid}, "),
        _ => String::new(),
    };
    vec![
        format!("CREATE TABLE main.{temporary} AS SELECT {columns} FROM main.{name} WHERE 0"),
        format!(
            "INSERT INTO main.{temporary}({rowid}{columns}) SELECT {rowid}{columns} FROM main.{name}"
        ),
        format!("DROP TABLE main.{name}"),
    ]
}

/// Plans the copy of our rows into a rebuilt table, as SQLite's manual describes for ALTER TABLE.
fn copy(lineage: &Lineage, merged: &MergedTable, temporary: &str, plan: &mut MergePlan) {
    let Some(ours) = &lineage.ours else {
        return;
    };
    let old = &ours.table;
    let new = &merged.table;
    let temporary = quote_identifier(temporary);

    let mut to = Vec::new();
    let mut from = Vec::new();
    for (column, before) in new.columns.iter().zip(&merged.from_ours) {
        // A generated column cannot be assigned, and a new one takes its default.
        if let (Generated::No, Some(before)) = (column.generated, before) {
            to.push(quote_identifier(&column.name));
            from.push(quote_identifier(&old.columns[*before].name));
        }
    }
    // Keep the rowids that are no column, because indexes and changesets may refer to them.
    if !new.without_rowid
        && new.rowid_alias.is_none()
        && let Some(rowid) = rowid_name([&**old, new])
    {
        to.push(rowid.to_owned());
        from.push(rowid.to_owned());
    }
    debug_assert!(matches!(
        new.kind,
        TableKind::Ordinary | TableKind::Shadow { .. }
    ));

    let name = quote_identifier(&new.name);
    let to = to.join(", ");
    let from = from.join(", ");
    let sql = format!("INSERT OR ABORT INTO main.{name}({to}) SELECT {from} FROM main.{temporary}");
    plan.statements.push(Statement {
        sql,
        kind: "table",
        name: new.name.clone(),
        fills: true,
        otherwise: Vec::new(),
    });
    plan.push("table", &new.name, format!("DROP TABLE main.{temporary}"));
    // The copy may convert values to new affinities, so they cannot be compared with old ones.
    plan.reshaped.push(new.name.clone());
}

/// Qualifies the name in a stored CREATE statement. SQLite would otherwise create an index or a
/// trigger on a TEMP table of the same name.
pub(crate) fn in_main(create: &str) -> String {
    let tokens = tokens(create).unwrap_or_default();
    let after_kind = tokens
        .splitn(2, |token| {
            token.is_any(&["table", "index", "view", "trigger"])
        })
        .nth(1);
    let from_name = match after_kind.unwrap_or_default() {
        // Skip IF NOT EXISTS.
        [_, not, exists, rest @ ..] if not.is("not") && exists.is("exists") => rest,
        rest => rest,
    };
    match from_name {
        // A name that a dot follows is a schema's name, so the statement is qualified already.
        [name, next, ..] if !next.is_sign(".") => {
            format!(
                "{}\"main\".{}",
                &create[..name.start],
                &create[name.start..]
            )
        }
        _ => create.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::in_main;

    #[test]
    fn the_name_gets_its_schema() {
        for (bare, expected) in [
            ("CREATE TABLE t(a)", "CREATE TABLE \"main\".t(a)"),
            ("CREATE TABLE\n  if(a)", "CREATE TABLE\n  \"main\".if(a)"),
            (
                "CREATE TABLE IF NOT EXISTS t(a)",
                "CREATE TABLE IF NOT EXISTS \"main\".t(a)",
            ),
            (
                "CREATE UNIQUE INDEX [a ] ] ON t(a)",
                "CREATE UNIQUE INDEX \"main\".[a ] ] ON t(a)",
            ),
            (
                "CREATE INDEX \"a\"\"b.\" ON t(a)",
                "CREATE INDEX \"main\".\"a\"\"b.\" ON t(a)",
            ),
            (
                "CREATE VIRTUAL TABLE 'x' USING fts5(b)",
                "CREATE VIRTUAL TABLE \"main\".'x' USING fts5(b)",
            ),
            (
                "CREATE VIEW view AS SELECT 1",
                "CREATE VIEW \"main\".view AS SELECT 1",
            ),
            (
                "CREATE TRIGGER grüße AFTER INSERT ON t BEGIN SELECT 1; END",
                "CREATE TRIGGER \"main\".grüße AFTER INSERT ON t BEGIN SELECT 1; END",
            ),
        ] {
            assert_eq!(in_main(bare), expected);
            assert_eq!(in_main(expected), expected, "already there");
        }
        assert_eq!(in_main("SELECT 1"), "SELECT 1");
    }
}
