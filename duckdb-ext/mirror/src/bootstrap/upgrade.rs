//! Converts a mirror whose lake has inlined rows, which earlier releases stored in the lake's
//! catalog instead of Parquet files.

use std::collections::BTreeSet;

use maniac_model::error::Result;
use maniac_model::sql::sql;
use maniac_sink::{Connection, Operation, state, upgrade};

use crate::applier::Applier;
use crate::tiers::lake_definition;

/// Replaces each history, view and metadata table that has inlined rows with a copy in files.
/// Returns the schema's other inlined tables. The caller reloads those that it mirrors.
pub(crate) fn replace_inlined_tables(applier: &mut Applier) -> Result<BTreeSet<String>> {
    let mut inlined = upgrade::inlined_tables(applier.connection())?;
    if inlined.is_empty() {
        return Ok(inlined);
    }
    let histories = applier
        .mappings()
        .iter()
        .filter_map(|(_, mapping)| Some(mapping.history().ok()??.name));
    let derived_tables = [
        histories.collect(),
        applier.state().views.tables(),
        lake_definition::table_names(applier.connection())?,
    ]
    .concat();
    // These tables are copied within the lake, because they are not reloaded from the source.
    let needs_copy = |name: &String| {
        name.starts_with("_maniac_") || derived_tables.iter().any(|table| table == name)
    };
    let copied: Vec<String> = inlined.extract_if(.., needs_copy).collect();

    applier.transaction(|cx| {
        state::check_owner(cx.sink.connection())?;
        let connection @ Connection {
            session, target, ..
        } = cx.sink.connection();
        // Have the lake protect the new files during the commit, as it does those of histories.
        connection
            .with_continuity(|continuity| continuity.files().histories.extend(copied.clone()));
        for table in &copied {
            session.run(&sql!(
                "CREATE OR REPLACE TABLE {0} AS FROM {0}",
                target.table(table)
            ))?;
        }
        cx.sink
            .execute(Operation::Label("inlined rows written to files", None))
    })?;
    Ok(inlined)
}
