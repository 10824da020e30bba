//! Takes an attach, a recovery or a takeover through its three phases: read, plan and execute.

use maniac_duckdb_host::sessions::Lease;
use maniac_iceberg::prepare_lake;
use maniac_model::error::{Error, Result};
use maniac_sink::state::StoredOptions;
use maniac_sink::{
    Connection, Continuity, Discontinuity, Locators, MaintenanceChange, Sink, new_owner,
    prepare_target, state,
};
use parking_lot::Mutex;

use super::checks::{check_plan, make_plan};
use super::create::Creation;
use super::found::{Found, SOURCE_TIMEOUT};
use super::inspection::{Inspection, Occasion};
use super::plan::{Outcome, Reopening, TierChange};
use super::summary::MirrorSummary;
use super::{discard, given_mappings, reload, resume, standby, tier_conversion};
use crate::applier::Applier;
use crate::audit::Audit;
use crate::definition::Definition;
use crate::execute::load::LoadObserver;
use crate::execute::stats::LoadedTable;
use crate::lake::iceberg::IcebergExport;
use crate::mirror::Mirror;
use crate::options::MirrorOptions;
use crate::pipeline::Pipeline;
use crate::privacy::wal::PrivateWal;
use crate::privacy::{encryption, mask, permissions};
use crate::role::Role;
use crate::source_views::SourceViews;
use crate::standby::follow::{Progress, apply_options, check_form, follow, stored_options};
use crate::state::MirrorState;
use crate::state::mapper::Mapper;
use crate::tiers::lake_tier::LakeTier;

/// Resumes the mirror that exists in the target, or creates it. A lake tier must be attached before
/// its hot tier.
///
/// # Errors
/// Returns `Input` if the target has conflicting tables, mirrors another source, or belongs to a
/// running process. Also returns the errors of mappings, values, the source and DuckDB.
pub fn attach(
    session: Lease,
    mirror: &Mirror,
    options: MirrorOptions,
    progress: LoadObserver,
) -> Result<(Pipeline, Vec<LoadedTable>)> {
    let _span = tracing::error_span!(
        "mirror",
        mirror = mirror.name.as_str(),
        database = mirror.target.catalog.as_str()
    )
    .entered();

    if let Some(replica) = &mirror.replica
        && mirror.target.is_lake()
    {
        if let Some(stored) = standby::decide(&session, mirror, &options)? {
            return attach_standby(session, mirror, stored);
        }
        replica.seize(&session)?;
    }

    let (mut continuity, mut found) = read_target(&session, mirror, &options)?;
    found.add_schemas(&session, mirror, &options)?;
    let plan = make_plan(&found, mirror, &options, Occasion::Attach)?;
    check_plan(&session, mirror, &options, &found, &plan)?;

    // Empty the schemas that are out of date. This is the first change.
    if let Some(succession) = &plan.succession {
        for schema in &succession.outdated {
            discard::run(&session, schema, succession.newest)?;
        }
    }
    let is_reopened = matches!(plan.outcome, Outcome::Reopen(..));
    if found.has_mirror() && !is_reopened {
        // The continuity still describes the files of the tables that are gone now.
        (continuity, _) = read_target(&session, mirror, &options)?;
    } else if let Some(link) = mirror.role.link()
        && !found.missing.is_empty()
    {
        // The lake has lost files, so the hot tier must check the snapshots that its views read.
        link.record_loss(true);
    }

    let mut applier = open_applier(session, mirror, continuity, plan.options)?;
    if let Some(lake) = applier.context().sink.as_lake_mut() {
        let _lake = mirror.lake_lock.as_deref().map(Mutex::lock);
        lake.reset()?;
    }
    protect_copy(&mut applier, mirror, is_reopened)?;
    let executor = Executor {
        found: &found,
        role: &mirror.role,
        lake_lock: mirror.lake_lock.as_deref(),
        progress,
    };
    let wants_iceberg = options.iceberg;
    let mut loaded = executor.run(&mut applier, plan.outcome, options)?;

    // Bring the views up to date, and look for rows that clients have changed.
    let _lake = executor.lake_lock.map(Mutex::lock);
    reload::refresh_all_views(&mut applier)?;
    let mut audit = Audit::default();
    if plan.needs_audit {
        audit = Audit::begin(&mut applier, &loaded)?;
    }
    if !audit.repairs.is_empty() {
        mirror.update(|report| report.repaired += audit.repairs.len() as u64);
        loaded = resume::row_counts(&applier)?;
    }

    let pipeline = Pipeline {
        iceberg: open_iceberg(&applier, mirror, wants_iceberg)?,
        audit,
        ..Pipeline::new(applier, &mirror.role)
    };
    Ok((pipeline, loaded))
}

