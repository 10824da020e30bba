//! Erases what a mirror no longer shows from its lake, and from the lake's Iceberg tables.

use std::time::Duration;

use maniac_duckdb_host::Session;
use maniac_model::error::{Error, Result};
use maniac_model::sql::Name;
use maniac_sink::{
    Connection, Continuity, MaintenanceRequest, MaintenanceStep, StepReport, erasure,
};

use super::maintenance;
use crate::applier::Applier;
use crate::definition::Definition;
use crate::mirror::Mirror;
use crate::pipeline::Pipeline;
use crate::privacy::wal::database_file;

/// What the caller of an erasure accepts.
#[derive(Clone, Copy)]
pub struct ErasureOptions {
    /// The snapshots of other clients and mirrors may expire too.
    pub all_snapshots: bool,
    /// The history tables keep their rows.
    pub keep_histories: bool,
    /// The free space of a catalog or a hot tier that is a DuckDB file may keep the values.
    pub keep_free_space: bool,
}

/// An erasure whose files have been rewritten. A hot tier must move on to them before the rest.
#[derive(Clone, Copy)]
pub struct Rewritten {
    files: u64,
    /// The first snapshot without the erased values.
    snapshot: i64,
}

impl Pipeline {
    /// Begins an erasure, by rewriting the lake's files that have values to erase.
    ///
    /// # Errors
    /// Returns an input error, before any change, if the values would remain in a place that the
    /// options do not accept. Otherwise it fails if a rewrite does.
    pub fn begin_erasure(&mut self, options: ErasureOptions) -> Result<Rewritten> {
        let applier = &mut self.applier;
        applier.reconcile()?;
        applier.connection().verify()?;
        check_kept_tables(applier, options)?;
        if !options.all_snapshots {
            erasure::check_foreign_snapshots(applier.connection())?;
        }

        maintenance::protect_histories(&applier.context())?;
        let cx = applier.context();
        let lake = cx.sink.as_lake_mut().ok_or_else(not_a_lake)?;
        let outcome = lake.rewrite_for_erasure(&cx.state.tables, cx.state.version);
        // The connection to the catalog may have failed during a commit, so have the lake checked.
        if outcome.is_err() {
            (applier.connection()).with_continuity(Continuity::mark_in_doubt);
        }
        let (files, snapshot) = outcome?;
        Ok(Rewritten { files, snapshot })
    }

    /// Completes an erasure, by expiring the earlier snapshots and deleting their files.
    ///
    /// # Errors
    /// Returns `Busy` if a snapshot is still in use. After any error, another erasure completes it.
    pub fn finish_erasure(&mut self, rewritten: Rewritten) -> Result<Vec<StepReport>> {
        let lake = self.applier.lake().ok_or_else(not_a_lake)?;
        let expired = lake.expire_for_erasure(rewritten.snapshot)?;
        if let Some(iceberg) = &mut self.iceberg {
            iceberg.publish_anew(&mut self.applier)?;
        }
        let clean = MaintenanceRequest {
            steps: vec![MaintenanceStep::Clean],
            dry_run: false,
            older_than: Some(Duration::ZERO),
        };
        let cleaned = maintenance::run(&mut self.applier, &clean)?;
        let connection = self.applier.connection();
        erasure::verify(connection, rewritten.snapshot)?;
        erasure::vacuum_catalog(&connection.session, &connection.target)?;

        let report = |step, count, unit| StepReport {
            step,
            name: self.applier.sink().target().catalog.clone(),
            count,
            unit,
        };
        let mut reports = vec![
            report(MaintenanceStep::Rewrite, rewritten.files, "files"),
            report(MaintenanceStep::Expire, expired, "snapshots"),
        ];
        reports.extend(cleaned);
        Ok(reports)
    }
}

impl Mirror {
    /// Fails if a database file would keep erased values, unless the options accept that. DuckDB never
    /// overwrites its free blocks, and a file cannot be replaced while it is attached.
    ///
    /// # Errors
    /// Returns an input error that names the files and the way out, or the error of a query.
    pub fn check_free_space(&self, session: &Session, options: ErasureOptions) -> Result<()> {
        if options.keep_free_space {
            return Ok(());
        }
        let lake = self.tiers().map(|(link, _)| &link.lake);
        let mut files = Vec::new();
        for target in [&self.target].into_iter().chain(lake) {
            if !erasure::can_vacuum(target) {
                files.extend(database_file(session, target)?);
            }
        }
        if files.is_empty() {
            return Ok(());
        }
        let files: Vec<_> = files.iter().map(|file| file.to_string_lossy()).collect();
        Err(Error::input(format!(
            "DuckDB would keep the values in the free space of {}: add keep_free_space := true, and \
             afterwards rewrite each such file, with COPY FROM DATABASE or with SQLite's VACUUM",
            files.join(" and ")
        )))
    }
}

fn not_a_lake() -> Error {
    Error::input("only a mirror in a lake can be erased")
}

/// Fails if the lake has tables that still show old rows, which no erasure of files removes.
fn check_kept_tables(applier: &Applier, options: ErasureOptions) -> Result<()> {
    let Connection {
        session, target, ..
    } = applier.connection();
    let mapper = &applier.state().mapper;
    let mut views = mapper.error_views().iter();
    if let Some((table, _)) = views.find(|(_, view)| view.rows.is_some()) {
        return Err(Error::input(format!(
            "the table {table} has stopped, and so still has the rows that were deleted since: restart it first"
        )));
    }
    for evolution in mapper.evolutions() {
        if target.columns(session, &evolution.shadow_name()).is_some() {
            return Err(Error::input(format!(
                "maniac_evolve keeps a second form of {}: erase after its rollback_window",
                evolution.table
            )));
        }
    }

    let definition = match Definition::of_tiers(session, target)? {
        Some(definition) => definition,
        None => Definition::current(session, target)?,
    };
    let histories = definition.histories(session, target).into_iter();
    let histories: Vec<Name> = histories.map(|history| history.name).collect();
    if histories.is_empty() || options.keep_histories {
        return Ok(());
    }
    Err(Error::input(format!(
        "the histories of the mirror ({}) keep deleted rows on purpose: delete those that must go from them, and \
         then add keep_histories := true",
        Name::join(&histories, ", ")
    )))
}
