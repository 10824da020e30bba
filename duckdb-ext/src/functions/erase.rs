//! `maniac_erase`, which removes deleted rows and concealed columns from a mirror's lake.

use std::sync::Arc;

use maniac_duckdb_host::{Args, Function, Kind, Parameter, Rows};
use maniac_mirror::{ErasureOptions, InventoryTrigger};
use maniac_model::error::{Error, Result};

use super::{maintain, tiers};
use crate::instance::Instance;

pub(crate) static ERASE: Function<Instance> = Function {
    name: "maniac_erase",
    description: "Removes all that a mirror no longer shows from its lake's files, and ends its time travel.",
    parameters: &[
        Parameter::Positional("mirror", Kind::Text),
        Parameter::Named("all_snapshots", Kind::Boolean),
        Parameter::Named("keep_histories", Kind::Boolean),
        Parameter::Named("keep_free_space", Kind::Boolean),
    ],
    columns: maintain::COLUMNS,
    is_long: |_, _| true,
    start: erase,
};

fn erase(instance: &Arc<Instance>, args: &Args) -> Result<Rows> {
    let mirror = instance.mirror(&args.text_at(0, "the mirror's name")?)?;
    let Some(lake) = mirror.in_lake() else {
        return Err(Error::input(format!(
            "mirror {} is not in a DuckLake. DuckDB keeps deleted rows in the free blocks of its file, so create \
             that file again",
            mirror.name
        )));
    };
    mirror.check_writer()?;
    let options = ErasureOptions {
        all_snapshots: args.flag("all_snapshots"),
        keep_histories: args.flag("keep_histories"),
        keep_free_space: args.flag("keep_free_space"),
    };
    let session = instance.sessions.lease()?;
    mirror.check_free_space(&session, options)?;
    drop(session);
    // The lake must have the deletions that the caller has made in the source.
    tiers::catch_up(&mirror)?;

    let rewritten = lake.with_pipeline(move |pipeline| {
        let rewritten = pipeline.begin_erasure(options)?;
        pipeline.publish_inventory(InventoryTrigger::Maintenance)?;
        Ok(rewritten)
    })?;
    // The views of a hot tier read the old snapshot until they have taken the new inventory.
    if mirror.tiers().is_some() {
        tiers::finish_tier_moves(&mirror)?;
    }
    let reports = lake.with_pipeline(move |pipeline| pipeline.finish_erasure(rewritten))?;
    Ok(maintain::rows(reports))
}
