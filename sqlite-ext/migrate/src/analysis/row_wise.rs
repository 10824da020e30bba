//! Traces a statement whose result for a row depends only on that row and on its lookups.
//!
//! An error is the reason why the statement does not work row by row.

use std::collections::BTreeSet;

use maniac_sql::Name;
use maniac_sqlite_host::Connection;

use super::actions::{Event, Writes, triggers_mention};
use super::catalog::{Column, Definition, Reason};
use super::lineage::{Lineage, Lineages, Origin};
use super::lookups::links;
use super::query::{Query, Scan, Stored, Term};
use super::resolve::{UNKNOWN_FORM, USES_RANDOM};
use super::syntax::{self, RESOLVES_CONFLICTS};
use crate::link::Link;
use crate::script::{Action, Statement};

const NEW_IDS: Reason = "it assigns new ids, instead of selecting the old id, the rowid or a NOT NULL column for the \
                         INTEGER PRIMARY KEY";

/// Returns the links of a statement that writes to `target`, and the tables after it.
pub(crate) fn trace(
    db: &Connection,
    statement: &Statement,
    target: &Name,
    mut tables: Lineages,
) -> Result<(Vec<Link>, Lineages), Reason> {
    // Find all writes, including those of triggers and foreign keys.
    let query = syntax::read(db, &statement.sql)?;
    let target = Definition::read(db, target).ok_or(UNKNOWN_FORM)?;
    let columns: Vec<&Column> = match &query.columns {
        Some(names) => names
            .iter()
            .map(|name| target.column(name))
            .collect::<Option<_>>()
            .ok_or(UNKNOWN_FORM)?,
        None => target.stored_columns().collect(),
    };
    let event = match statement.action {
        Action::Update(_) => {
            Event::Update(columns.iter().map(|column| column.name.clone()).collect())
        }
        Action::Delete(_) => Event::Delete,
        Action::Drop(_) => Event::Drop,
        _ => Event::Insert,
    };
    let writes = Writes::of(
        db,
        target.clone(),
        event.clone(),
        statement.has_foreign_keys,
    )?;

    // Check that the statement works row by row, and collect the links that it needs.
    let scans = || {
        writes
            .cascades
            .iter()
            .chain([&query])
            .flat_map(|query| &query.scans)
    };
    // A table that the script has not used yet is one of the source.
    for table in scans().map(|scan| &scan.table).chain([&target]) {
        tables
            .entry(table.name.clone())
            .or_insert_with(|| Lineage::of_source(table));
    }
    for scan in scans() {
        check_repeatable(scan, &tables[&scan.table.name])?;
    }
    check_writes(&query, &writes, &tables)?;
    let mut all_links = links(&query, &tables)?;
    for cascade in &writes.cascades {
        for link in links(cascade, &tables)? {
            // Any column of the parent may decide whether the action runs, so watch all of them.
            all_links.push(Link {
                watched: None,
                ..link
            });
        }
    }

    // Update the lineage of the target, and then that of each written table.
    let driver = tables[&query.scans[query.driver].table.name].clone();
    let lineage = tables.entry(target.name.clone()).or_default();
    let stored = Vec::from_iter(columns.into_iter().zip(&query.values));
    for (column, value) in &stored {
        if matches!(value, Stored::Random) {
            lineage.random_columns.insert(column.name.clone());
        }
    }
    if event == Event::Insert {
        fill(lineage, &target, &driver, &query, &stored)?;
    }
    for (table, event) in &writes.events {
        let lineage = tables.entry(table.name.clone()).or_default();
        let random = &lineage.random_columns;
        // Random values must not reach other columns or rows, or become a row's id.
        let spreads =
            !writes.cascades.is_empty() || table.columns.iter().any(|column| column.is_generated);
        let has_random_id = table
            .rowid
            .as_ref()
            .is_some_and(|rowid| random.contains(&rowid.name));
        if (spreads && !random.is_empty())
            || has_random_id
            || triggers_mention(db, &table.name, random)
        {
            return Err(USES_RANDOM);
        }
        lineage.is_untouched = false;
        for origin in &mut lineage.origins {
            match event {
                // An updated column no longer has the values of the source.
                Event::Update(columns) => origin.columns.retain(|name, _| !columns.contains(name)),
                Event::Delete | Event::Drop => origin.has_all_rows = false,
                Event::Insert => {}
            }
        }
    }
    Ok((all_links, tables))
}