/// Follows a lake that another replica writes.
fn attach_standby(
    session: Lease,
    mirror: &Mirror,
    options: StoredOptions,
) -> Result<(Pipeline, Vec<LoadedTable>)> {
    let lake = mirror.target.as_lake().expect("a standby is in a lake");
    let continuity = Continuity::open(&session, lake, &mirror.source.identity())?;
    let applier = open_applier(session, mirror, Some(continuity), options)?;
    let mut pipeline = Pipeline::new(applier, &mirror.role);

    let _lake = mirror.lake_lock.as_deref().map(Mutex::lock);
    while follow(&mut pipeline, mirror)? == Progress::None {
        // This replica's source is behind the writer's.
        mirror.source.catch_up(SOURCE_TIMEOUT)?;
    }
    let summary = MirrorSummary::read(pipeline.applier.sink().session(), &mirror.target)?;
    Ok((pipeline, summary.tables))
}

/// Makes a standby the writer, with the options and the definition that its lake has. The caller
/// holds the lake's lock.
pub(crate) fn take_over(pipeline: &mut Pipeline, mirror: &Mirror) -> Result<()> {
    let applier = &mut pipeline.applier;
    let connection @ Connection {
        session, target, ..
    } = applier.connection();
    prepare_target(session, target)?;
    let mut options = options_of_running(applier.options());
    let inspect = |continuity: &mut Continuity| {
        continuity.attach_again();
        continuity.restart(session)?;
        let occasion = Occasion::Recovery;
        Inspection::run(session, target, Some(continuity), &options, occasion)
    };
    let inspection = connection.with_continuity(inspect).transpose()?;
    // A new mirror would lack the mappings, and show the columns that they conceal.
    let Some(inspection) = inspection.filter(Inspection::has_mirror) else {
        return Err(Error::Gone(format!(
            "{} has been dropped: detach the mirror, and attach it again",
            target.display_name()
        )));
    };
    if let Some(row) = &inspection.state {
        let stored = stored_options(row, mirror, applier.options())?;
        apply_options(mirror, &stored.all_options())?;
        options = options_of_running(&stored);
    }
    let found = Found::in_target(session, mirror, &options, inspection)?;
    check_form(mirror, found.has_tier_definition)?;
    let plan = make_plan(&found, mirror, &options, Occasion::Recovery)?;
    if let Some(link) = mirror.role.link()
        && !found.missing.is_empty()
    {
        link.record_loss(true);
    }

    applier.reset()?;
    *applier.options_mut() = plan.options;
    let executor = Executor {
        found: &found,
        role: &mirror.role,
        lake_lock: None,
        progress: &|_, _| (),
    };
    let loaded = executor.run(applier, plan.outcome, options)?;
    reload::refresh_all_views(applier)?;
    pipeline.audit = Audit::begin(applier, &loaded)?;
    pipeline.iceberg = open_iceberg(applier, mirror, None)?;
    pipeline.evolver = Default::default();
    pipeline.followed.definition = Definition::of_tiers(applier.sink().session(), &mirror.target)?;
    let repairs = found.missing.len() + pipeline.audit.repairs.len();
    mirror.update(|report| report.repaired += repairs as u64);
    Ok(())
}

