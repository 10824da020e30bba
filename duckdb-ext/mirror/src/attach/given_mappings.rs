//! Applies the mappings that an attach gives to an existing mirror.

use maniac_model::error::Result;
use maniac_model::schema::Mappings;
use maniac_model::source::SourceTable;
use maniac_model::sql::Name;
use maniac_sink::Connection;

use crate::applier::{Applier, change_mappings};
use crate::convert::expressions::form;
use crate::execute::load::LoadObserver;
use crate::execute::stats::LoadedTable;

/// Applies mappings that are written for the source's newest schema, which the mirror may
/// not have reached yet. Until it has:
///
/// - a table whose mapping fits only the newer schema stops;
/// - a table that will be dropped or renamed keeps its mapping;
/// - a table that will be altered continues to exclude the columns that it excludes now.
pub(super) fn configure_ahead(
    applier: &mut Applier,
    mut mappings: Mappings,
    progress: LoadObserver,
) -> Result<Vec<LoadedTable>> {
    let present = applier.selected_tables(applier.version())?;
    let newest = applier.selected_tables(applier.source().head()?)?;
    let mapper = &applier.state().mapper;

    // Refuse a mapping that does not even fit the newest schema.
    for source in newest.iter().filter(|source| !present.contains(source)) {
        let Connection {
            session, target, ..
        } = applier.connection();
        // Only the error matters. `form` resolves the mapping and lets DuckDB check it.
        let mapping = mapper.lineage().future_mapping(&mappings, source);
        form(session, target, mapping, source, None)?;
    }

    let has = |tables: &[SourceTable], name: &str| tables.iter().any(|table| table.name == name);
    // A table that the newest schema lacks keeps its present mapping.
    for (name, mapping) in mapper
        .mappings()
        .iter()
        .filter(|(name, _)| has(&present, name) && !has(&newest, name))
    {
        mappings.set(name, mapping.clone());
    }
    let (unchanged, changing): (Vec<_>, Vec<_>) = present
        .into_iter()
        .partition(|source| newest.contains(source));
    // A table that will be altered must not show columns that it excludes now.
    for source in &changing {
        let Some(former) = mapper.mappings().get(&source.name) else {
            continue;
        };
        let mut mapping = mappings.get(&source.name).cloned().unwrap_or_default();
        let chosen_before = former.chosen();
        let chosen_after = mapping.chosen();
        let names = source.columns.iter().map(|column| &column.name);
        let revealed = names.filter(|name| chosen_after.has(name) && !chosen_before.has(name));
        mapping.exclude.extend(revealed.map(Name::to_string));
        mappings.set(&source.name, mapping);
    }

    // Only a changed mapping of a table that stays as it is must work now. Any other may stop its
    // table.
    let is_required = |source: &str, before: &Mappings| {
        has(&unchanged, source) && mappings.get(source) != before.get(source)
    };
    applier.reconfigure(&is_required, |cx, failed_mappings| {
        change_mappings(cx, mappings.clone(), failed_mappings, progress)
    })
}
