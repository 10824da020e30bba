//! Checks that a mirror's definition works in the target to which it moves, or with tiers.
//!
//! Mappings and views are bound against the predecessor's tables, once under its own restrictions
//! and once under those of the new target. One that has stopped already is no obstacle to a move.

use std::sync::Arc;

use maniac_duckdb_host::Session;
use maniac_duckdb_host::sessions::Lease;
use maniac_model::error::{Error, Result};
use maniac_model::schema::{ColumnType, Mapping, Mappings, MirrorTable, Tables};
use maniac_model::sql::Name;
use maniac_sink::{Connection, Locators, Target, new_owner, state};
use maniac_views::references::references;
use maniac_views::{Functions, MaterializedViews};

use crate::attach::predecessor::Predecessor;
use crate::convert::expressions::project;
use crate::definition::RecordedHistory;
use crate::mirror::Mirror;
use crate::options::MirrorOptions;
use crate::plan::MappingChange;
use crate::state::evolution::Stage;
use crate::tiers::planner::check_rules;

/// Fails if the definition of `old` does not fit the mirror's target. For a lake tier, this covers
/// the hot tier too. It changes nothing.
pub(crate) fn check(
    session: &Lease,
    mirror: &Mirror,
    options: &MirrorOptions,
    old: &Predecessor,
) -> Result<()> {
    let link = mirror.role.lake_tier_link();
    // The hot tier has the views, and the lake's restrictions too.
    let home = link.map_or(&mirror.target, |link| &link.hot);
    let refusal = |error: Error| {
        let change = match link {
            Some(_) => "get tiers".to_owned(),
            None => format!("move to {}", home.catalog),
        };
        let message = format!(
            "the mirror {} cannot {change}, and is unchanged: {error}. Attach it as it is, and change that first",
            mirror.name
        );
        Error::with_kind(error.kind(), message)
    };

    let stored = session.with_lakes_paused(|session| state::read_tables(session, &old.target))?;
    let tables = mapped_tables(session, old, &stored);
    // Mappings that the call gives are checked by the load, which also changes nothing if it fails.
    let given = options.mappings.as_ref();
    let keeps_mappings = given.is_none_or(|given| *given == old.definition.mappings);
    if keeps_mappings {
        check_mappings(session, old, &stored, home).map_err(refusal)?;
    }
    check_views(session, mirror, old, &tables, home).map_err(refusal)?;
    if let Some(given) = given {
        old.definition
            .lineage
            .check_renames(&old.definition.mappings, given)?;
    }
    if mirror.target.is_lake() && !old.is_in(&mirror.target) {
        session
            .with_lakes_paused(|session| check_histories(session, options, old))
            .map_err(refusal)?;
    }
    if let Some(given) = given {
        let tables = mirror.source.tables(mirror.source.head()?)?;
        let change = MappingChange {
            lineage: &old.definition.lineage,
            former: &old.definition.mappings,
            given,
            newest: &tables,
        };
        let columns_of = |history: &str| {
            let columns = old.target.columns(session, history)?;
            Some(Vec::from_iter(columns.into_iter().map(|(name, _)| name)))
        };
        for table in &tables {
            change.check_revealed(table)?;
            change.check_history(table, columns_of)?;
        }
    }

    let Some(link) = link else {
        return Ok(());
    };
    // The tiering rules are written for the tables that the mirror will have.
    let source = &mirror.source;
    let is_current = source.tables(old.state.version).ok() == Some(source.tables(source.head()?)?);
    let keeps_selection = options.selection.is_all() || options.selection == old.state.selection;
    if keeps_mappings && keeps_selection && is_current {
        let views = old.definition.views.partitioned_names();
        let views = Vec::from_iter(views.chain(options.partitioned_views()));
        session.with_lakes_paused(|session| {
            check_rules(session, &link.rules(), &old.target, &tables, &views)
        })?;
    }
    session.with_lakes_paused(|session| check_hot_names(session, old, &tables, &link.hot))
}

/// Returns the predecessor's tables under its mappings, without those whose mappings fail.
fn mapped_tables(session: &Session, old: &Predecessor, stored: &Tables) -> Tables {
    let definition = &old.definition;
    let home = home_of(old);
    let mut tables = Tables::default();
    for table in stored.iter() {
        let mut table = MirrorTable::clone(table);
        let mapping = definition
            .lineage
            .recorded_mapping(&definition.mappings, &table.source);
        if mapping.is_none_or(|mapping| project(session, &home, &mapping, &mut table).is_ok()) {
            tables.add(table);
        }
    }
    tables
}

/// Returns the predecessor's schema, with the restrictions under which its definition has worked.
fn home_of(old: &Predecessor) -> Target {
    if !old.is_lake_tier && !old.attachment.options.is_tiered() {
        return old.target.clone();
    }
    old.target.as_hot_tier()
}

