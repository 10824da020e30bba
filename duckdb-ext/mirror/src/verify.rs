//! Compares a mirror's rows with its source, and reloads what differs.

use maniac_base::Version;
use maniac_model::error::Result;
use maniac_views::MaterializedView;

use crate::apply::applier::Applier;
use crate::audit::compare::{Comparison, Subject};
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
        let stopped = |name: &String| Verified {
            name: name.clone(),
            version,
            rows: None,
            result: "stopped",
        };
        let sources = Vec::from_iter(state.tables.iter().map(|table| table.source.clone()));
        Ok((
            sources,
            Vec::from_iter(state.mapper.stopped().keys().map(stopped)),
        ))
    })?;
    for source in sources {
        let (verified, tables) = mirror.with_pipeline(move |pipeline| {
            let verified = verify_subject(&mut pipeline.applier, &Subject::Table(source))?;
            let is_reloaded = verified
                .as_ref()
                .is_some_and(|table| table.result != "equal");
            if is_reloaded {
                pipeline.publish_inventory(InventoryTrigger::Maintenance)?;
            }
            Ok((
                verified,
                is_reloaded.then(|| report_tables(&pipeline.applier)),
            ))
        })?;
        if let Some(tables) = tables {
            mirror.update(|report| {
                report.repaired += 1;
                tables(report);
            });
        }
        results.extend(verified);
    }
    for MaterializedView { name, .. } in mirror.report().materialized_views {
        results.extend(mirror.with_applier(move |applier| verify_view(applier, name))?);
    }
    // `maniac verify` may attach first, and must report what that has repaired.
    let repairs =
        mirror.with_pipeline(|pipeline| Ok(std::mem::take(&mut pipeline.audit.repairs)))?;
    for verified in results
        .iter_mut()
        .filter(|verified| verified.result == "equal")
    {
        verified.result = repairs
            .get(&verified.name)
            .copied()
            .unwrap_or(verified.result);
    }
    Ok(results)
}

/// Checks that no table has stopped, after restarting those whose rows have been repaired.
///
/// # Errors
/// Fails as [`Report::check_tables`](crate::report::Report::check_tables) does.
pub fn check_tables(mirror: &Mirror) -> Result<()> {
    if mirror.report().stopped.is_empty() {
        return Ok(());
    }
    mirror.update(mirror.with_applier(|applier| {
        applier
            .restart_tables_now()
            .map(|()| report_tables(applier))
    })?);
    mirror.report().check_tables()
}

fn verify_view(applier: &mut Applier, name: String) -> Result<Option<Verified>> {
    applier.reconcile()?;
    if applier
        .materialized_views()
        .iter()
        .any(|view| view.name == name && !view.is_live)
    {
        return Ok(Some(Verified {
            name,
            version: applier.version(),
            rows: None,
            result: "stopped",
        }));
    }
    verify_subject(applier, &Subject::View(name))
}

fn verify_subject(applier: &mut Applier, subject: &Subject) -> Result<Option<Verified>> {
    applier.reconcile()?;
    let Some(Comparison {
        name,
        rows,
        is_equal,
    }) = subject.compare(applier)?
    else {
        return Ok(None);
    };
    let result = if is_equal {
        "equal"
    } else {
        subject.repair(applier)?
    };
    Ok(Some(Verified {
        name,
        version: applier.version(),
        rows,
        result,
    }))
}
