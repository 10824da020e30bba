//! Compares a mirror's rows with its source, and reloads what differs.

use std::sync::Arc;

use maniac_base::Version;
use maniac_model::error::Result;
use maniac_model::schema::MirrorTable;
use maniac_model::sql::{Joined, Sql, sql};
use maniac_sink::{Connection, Drift};
use maniac_views::{Class, MaterializedView};

use crate::apply::applier::Applier;
use crate::load::copy::CopyJob;
use crate::mirror::Mirror;
use crate::report::report_tables;
use crate::tiers::lake_tier::InventoryTrigger;

/// The result of comparing one table or materialized view.
pub struct Verified {
    /// The name in the mirror.
    pub name: String,
    /// The version at which it was compared.
    pub version: Version,
    /// The number of rows that it should have, unless it has stopped.
    pub rows: Option<i64>,
    /// `equal`, `reloaded` for a table, `recomputed` for a view, or `stopped`.
    pub result: &'static str,
}

/// Compares each table with the source, and each incremental view with its query. Batches wait
/// while one of them is read.
///
/// # Errors
/// Fails if the source or the mirror cannot be read, or a reload fails. Earlier reloads remain.
pub fn verify(mirror: &Mirror) -> Result<Vec<Verified>> {
    let (sources, mut results) = mirror.with_applier(|applier| {
        let (state, version) = (applier.state(), applier.version());
        let stopped = |name: &String| Verified { name: name.clone(), version, rows: None, result: "stopped" };
        let sources = Vec::from_iter(state.tables.iter().map(|table| table.source.clone()));
        Ok((sources, Vec::from_iter(state.mapper.stopped().keys().map(stopped))))
    })?;
    for source in sources {
        let (verified, tables) = mirror.with_pipeline(move |pipeline| {
            let verified = verify_table(&mut pipeline.applier, source)?;
            let is_reloaded = verified.as_ref().is_some_and(|table| table.result != "equal");
            if is_reloaded {
                pipeline.publish_inventory(InventoryTrigger::Maintenance)?;
            }
            Ok((verified, is_reloaded.then(|| report_tables(&pipeline.applier))))
        })?;
        if let Some(tables) = tables {
            mirror.update(|report| {
                report.repaired += 1;
                tables(report);
            });
        }
        results.extend(verified);
    }
    for MaterializedView { name, .. } in mirror.report().maintained_views {
        results.extend(mirror.with_applier(move |applier| verify_view(applier, name))?);
    }
    Ok(results)
}

/// Returns `None` if the table has been dropped in the meantime.
fn verify_table(applier: &mut Applier, source: String) -> Result<Option<Verified>> {
    applier.reconcile()?;
    let (tables, version) = (&applier.state().tables, applier.version());
    let Some(table) = tables.position(&source).map(|index| tables[index].clone()) else { return Ok(None) };
    let Connection { session, target, .. } = applier.connection();
    let job =
        Arc::new(CopyJob::of_rows(applier.source().scan(version, &source)?, &table, applier.options().on_mismatch));
    let handle = session.register(job.clone());
    let expected = session.query(&digest(&table, &table.rows_of(&sql!("_maniac_copy({})", handle.number))));
    let expected = job.take_failure().and(expected)?;
    let is_equal =
        applier.sink().is_intact(&table) && session.query(&digest(&table, &target.table(&table.name)))? == expected;
    if !is_equal {
        applier.repair(&Drift { tables: [source].into(), ..Drift::default() })?;
    }
    let rows = expected.first().and_then(|row| row.first()?.as_ref()?.parse().ok());
    Ok(Some(Verified { name: table.name.clone(), version, rows, result: if is_equal { "equal" } else { "reloaded" } }))
}

/// Returns a query for the number of rows, and a checksum that does not depend on their order.
fn digest(table: &MirrorTable, rows: &Sql) -> Sql {
    let columns = table.output_columns();
    let names = (0..columns.len()).map(|index| sql!("c{index}")).joined(", ");
    let values = columns.iter().enumerate().map(|(index, (_, data_type))| sql!("c{index}::{data_type}")).joined(", ");
    sql!("SELECT count(*)::VARCHAR, sum(hash(hash({values})))::VARCHAR FROM (FROM {rows}) AS compared({names})")
}

/// Returns `None` for a view that its refreshes recompute anyway, or that reads a stale one.
fn verify_view(applier: &mut Applier, name: String) -> Result<Option<Verified>> {
    applier.reconcile()?;
    let version = applier.version();
    let Some(view) = applier.materialized_views().into_iter().find(|view| view.name == name) else { return Ok(None) };
    if !view.is_live {
        return Ok(Some(Verified { name, version, rows: None, result: "stopped" }));
    } else if matches!(view.class, Some(Class::Whole | Class::Query)) || view.version.is_some() {
        return Ok(None);
    }
    let Connection { session, target, .. } = applier.connection();
    let counts = target.describe(session, &name).ok().map(|_| view.compare(session, target)).transpose()?;
    let is_equal = matches!(counts, Some([_, 0, 0]));
    if !is_equal {
        applier.context().state.views.request_rebuild(&name);
        applier.recompute_stale_views(false)?;
    }
    let rows = counts.map(|[stored, missing, extra]| stored + missing - extra);
    Ok(Some(Verified { name, version, rows, result: if is_equal { "equal" } else { "recomputed" } }))
}