/// Checks that the values that a scan reads are the same in every run.
fn check_repeatable(scan: &Scan, lineage: &Lineage) -> Result<(), Reason> {
    // A generated column may be computed from a random one.
    let may_derive = !lineage.random_columns.is_empty()
        && scan.table.columns.iter().any(|column| column.is_generated);
    if lineage.is_unrepeatable || may_derive || !lineage.random_columns.is_disjoint(&scan.reads) {
        return Err(USES_RANDOM);
    }
    // The rowids that SQLite assigns depend on which other rows are in the run.
    let reads_hidden_rowid = scan
        .table
        .hidden_rowid()
        .is_some_and(|rowid| scan.reads.contains(&rowid.name));
    if lineage.is_renumbered && reads_hidden_rowid {
        return Err("it reads rowids that an earlier statement has assigned");
    }
    Ok(())
}

/// Checks that writing one row does not influence what happens to another.
fn check_writes(query: &Query, writes: &Writes, tables: &Lineages) -> Result<(), Reason> {
    // An INSERT or a DELETE finishes its lookups before it writes, so only an UPDATE can observe
    // its own changes.
    let (_, statement_event) = &writes.events[0];
    let interleaves = matches!(statement_event, Event::Update(_));
    for (table, event) in &writes.events {
        let is_observed = |columns: &BTreeSet<Name>| {
            let is_changed = |name: &Name| {
                columns.contains(name)
                    || table.column(name).is_some_and(|column| column.is_generated)
            };
            query
                .lookups()
                .any(|scan| scan.table.name == table.name && scan.reads.iter().any(is_changed))
        };
        // With ON CONFLICT IGNORE or REPLACE in its definition, one row can displace another.
        let resolves_conflicts = table.has_keyword("conflict")
            && (table.has_keyword("ignore") || table.has_keyword("replace"));
        let lineage = &tables[&table.name];
        let loses_ids = match event {
            Event::Insert | Event::Update(_) if resolves_conflicts => {
                return Err(RESOLVES_CONFLICTS);
            }
            Event::Insert if lineage.is_unrepeatable => return Err(USES_RANDOM),
            Event::Update(columns) if interleaves && is_observed(columns) => {
                return Err("it looks up values that it also changes");
            }
            Event::Update(columns) => table
                .rowid
                .as_ref()
                .is_some_and(|id| columns.contains(&id.name)),
            _ => *event == Event::Delete,
        };
        // A counter is partial if it depends on copied rows that a run may lack. A replay raises it
        // to the largest id in the table, which must therefore still be there.
        if loses_ids && lineage.has_partial_counter {
            return Err("the AUTOINCREMENT counter depends on copied ids that it removes");
        }
    }
    Ok(())
}

/// Adds the rows of a copy to its target.
/// `driver` is the lineage of the copied table, and `stored` pairs each column with its value.
fn fill(
    lineage: &mut Lineage,
    target: &Definition,
    driver: &Lineage,
    query: &Query,
    stored: &[(&Column, &Stored)],
) -> Result<(), Reason> {
    // An INTEGER PRIMARY KEY must come from the source, because the ids that SQLite assigns depend
    // on the other rows. Hidden rowids may be assigned.
    let is_never_null =
        |term: &Term| term.null_test().is_none() && !query.scans[term.scan].is_optional;
    match stored
        .iter()
        .find(|(column, _)| Some(*column) == target.rowid.as_ref())
    {
        Some((_, Stored::Column(id) | Stored::Cast(id))) if is_never_null(id) => {}
        None if target.rowid.as_ref() == target.hidden_rowid() => lineage.is_renumbered = true,
        _ => return Err(NEW_IDS),
    }

    // A column is random if it is copied from a random one, or gets a random default.
    let copied = Vec::from_iter(stored.iter().filter_map(|(to, value)| match value {
        Stored::Column(term) if term.scan == query.driver => Some((term.column()?, *to)),
        _ => None,
    }));
    let defaults = target
        .columns
        .iter()
        .filter(|column| stored.iter().all(|(listed, _)| listed != column));
    let random = copied
        .iter()
        .filter(|(from, _)| driver.random_columns.contains(&from.name))
        .map(|(_, to)| *to);
    let random = random.chain(defaults.filter(|column| column.has_random_default));
    lineage
        .random_columns
        .extend(random.map(|column| column.name.clone()));

    // A copied column still stands for the source's if it has the same affinity and collation.
    for origin in &driver.origins {
        let exact = copied
            .iter()
            .filter(|(from, to)| from.affinity == to.affinity && from.collation == to.collation);
        let columns = exact.filter_map(|(from, to)| {
            Some((to.name.clone(), origin.columns.get(&from.name)?.clone()))
        });
        lineage.origins.push(Origin {
            source: origin.source.clone(),
            columns: columns.collect(),
            has_all_rows: origin.has_all_rows && query.is_complete,
        });
    }
    lineage.has_free_rows |= driver.has_free_rows;
    lineage.is_filled = true;
    // A run has only some of the rows, so it may lack the largest id.
    lineage.has_partial_counter = target.has_keyword("autoincrement");
    Ok(())
}
