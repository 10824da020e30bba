//! Passes a mirror's [`Definition`] and its histories on to the schema that continues it.

use std::sync::Arc;

use maniac_base::{Presence, Version};
use maniac_model::error::Result;
use maniac_model::schema::{Mappings, NextSchema};
use maniac_model::source::Source;
use maniac_sink::{Connection, Sink};
use maniac_views::{Functions, MaterializedViews, ViewDefinitions};

use crate::attach::predecessor::Predecessor;
use crate::definition::Definition;
use crate::execute::context::Context;
use crate::history;
use crate::plan::MappingChange;
use crate::state::MirrorState;
use crate::state::mapper::Mapper;
use crate::state::record_file::Record;

/// The version at which a schema loads the tables of an inherited definition.
#[derive(Clone, Copy)]
pub(crate) struct Start {
    pub at: Version,
    /// The version that the definition holds for.
    pub inherited_at: Version,
    /// The last version that the source shares with the definition, if it has diverged since.
    pub common: Option<Version>,
    /// True if the mappings and the histories need no adjustment to continue at `at`.
    pub is_seamless: bool,
}

impl Start {
    /// Returns the `preferred` version, unless the definition needs its own.
    pub(crate) fn choose(
        source: &dyn Source,
        definition: &Definition,
        preferred: Version,
    ) -> Result<Start> {
        let inherited_at = Version(definition.version);
        let has_histories = definition.mappings.histories().next().is_some();
        // The histories need each commit since their version, which a replica may have to download.
        if has_histories && !source.is_cached(inherited_at) {
            source.fetch_history()?;
        }
        let with_gap = |common| Start {
            at: preferred,
            inherited_at,
            common,
            is_seamless: false,
        };
        if let Presence::Absent { common } =
            source.find_commit(inherited_at, definition.committed_ms)?
        {
            return Ok(with_gap(Some(common)));
        }
        let Ok(tables) = source.tables(inherited_at) else {
            return Ok(with_gap(None));
        };

        // Starting at an earlier definition's version lets its histories record each commit since.
        // Under another schema, its mappings might miss their tables.
        let misses_commits = has_histories && inherited_at < preferred;
        let has_same_schema = source.tables(preferred).is_ok_and(|other| other == tables);
        let at = if has_same_schema && !misses_commits {
            preferred
        } else {
            inherited_at
        };
        Ok(Start {
            at,
            inherited_at,
            common: None,
            is_seamless: true,
        })
    }
}

/// Returns the mapper of a schema that continues a definition. The `given` mappings of a call
/// replace the inherited ones, and are written for the source's newest schema.
pub(crate) fn mapper(definition: &Definition, given: Option<&Mappings>) -> Mapper {
    let mut mapper = definition.to_mapper();
    let Some(given) = given.filter(|given| **given != definition.mappings) else {
        return mapper;
    };
    // A history that no given mapping continues ends here.
    for (table, _) in definition.mappings.iter() {
        let history = definition.mappings.history_of(table);
        if given.histories().all(|other| Some(other) != history) {
            mapper.open_gap(table, Version(definition.version));
        }
    }
    *mapper.mappings_mut() = given.clone();
    mapper.edit_lineage(|lineage| lineage.keep_concealed(&definition.mappings));
    mapper.raise_number(definition.number);
    mapper
}

/// Returns the mapper of a served mirror in memory, which continues the `record` of its last run
/// at the source's head. The `given` mappings replace the recorded ones.
pub(crate) fn recorded_mapper(
    cx: &Context,
    record: Record,
    given: Option<Mappings>,
) -> Result<Mapper> {
    let recorded_at = Version(record.version);
    let head = cx.source.head()?;
    let tables = cx.source.tables(head)?;
    let mut renames = Vec::new();
    if recorded_at < head {
        let branch = cx.source.identity();
        renames = cx.source.renamed((&branch, recorded_at), head)?;
    }
    let mut mapper = Mapper::new(record.mappings);
    mapper.set_lineage(record.lineage);
    let next = NextSchema {
        renames: &renames,
        ..NextSchema::of(&tables)
    };
    mapper.follow(cx.options.admission_rules(), next, recorded_at);

    let Some(given) = given else {
        return Ok(mapper);
    };
    let former = mapper.mappings().clone();
    let change = MappingChange {
        lineage: mapper.lineage(),
        former: &former,
        given: &given,
        newest: &tables,
    };
    change.lineage.check_renames(&former, &given)?;
    for table in &tables {
        change.check_revealed(table)?;
    }
    // A new mapping is written for this very table, so that need not be held back.
    for table in &tables {
        if given.get(&table.name) != former.get(&table.name) {
            mapper.edit_lineage(|lineage| lineage.trust(table));
        }
    }
    mapper.edit_lineage(|lineage| lineage.keep_concealed(&former));
    *mapper.mappings_mut() = given;
    Ok(mapper)
}

/// Gives a mirror inherited views, which are still to be computed.
pub(crate) fn views(sink: &Sink, state: &mut MirrorState, views: &ViewDefinitions) -> Result<()> {
    // The views are planned with DuckDB's functions, whose listing reads all catalogs and so must
    // pause the mirrors.
    if !views.is_empty() {
        let functions = sink.session().with_writers_paused(Functions::read)?;
        state.views = MaterializedViews::inherited(views.clone(), Arc::new(functions));
    }
    Ok(())
}

/// Copies the predecessor's histories in the transaction of the initial load, without the columns
/// that `mappings` erase.
pub(crate) fn histories(
    connection: &Connection,
    Predecessor {
        target, definition, ..
    }: &Predecessor,
    mappings: &Mappings,
) -> Result<()> {
    for history in definition.histories(&connection.session, target) {
        let omitted = definition.omitted_columns(&history.name, mappings);
        history::rows::copy_from(connection, target, &history.name, &omitted, None)?;
    }
    Ok(())
}
