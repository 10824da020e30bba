//! Compares a mirror's rows with its source, and reloads what differs.
//!
//! Other clients can write to a mirror's tables, and `maniac_verify` finds such writes.

use maniac_base::Version;
use maniac_model::error::Result;
use maniac_model::sql::Name;
use maniac_views::MaterializedView;

use crate::applier::Applier;
use crate::audit::compare::Subject;
use crate::mirror::Mirror;
use crate::status::report::report_tables;
use crate::tiers::lake_tier::InventoryTrigger;

/// The result of comparing one table or materialized view.
pub struct Verified {
    /// The name in the mirror.
    pub name: Name,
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
        applier.check_not_standby()?;
        let state = applier.state();
        let version = applier.version();
        let stopped = |name: &Name| Verified {
            name: name.clone(),
            version,
            rows: None,
            result: "stopped",
        };
        let sources = Vec::from_iter(state.tables.iter().map(|table| table.source.clone()));
        let results = Vec::from_iter(state.mapper.stopped().keys().map(stopped));
        Ok((sources, results))
    })?;

    // Each comparison is a command of its own, so that batches can run in between.
    for source in sources {
        let (verified, update_tables) = mirror.with_pipeline(move |pipeline| {
            let verified = verify_subject(&mut pipeline.applier, &Subject::Table(source))?;
            let is_reloaded = verified
                .as_ref()
                .is_some_and(|table| table.result != "equal");
            // The hot tier of a tiered mirror must learn of the lake's new files.
            if is_reloaded {
                pipeline.publish_inventory(InventoryTrigger::Maintenance)?;
            }
            Ok((
                verified,
                is_reloaded.then(|| report_tables(&pipeline.applier)),
            ))
        })?;
        if let Some(update_tables) = update_tables {
            mirror.update(|report| {
                report.repaired += 1;
                update_tables(report);
            });
        }
        results.extend(verified);
    }
    for MaterializedView { name, .. } in mirror.report().materialized_views {
        results.extend(mirror.with_applier(move |applier| verify_view(applier, name))?);
    }

    // `maniac verify` may attach first, and must report what that attach has repaired.
    let repairs =
        mirror.with_pipeline(|pipeline| Ok(std::mem::take(&mut pipeline.audit.repairs)))?;
    for verified in &mut results {
        if verified.result == "equal"
            && let Some(repair) = repairs.get(&verified.name)
        {
            verified.result = repair;
        }
    }
    Ok(results)
}

/// Checks that no table or view has stopped, after restarting those whose rows have been repaired.
///
/// # Errors
/// Fails as [`Report::check_tables`](crate::status::report::Report::check_tables) does.
pub fn check_tables(mirror: &Mirror) -> Result<()> {
    restart_corrected(mirror)?;
    mirror.report().check_tables()
}

/// Restarts the stopped tables and views whose rows have changed, without waiting for their timers.
///
/// # Errors
/// Fails if a transaction does. A table that stops again is no error.
pub fn restart_corrected(mirror: &Mirror) -> Result<()> {
    if mirror.report().check_tables().is_ok() {
        return Ok(());
    }
    let (update_tables, source_views) = mirror.with_applier(|applier| {
        applier.restart_now()?;
        Ok((report_tables(applier), applier.source_views().list()))
    })?;
    mirror.update(|report| {
        update_tables(report);
        report.views = source_views;
    });
    Ok(())
}

/// Returns `None` for a view that has been dropped or cannot be compared.
fn verify_view(applier: &mut Applier, name: Name) -> Result<Option<Verified>> {
    applier.reconcile()?;
    let has_stopped = applier
        .materialized_views()
        .iter()
        .any(|view| view.name == name && !view.is_live);
    if has_stopped {
        return Ok(Some(Verified {
            name,
            version: applier.version(),
            rows: None,
            result: "stopped",
        }));
    }
    verify_subject(applier, &Subject::View(name))
}

/// Compares a table or view, and repairs it if it differs. Returns `None` if it has been dropped or
/// cannot be compared.
fn verify_subject(applier: &mut Applier, subject: &Subject) -> Result<Option<Verified>> {
    applier.reconcile()?;
    let Some(comparison) = subject.compare(applier)? else {
        return Ok(None);
    };
    let result = if comparison.is_equal {
        "equal"
    } else {
        subject.repair(applier)?
    };
    Ok(Some(Verified {
        name: comparison.name,
        version: applier.version(),
        rows: comparison.rows,
        result,
    }))
}