/// Checks the mappings, and those that evolutions are about to give to their tables.
fn check_mappings(
    session: &Session,
    old: &Predecessor,
    stored: &Tables,
    new: &Target,
) -> Result<()> {
    let definition = &old.definition;
    let mut mappings: Vec<(&str, Mapping)> = Vec::new();
    for (table, _) in definition.mappings.iter() {
        let applied = definition
            .lineage
            .recorded_mapping(&definition.mappings, table);
        mappings.extend(applied.map(|mapping| (table, mapping)));
    }
    for evolution in &definition.evolutions {
        if evolution.stage == Stage::Building && !evolution.is_view {
            mappings.push((&evolution.table, evolution.mapping.clone()));
        }
    }

    for (name, mapping) in mappings {
        let Some(index) = stored.position(&name.into()) else {
            continue;
        };
        let mut table = MirrorTable::clone(&stored[index]);
        if project(session, &home_of(old), &mapping, &mut table.clone()).is_err() {
            continue;
        }
        // A load into a lake widens a column to another type than HUGEINT.
        for column in &mut table.columns {
            if column.column_type == ColumnType::HugeInt && !new.has_hugeint() {
                column.column_type = ColumnType::Double;
            }
        }
        project(session, new, &mapping, &mut table)?;
    }
    Ok(())
}

/// Fails if the copy of a history could take excluded values into a lake. A history loses those
/// only when the mapping that continues it is changed.
fn check_histories(session: &Session, options: &MirrorOptions, old: &Predecessor) -> Result<()> {
    let definition = &old.definition;
    let lineage = &definition.lineage;
    let mappings = options.mappings.as_ref().unwrap_or(&definition.mappings);
    let selection = &options.selection;
    let conceals_any =
        !selection.is_all() || lineage.revealed(mappings, &Mappings::default()).is_some();

    for RecordedHistory { name, .. } in definition.histories(session, &old.target) {
        if let Some(column) = lineage.revealed(mappings, &definition.mappings) {
            return Err(Error::input(format!(
                "the configuration excludes {column}, which the mirror does not yet, and the history {name} may \
                 have its values"
            )));
        }
        let is_continued = mappings
            .with_history(&name)
            .is_some_and(|(table, _)| selection.has(table));
        if conceals_any && !is_continued {
            return Err(Error::input(format!(
                "the history {name} is no longer recorded, and may have values that are now excluded. It stays \
                 behind if you give it another name with ALTER TABLE {} RENAME TO ...",
                old.target.table(&name)
            )));
        }
    }
    Ok(())
}

fn check_views(
    session: &Lease,
    mirror: &Mirror,
    old: &Predecessor,
    tables: &Tables,
    new: &Target,
) -> Result<()> {
    let definitions = &old.definition.views;
    if definitions.is_empty() {
        return Ok(());
    }
    for (name, query) in definitions.queries() {
        check_references(session, name, query, &old.target, new)?;
    }

    let functions = Arc::new(session.with_writers_paused(Functions::read)?);
    let views = MaterializedViews::inherited(definitions.clone(), functions);
    let unplannable_in = |target: Target| -> Result<Vec<(Name, String)>> {
        let busy = || Error::input("all of maniac's connections are in use");
        let connection = Connection {
            session: session.another().ok_or_else(busy)?,
            target,
            owner: new_owner(),
            branch: mirror.source.identity(),
            source: mirror.source.clone(),
            locators: Locators::new(mirror.source.identity()),
            continuity: None,
        };
        Ok(session.with_lakes_paused(|_| views.unplannable(&connection, tables)))
    };
    let stopped = unplannable_in(home_of(old))?;
    let restricted = old.target.with_kind_of(new);
    for (name, reason) in unplannable_in(restricted)? {
        if stopped.iter().all(|(other, _)| *other != name) {
            return Err(Error::input(format!("view {name}: {reason}")));
        }
    }
    Ok(())
}

/// Fails if a view names the database that it leaves, where its tables would no longer change.
fn check_references(
    session: &Session,
    view: &str,
    query: &str,
    old: &Target,
    new: &Target,
) -> Result<()> {
    if old.catalog == new.catalog {
        return Ok(());
    }
    // A query that cannot be parsed has stopped already.
    for reference in references(session, query).unwrap_or_default() {
        if reference.catalog == old.catalog && reference.schema == old.schema {
            return Err(Error::input(format!(
                "view {view} reads {}.{}: leave the database out of that name",
                old.display_name(),
                reference.table
            )));
        }
    }
    Ok(())
}

/// Fails if the schema of a new hot tier has a table that would be in the way of the mirror's.
fn check_hot_names(
    session: &Session,
    old: &Predecessor,
    tables: &Tables,
    hot: &Target,
) -> Result<()> {
    let (schema_exists, state) = state::find(session, hot)?;
    if !schema_exists || state.is_some() {
        return Ok(());
    }
    let mut names = Vec::from_iter(tables.iter().map(|table| table.name.clone()));
    names.extend(old.inherited_names(session));
    hot.check_names_free(&hot.relation_names(session)?, &names)
}
