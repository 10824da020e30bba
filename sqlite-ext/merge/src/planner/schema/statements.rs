//! Merges indexes, views and triggers, and generates the statements for the merged schema.
//!
//! The statements carry out the [`Decision`] for each table.

use std::collections::{BTreeMap, BTreeSet};

use maniac_sql::{Joined, Name, Sql, sql};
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
use crate::three_way::{Side, ThreeWay};
use crate::virtual_tables::content::virtual_tables;

/// Returns the schema objects that have SQL text.
fn texts(schema: &Schema) -> Vec<SchemaObject> {
    schema
        .rows
        .iter()
        .filter_map(|row| SchemaObject::of(row))
        .collect()
}

/// The user-defined indexes, views and triggers, by type and name.
type Objects = BTreeMap<ObjectKey, SchemaObject>;

fn objects(schema: &Schema) -> Objects {
    let all = texts(schema)
        .into_iter()
        .map(|object| (object.key(), object));
    all.filter(|((kind, name), _)| kind != "table" && !name.has_prefix("sqlite_"))
        .collect()
}

/// Returns the unique indexes that only our side has.
pub(crate) fn unique_only_in_ours(schemas: &Schemas) -> Vec<Name> {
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
    let objects = schemas.as_ref().map(|schema| objects(schema));
    plan.ours = texts(&schemas.ours);
    plan.theirs = texts(&schemas.theirs);

    let resolved = ResolvedTables::of(lineages, decisions);
    let merged = merge_objects(&objects, &resolved, policy, plan);

    // Drop those of ours that are not kept as they are.
    for (key, object) in &objects.ours {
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
                sql!("DROP {kind} IF EXISTS main.{}", quote_identifier(name)),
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

/// Chooses the definition of each index, view and trigger, and adds their conflicts to the plan.
fn merge_objects(
    objects: &ThreeWay<Objects>,
    resolved: &ResolvedTables,
    policy: Policy,
    plan: &mut MergePlan,
) -> Objects {
    let preferred = if policy == Policy::Theirs {
        Side::Theirs
    } else {
        Side::Ours
    };
    let mut merged = Objects::new();
    for key in BTreeSet::from_iter(objects.iter().flat_map(Objects::keys)) {
        let versions = objects.as_ref().map(|objects| objects.get(key));
        let ThreeWay { base, ours, theirs } = versions;
        let texts = versions.map(|object| Some(object?.sql.as_str()));
        let chosen = if resolved.includes(ours, theirs) {
            preferred
        } else if let Some(side) = side_with_change(texts) {
            side
        } else if let Some(object) = merge_object(base, ours, theirs) {
            merged.insert(key.clone(), object);
            continue;
        } else {
            let Some(object) = ours.or(theirs).or(base) else {
                continue;
            };
            let conflict = Conflict::of_object(&key.0, &object.name, reason(ours, theirs), policy);
            plan.schema_conflicts.push(Conflict {
                old: texts.base.map(str::to_owned),
                current: texts.ours.map(str::to_owned),
                new: texts.theirs.map(str::to_owned),
                omits_change_of: policy.loser(),
                ..conflict
            });
            preferred
        };
        // If the chosen side lacks the object, it is dropped.
        if let Some(object) = versions[chosen] {
            merged.insert(key.clone(), object.clone());
        }
    }
    merged
}

/// Returns the side whose definition of an object has all changes, or `None` if both sides have
/// changed it differently. A side that has changed the object wins over one that has not.
fn side_with_change(ThreeWay { base, ours, theirs }: ThreeWay<Option<&str>>) -> Option<Side> {
    // Two definitions are alike if they differ only in white space, comments, quotes and case.
    let alike = |one: Option<&str>, other: Option<&str>| match (one, other) {
        (Some(one), Some(other)) => same_statement(one, other),
        (one, other) => one.is_none() && other.is_none(),
    };
    if theirs == base || alike(ours, theirs) {
        Some(Side::Ours)
    } else if ours == base || alike(ours, base) {
        Some(Side::Theirs)
    } else if alike(theirs, base) {
        Some(Side::Ours)
    } else {
        None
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
    let table = if here.table == before.table {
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
    here: BTreeSet<Name>,
    there: BTreeSet<Name>,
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
                resolved.here.insert(ours.table.name.clone());
            }
            if let Some(theirs) = &lineage.theirs {
                resolved.there.insert(theirs.table.name.clone());
            }
        }
        resolved
    }

    /// Returns true if either side's version of an object belongs to one of the tables.
    fn includes(&self, here: Option<&SchemaObject>, there: Option<&SchemaObject>) -> bool {
        here.is_some_and(|object| self.here.contains(&object.table))
            || there.is_some_and(|object| self.there.contains(&object.table))
    }
}

/// Reports duplicate names as conflicts. Tables, indexes and views share one namespace.
fn check_duplicate_names(
    lineages: &[Lineage],
    decisions: &[Decision],
    merged: &Objects,
    plan: &mut MergePlan,
) {
    let mut taken: BTreeMap<Name, &'static str> = BTreeMap::new();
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
        let Some(other) = taken.insert(name.clone(), kind) else {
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
    let in_order = Vec::from_iter(of_kind(true).chain(of_kind(false)));
    let moves = drop_tables(&in_order, schemas, plan);

    // Move the tables that are rebuilt out of the way.
    for (lineage, _, temporary) in &moves {
        let Some(ours) = &lineage.ours else { continue };
        let table = &*ours.table;
        let name = ours.table.name.clone();
        let sql = sql!(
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

    create_tables(&in_order, &schemas.theirs, plan);
    for (lineage, merged, temporary) in &moves {
        copy(lineage, merged, temporary, plan);
    }
}

/// Drops tables, and returns those that are rebuilt, each with an unused temporary name.
fn drop_tables<'t>(
    tables: &[(&'t Lineage, &'t Decision)],
    schemas: &Schemas,
    plan: &mut MergePlan,
) -> Vec<(&'t Lineage, &'t MergedTable, String)> {
    let names = schemas
        .ours
        .rows
        .iter()
        .chain(&schemas.theirs.rows)
        .map(|row| row.name.clone());
    let names: BTreeSet<Name> = names.collect();

    let mut moves = Vec::new();
    for &(lineage, decision) in tables {
        let Some(ours) = &lineage.ours else { continue };
        if let Some(merged) = &decision.merged
            && !merged.table.name.is_spelled(&ours.table.name)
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
            while names.contains(&Name::from(&temporary)) {
                temporary.push('_');
            }
            moves.push((lineage, merged, temporary));
        }
    }
    moves
}

/// Creates the new tables. If an unknown module has already created one, replaces that.
fn create_tables(tables: &[(&Lineage, &Decision)], theirs: &Schema, plan: &mut MergePlan) {
    let created = || tables.iter().filter(|(_, decision)| decision.make);
    let is_created = |name: &str| {
        created().any(|(_, decision)| {
            decision
                .merged
                .as_ref()
                .is_some_and(|merged| merged.table.name.is_spelled(name))
        })
    };
    let modules = virtual_tables(theirs)
        .into_values()
        .filter(|module| !module.known && is_created(&module.table.name));
    let created_by_modules: Vec<_> = modules.flat_map(|module| module.storage).collect();
    for (_, decision) in created().filter(|(lineage, _)| !lineage.is_shadow()) {
        let Some(MergedTable { table, .. }) = &decision.merged else {
            continue;
        };
        let namesakes = tables
            .iter()
            .flat_map(|(_, decision)| &decision.merged)
            .filter(|other| other.table.name == table.name);
        if created_by_modules
            .iter()
            .any(|inner| inner.name.is_spelled(&table.name))
            && namesakes.count() == 1
        {
            plan.push_for_table("DROP TABLE IF EXISTS", &table.name);
        }
        plan.push("table", &table.name, in_main(&table.sql));
    }
}

/// Returns statements that move a table's rows to a new table without ALTER TABLE.
fn moved_by_copy(table: &Table, temporary: &str) -> Vec<Sql> {
    let columns = column_list(table.changeset_columns().map(|(_, column)| &column.name));
    let name = quote_identifier(&table.name);
    let temporary = quote_identifier(temporary);
    let rowid = match rowid_name([table]) {
        Some(rowid) if !table.without_rowid => sql!("{rowid}, "),
        _ => Sql::default(),
    };
    vec![
        sql!("CREATE TABLE main.{temporary} AS SELECT {columns} FROM main.{name} WHERE 0"),
        sql!(
            "INSERT INTO main.{temporary}({rowid}{columns}) SELECT {rowid}{columns} FROM main.{name}"
        ),
        sql!("DROP TABLE main.{name}"),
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
        to.push(Sql::new(rowid));
        from.push(Sql::new(rowid));
    }
    debug_assert!(matches!(
        new.kind,
        TableKind::Ordinary | TableKind::Shadow { .. }
    ));

    let name = quote_identifier(&new.name);
    let to = to.iter().joined(", ");
    let from = from.iter().joined(", ");
    let sql = sql!("INSERT OR ABORT INTO main.{name}({to}) SELECT {from} FROM main.{temporary}");
    plan.statements.push(Statement {
        sql,
        kind: "table",
        name: new.name.clone(),
        fills: true,
        otherwise: Vec::new(),
    });
    plan.push("table", &new.name, sql!("DROP TABLE main.{temporary}"));
    // The copy may convert values to new affinities, so they cannot be compared with old ones.
    plan.reshaped.push(new.name.clone());
}

/// Qualifies the name in a stored CREATE statement. SQLite would otherwise create an index or a
/// trigger on a TEMP table of the same name.
pub(crate) fn in_main(create: &str) -> Sql {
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
            sql!(
                "{}\"main\".{}",
                Sql::unchecked(&create[..name.start]),
                Sql::unchecked(&create[name.start..])
            )
        }
        _ => Sql::unchecked(create),
    }
}

#[cfg(test)]
mod tests {
    use super::{Side, ThreeWay, in_main, side_with_change};

    #[test]
    fn the_side_that_has_changed_an_object_wins() {
        let old = Some("CREATE VIEW v AS SELECT 1");
        let respelled = Some("create view v as  select 1");
        let new = Some("CREATE VIEW v AS SELECT 2");
        let other = Some("CREATE VIEW v AS SELECT 3");
        for (base, ours, theirs, expected) in [
            (old, old, old, Some(Side::Ours)),
            (old, new, old, Some(Side::Ours)),
            (old, old, new, Some(Side::Theirs)),
            (old, new, new, Some(Side::Ours)),
            (old, respelled, new, Some(Side::Theirs)),
            (old, new, respelled, Some(Side::Ours)),
            (old, old, respelled, Some(Side::Ours)),
            (old, old, None, Some(Side::Theirs)),
            (old, None, None, Some(Side::Ours)),
            (None, None, new, Some(Side::Theirs)),
            (old, new, other, None),
            (old, None, new, None),
            (None, new, other, None),
        ] {
            let texts = ThreeWay { base, ours, theirs };
            assert_eq!(side_with_change(texts), expected, "{texts:?}");
        }
    }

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