/// Resumes a running mirror from what its lake has now. Of its `former` state, only the definitions
/// of mappings and views are kept. The caller holds the lake's lock.
pub(crate) fn recover(
    pipeline: &mut Pipeline,
    mirror: &Mirror,
    former: &MirrorState,
    reason: Discontinuity,
) -> Result<()> {
    let wants_iceberg = Some(pipeline.iceberg.is_some());
    let applier = &mut pipeline.applier;
    let mut options = MirrorOptions {
        iceberg: wants_iceberg,
        mappings: Some(former.mapper.mappings().clone()),
        ..options_of_running(applier.options())
    };

    // Only a mirror in a lake has a continuity, and no other can lose commits.
    let connection = applier.connection();
    let inspect = |continuity: &mut _| inspect_again(connection, continuity, mirror, &options);
    let Some(inspection) = connection.with_continuity(inspect).transpose()? else {
        return Ok(());
    };
    // After a splice the stored version is wrong, so all tables are reloaded.
    options.resync = reason == Discontinuity::Spliced;
    applier.reset()?;
    let found = Found::in_target(applier.sink().session(), mirror, &options, inspection)?;
    let plan = make_plan(&found, mirror, &options, Occasion::Recovery)?;

    *applier.options_mut() = plan.options;
    let executor = Executor {
        found: &found,
        role: &mirror.role,
        lake_lock: None,
        progress: &|_, _| (),
    };
    executor.run(applier, plan.outcome, options)?;

    // Restore the views that the lake has lost, and restart the rest of the pipeline.
    if !applier.state().views.has_same_definitions(&former.views) {
        applier.change_views("views restored", None, |cx| {
            cx.state.views.replace(cx.sink, &former.views)
        })?;
        let cx = applier.context();
        cx.state.read_views(cx.sink.connection())?;
        applier.refresh_sink()?;
    }
    reload::refresh_all_views(applier)?;
    pipeline.iceberg = open_iceberg(applier, mirror, wants_iceberg)?;
    pipeline.lake_tier = mirror.role.lake_tier_link().cloned().map(LakeTier::new);
    pipeline.evolver = Default::default();
    mirror.update(|report| report.repaired += found.missing.len() as u64);
    Ok(())
}

/// Prepares the target for a mirror, and reads what it has. Only a lake has a continuity.
fn read_target(
    session: &Lease,
    mirror: &Mirror,
    options: &MirrorOptions,
) -> Result<(Option<Continuity>, Found)> {
    let target = &mirror.target;
    let _lake = mirror.lake_lock.as_deref().map(Mutex::lock);
    prepare_target(session, target)?;
    let mut continuity = match target.as_lake() {
        Some(lake) => Some(Continuity::open(session, lake, &mirror.source.identity())?),
        None => None,
    };
    let inspection = Inspection::run(
        session,
        target,
        continuity.as_mut(),
        options,
        Occasion::Attach,
    )?;
    let found = Found::in_target(session, mirror, options, inspection)?;
    Ok((continuity, found))
}

/// Inspects the lake of a running mirror, and makes sure that no other applier has taken over.
fn inspect_again(
    Connection {
        session,
        target,
        owner,
        ..
    }: &Connection,
    continuity: &mut Continuity,
    mirror: &Mirror,
    options: &MirrorOptions,
) -> Result<Inspection> {
    continuity.restart(session)?;
    let inspection = Inspection::run(
        session,
        target,
        Some(continuity),
        options,
        Occasion::Recovery,
    );
    if let Some(link) = mirror.role.lake_tier_link() {
        let has_lost_files = inspection
            .as_ref()
            .is_ok_and(|inspection| !inspection.missing.is_empty());
        // This withdraws the lake's list of files from the hot tier, which then checks the
        // snapshots that its views read.
        link.record_loss(has_lost_files);
    }
    let inspection = inspection?;

    // The catalog may have gone back to a time before this applier attached, so another owner in
    // the state row fences it only if a successor really exists.
    let stored_owner = inspection.state.as_ref().map(|state| &state.owner);
    let is_owner = inspection.has_lost_state || stored_owner == Some(&owner.token());
    if is_owner || !continuity.has_successor(session)? {
        Ok(inspection)
    } else {
        Err(state::fenced(target))
    }
}

/// Returns options that spell out those of a running mirror.
fn options_of_running(options: &StoredOptions) -> MirrorOptions {
    MirrorOptions {
        attachment: options.attachment.clone(),
        selection: options.selection.clone(),
        on_mismatch: Some(options.on_mismatch),
        maintenance: MaintenanceChange {
            every: Some(options.maintenance.every),
            keep: Some(options.maintenance.keep),
            thin_after: Some(options.maintenance.thin_after),
        },
        ..MirrorOptions::default()
    }
}

fn open_applier(
    session: Lease,
    mirror: &Mirror,
    continuity: Option<Continuity>,
    options: StoredOptions,
) -> Result<Applier> {
    let source = mirror.source.clone();
    let locators = Locators::new(source.identity());
    locators.expect_backlog(source.head()?);
    let connection = Connection {
        session,
        target: mirror.target.clone(),
        owner: new_owner(),
        branch: source.identity(),
        source,
        locators,
        continuity: continuity.map(Mutex::new),
    };
    let _lake = mirror.lake_lock.as_deref().map(Mutex::lock);
    let low_lag = mirror.settings().wants_low_lag();
    let sink = Sink::open(connection, low_lag, mirror.role.link().cloned())?;
    let mut applier = Applier::new(sink, options);
    applier.replica.clone_from(&mirror.replica);
    Ok(applier)
}

/// Keeps the mirror from becoming more open than its source. An existing one stays as it is.
fn protect_copy(applier: &mut Applier, mirror: &Mirror, exists: bool) -> Result<()> {
    let session = applier.sink().session();
    let _lake = mirror.lake_lock.as_deref().map(Mutex::lock);
    if !exists {
        encryption::check_new_mirror(session, mirror)?;
        permissions::restrict_new_mirror(session, mirror)?;
    }
    applier.private_wal = PrivateWal::of(session, &mirror.target)?;
    Ok(())
}

fn open_iceberg(
    applier: &Applier,
    mirror: &Mirror,
    is_wanted: Option<bool>,
) -> Result<Option<IcebergExport>> {
    let hot = mirror.role.lake_tier_link().map(|link| &link.hot);
    IcebergExport::open(applier.connection(), is_wanted, hot, mirror.listing.clone())
}

/// Carries out the outcome of a plan, for an attach and for a recovery alike.
struct Executor<'a> {
    found: &'a Found,
    role: &'a Role,
    /// The lock to take around commits. It is `None` outside a lake, or if the caller holds it.
    lake_lock: Option<&'a Mutex<()>>,
    progress: LoadObserver<'a>,
}

impl Executor<'_> {
    fn run(
        &self,
        applier: &mut Applier,
        outcome: Outcome<'_>,
        options: MirrorOptions,
    ) -> Result<Vec<LoadedTable>> {
        let creation = Creation {
            lake_lock: self.lake_lock,
            role: self.role,
            schema_exists: self.found.schema_exists,
            progress: self.progress,
        };
        let loaded = match outcome {
            Outcome::Create => creation.run(applier, None, options)?,
            Outcome::Move { from } => creation.run(applier, Some(from), options)?,
            Outcome::Reopen(reopening, tiers) => self.reopen(applier, reopening, tiers, options)?,
        };
        applier.refresh_sink()?;
        Ok(loaded)
    }

    /// Continues an existing mirror, and applies the given mappings if they differ from its own.
    fn reopen(
        &self,
        applier: &mut Applier,
        reopening: Reopening<'_>,
        tiers: TierChange<'_>,
        options: MirrorOptions,
    ) -> Result<Vec<LoadedTable>> {
        let _lake = self.lake_lock.map(Mutex::lock);
        let mut given = options.mappings;
        if self.role.is_lake_tier() {
            // The hot tier records the histories.
            given = given.map(|mappings| mappings.without_histories());
        }
        let cx = applier.context();
        let Connection {
            session, target, ..
        } = cx.sink.connection();
        if options.iceberg == Some(true)
            && let Some(lake) = target.as_lake()
        {
            // Check that the lake can be published to Iceberg, and choose its Parquet version.
            prepare_lake(session, lake)?;
        }

        // Given mappings are normally applied below, as a change. A salvage loads all tables at
        // once, so it starts from them if none are stored.
        cx.state.mapper = match (Mapper::read(session, target)?, &given, reopening) {
            (Some(stored), ..) => stored,
            (None, Some(given), Reopening::Salvage { .. }) => Mapper::new(given.clone()),
            (None, ..) => Mapper::default(),
        };
        mask::check_key(cx.state.mapper.lineage(), options.resync)?;
        *cx.source_views =
            session.with_lakes_paused(|session| SourceViews::find(session, target))?;
        if let Some(state) = self.found.state()
            && state.row.selection != cx.options.selection
            && cx.selected_tables(state.source_head)?.is_empty()
        {
            reload::reject_empty_selection(cx.source, state.source_head)?;
        }

        let loaded = resume::run(applier, reopening, &self.found.missing, self.progress)?;
        let revision_before = applier.revision();
        tier_conversion::run(applier, tiers, self.progress)?;
        if let Some(mappings) = given
            && mappings != *applier.mappings()
        {
            given_mappings::configure_ahead(applier, mappings, self.progress)?;
        }
        if applier.revision() == revision_before {
            Ok(loaded)
        } else {
            resume::row_counts(applier)
        }
    }
}
