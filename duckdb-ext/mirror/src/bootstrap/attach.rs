//! Resolves a mirror's options, and then creates or resumes it.
//!
//! Each tier of a [tiered mirror](maniac_sink::tiered) is attached by a call of its own, and both
//! calls get the same [link](maniac_sink::tiered::TierLink). A call is that of the lake tier if the
//! link's lake is its target.

use maniac_base::Version;
use maniac_duckdb_host::sessions::Lease;
use maniac_iceberg::prepare_lake;
use maniac_model::error::{Error, Result};
use maniac_model::schema::{Mappings, OnMismatch};
use maniac_model::sql::sql;
use maniac_sink::state::{StateRow, StoredOptions};
use maniac_sink::{
    Connection, Continuity, Discontinuity, Locators, MaintenanceChange, MaintenanceSettings,
    Target, new_owner, prepare_target, state,
};
use parking_lot::Mutex;

use crate::applier::Applier;
use crate::audit::Audit;
use crate::bootstrap::inherit::Start;
use crate::bootstrap::named_tables;
use crate::bootstrap::overlay::Overlay;
use crate::bootstrap::salvage::{Inspection, Occasion};
use crate::bootstrap::succession::Succession;
use crate::bootstrap::{inherit, reload, resume, tier_conversion};
use crate::definition::Definition;
use crate::definition::predecessor::Predecessor;
use crate::execute;
use crate::execute::context::Context;
use crate::execute::load::LoadObserver;
use crate::execute::stats::LoadedTable;
use crate::lake::iceberg::IcebergExport;
use crate::mirror::Mirror;
use crate::options::MirrorOptions;
use crate::pipeline::Pipeline;
use crate::plan::recovery::FailedMappings;
use crate::plan::{Jump, OnFailedMapping};
use crate::privacy::wal::PrivateWal;
use crate::privacy::{encryption, mask, permissions};
use crate::read::table_filter;
use crate::source_views::SourceViews;
use crate::state::MirrorState;
use crate::state::mapper::Mapper;
use crate::state::record_file::RecordFile;
use crate::state::stopped::StopCause;
use crate::tiers::lake_definition;
use crate::tiers::lake_tier::LakeTier;

/// Resumes the mirror that exists in the target, or creates it by loading all tables at one version
/// in one transaction. The lake's lock is not held during that load, so other mirrors continue.
///
/// # Errors
/// Returns `Input` if the target has conflicting tables, mirrors another source, or belongs to a
/// running process. Also returns the errors of mappings, values, the source and DuckDB.
pub fn attach(
    session: Lease,
    mirror: &Mirror,
    mut options: MirrorOptions,
    progress: LoadObserver,
) -> Result<(Pipeline, Vec<LoadedTable>)> {
    let source = mirror.source.clone();
    let target = mirror.target.clone();
    let _span = tracing::error_span!(
        "mirror",
        mirror = mirror.name.as_str(),
        database = target.catalog.as_str()
    )
    .entered();

    // Find out what the target already contains, and whose definition holds.
    let inspect = || -> Result<(Option<Continuity>, Inspection)> {
        let _lake = mirror.lake_lock.as_deref().map(Mutex::lock);
        prepare_target(&session, &target)?;
        let mut continuity = match target.as_lake() {
            Some(lake) => Some(Continuity::open(&session, lake, &source.identity())?),
            None => None,
        };
        let inspection = Inspection::run(
            &session,
            &target,
            continuity.as_mut(),
            &options,
            Occasion::Attach,
        )?;
        Ok((continuity, inspection))
    };
    let (mut continuity, mut inspection) = inspect()?;
    let succession = match mirror.tiers() {
        Some(_) if inspection.has_mirror() => Succession::default(),
        Some((link, _)) => {
            Succession::of_hot_tier(&session, &target, &source.identity(), &link.lake)?
        }
        // A new overlay inherits from its base mirror.
        None if options.over.is_some() && !inspection.has_mirror() => Succession::default(),
        None => Succession::prepare(&session, mirror, &options, &inspection)?,
    };
    if succession.has_discarded_target {
        (continuity, inspection) = inspect()?;
    }
    // The lake has lost files, so the hot tier must check the snapshots that its views read.
    if let Some(link) = &options.link
        && !inspection.missing.is_empty()
    {
        link.record_loss(true);
    }
    let schema_exists = inspection.schema_exists;
    let state = &inspection.state;
    let predecessor = succession.predecessor;

    // Check the options, and fill in the omitted ones from the mirror or its predecessor. A hot
    // tier skips the check of its selection, because the lake tier has made it.
    if options.link.as_ref().is_none_or(|link| link.lake == target) {
        let former = state
            .as_ref()
            .or(predecessor.as_ref().map(|predecessor| &predecessor.state));
        named_tables::check_options(&*source, &options, former.map(|state| &state.selection))?;
    }
    if let Some(Predecessor { state, .. }) = &predecessor {
        // A selection of all tables means that the call has given none.
        if options.selection.is_all() {
            options.selection = state.selection.clone();
        }
        options.on_mismatch = options.on_mismatch.or(Some(state.on_mismatch));
    }
    let on_mismatch = options
        .on_mismatch
        .or(state.as_ref().map(|state| state.on_mismatch))
        .unwrap_or_default();
    // Without a resync, the lake tier must not change its policy while it lags behind the hot tier.
    if let (Some(link), Some(state)) = (&options.link, state)
        && link.lake == target
        && state.on_mismatch != on_mismatch
        && !options.resync
    {
        check_flushed(&session, &link.hot, state)?;
    }

    if let Some(state) = state
        && !options.resync
    {
        check_time_zone(&target, state)?;
    }

    // Open the sink and its applier.
    let lake_tier = options
        .link
        .clone()
        .filter(|link| link.lake == target)
        .map(LakeTier::new);
    let locators = Locators::new(source.identity());
    locators.expect_backlog(source.head()?);
    let connection = Connection {
        session,
        target,
        owner: new_owner(),
        branch: source.identity(),
        source,
        locators,
        continuity: continuity.map(Mutex::new),
    };
    let lake = mirror.lake_lock.as_deref().map(Mutex::lock);
    let sink = maniac_sink::Sink::open(
        connection,
        mirror.settings().wants_low_lag(),
        options.link.clone(),
    )?;
    drop(lake);
    // Options that the call omits get their defaults here. A resumed mirror then takes its stored
    // ones.
    let maintenance = options.maintenance.of(MaintenanceSettings::default());
    let mut applier = Applier::new(
        sink,
        StoredOptions {
            selection: options.selection.clone(),
            on_mismatch,
            maintenance,
            attachment: options.attachment.clone(),
        },
    );

    // Resume the existing mirror, or load a new one.
    let bootstrap = Bootstrap {
        lake_lock: mirror.lake_lock.as_deref(),
        is_lake_tier: lake_tier.is_some(),
        progress,
    };
    let wants_iceberg = options.iceberg;
    protect_copy(&mut applier, mirror, inspection.has_mirror())?;
    // Do not audit under a new policy: the values that the former policy has replaced would look
    // like a client's writes.
    let needs_audit = !options.resync
        && state
            .as_ref()
            .is_some_and(|state| state.on_mismatch == on_mismatch);
    let loaded = if inspection.has_mirror() {
        bootstrap.reopen(
            &mut applier,
            &inspection,
            succession.former_hot_tier.as_ref(),
            options,
        )?
    } else {
        bootstrap.create(&mut applier, schema_exists, predecessor.as_ref(), options)?
    };
    // Make the sink read the tables as they are now.
    let cx = applier.context();
    cx.sink.refresh(&cx.state.tables)?;

    // Bring the views up to date, and look for rows that clients have changed.
    let _lake = bootstrap.lake_lock.map(Mutex::lock);
    reload::refresh_all_views(&mut applier)?;
    let audit = if needs_audit {
        Audit::begin(&mut applier, &loaded)?
    } else {
        Audit::default()
    };
    mirror.update(|report| report.repaired += audit.repairs.len() as u64);
    // A repair has reloaded tables, so their row counts may have changed.
    let loaded = if audit.repairs.is_empty() {
        loaded
    } else {
        resume::row_counts(&applier)?
    };

    let hot = lake_tier.as_ref().map(LakeTier::hot_target);
    let iceberg = IcebergExport::open(
        applier.connection(),
        wants_iceberg,
        hot,
        mirror.listing.clone(),
    )?;
    let pipeline = Pipeline {
        applier,
        evolver: Default::default(),
        audit,
        lake_tier,
        iceberg,
        lake_error: None,
        overdue_work: None,
    };
    Ok((pipeline, loaded))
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

/// Fails if the lake tier would apply versions under another `on_mismatch` than the hot tier did.
/// Under `Error`, all applied values have fitted, so every policy gives the same rows.
fn check_flushed(session: &Lease, hot: &Target, lake: &StateRow) -> Result<()> {
    let (_, hot) = session.with_lakes_paused(|session| state::find(session, hot))?;
    if lake.on_mismatch == OnMismatch::Error || hot.is_none_or(|hot| hot.version <= lake.version) {
        return Ok(());
    }
    Err(Error::input(format!(
        "on_mismatch cannot change, because the lake lacks the versions after {}: attach with on_mismatch := '{}' \
         and call maniac_flush first, or add resync := true",
        lake.version, lake.on_mismatch
    )))
}

/// Fails if the stored tables have their timestamps in another type than new ones would get.
fn check_time_zone(target: &Target, state: &StateRow) -> Result<()> {
    let stored = state.attachment().unwrap_or_default().options.mirror;
    if stored.time_zone.unwrap_or_default() == target.time_zone {
        return Ok(());
    }
    Err(Error::input(format!(
        "another time_zone changes the type of the timestamps in {}: add resync := true, which loads \
         its tables again",
        target.display_name()
    )))
}

/// Resumes a running mirror from what its lake has now. Of its `former` state, only the definitions
/// of mappings and views are kept. The caller holds the lake's lock.
pub(crate) fn reattach(
    pipeline: &mut Pipeline,
    mirror: &Mirror,
    former: &MirrorState,
    reason: Discontinuity,
) -> Result<()> {
    let link = mirror.lake_tier_link();
    let publishes = pipeline.iceberg.is_some();
    let applier = &mut pipeline.applier;
    let StoredOptions {
        selection,
        on_mismatch,
        maintenance,
        attachment,
    } = applier.options();
    let mut options = MirrorOptions {
        selection: selection.clone(),
        on_mismatch: Some(*on_mismatch),
        maintenance: MaintenanceChange {
            every: Some(maintenance.every),
            keep: Some(maintenance.keep),
            thin_after: Some(maintenance.thin_after),
        },
        iceberg: Some(publishes),
        attachment: attachment.clone(),
        mappings: Some(former.mapper.mappings().clone()),
        over: None,
        link: link.cloned(),
        resync: false,
    };

    // Inspect the lake again, and make sure that no other applier has taken over.
    let connection @ Connection {
        session,
        target,
        owner,
        ..
    } = applier.connection();
    let inspect = |continuity: &mut Continuity| {
        continuity.restart(session)?;
        let inspection = Inspection::run(
            session,
            target,
            Some(continuity),
            &options,
            Occasion::Recovery,
        );
        if let Some(link) = link {
            let has_lost_files = inspection
                .as_ref()
                .is_ok_and(|inspection| !inspection.missing.is_empty());
            // This withdraws the lake's list of files from the hot tier, which then checks the
            // snapshots that its views read.
            link.record_loss(has_lost_files);
        }
        let inspection = inspection?;
        // The catalog may have gone back to a time before this applier attached, so another owner
        // in the state row fences it only if a successor really exists.
        let is_owner = inspection.has_lost_state
            || inspection
                .state
                .as_ref()
                .is_some_and(|state| state.owner == owner.token());
        if is_owner || !continuity.has_successor(session)? {
            Ok(inspection)
        } else {
            Err(state::fenced(target))
        }
    };
    // Only a mirror in a lake has a continuity, and no other can lose commits.
    let Some(inspection) = connection.with_continuity(inspect) else {
        return Ok(());
    };
    let inspection = inspection?;

    // Discard the in-memory state, and resume or load as an attach does. After a splice the
    // stored version is wrong, so all tables are reloaded.
    options.resync = reason == Discontinuity::Spliced;
    applier.reset()?;
    let bootstrap = Bootstrap {
        lake_lock: None,
        is_lake_tier: link.is_some(),
        progress: &|_, _| (),
    };
    if inspection.has_mirror() {
        bootstrap.reopen(applier, &inspection, None, options)?
    } else {
        bootstrap.create(applier, inspection.schema_exists, None, options)?
    };

    // Restore the views that the lake has lost, and restart the rest of the pipeline.
    if !applier.state().views.has_same_definitions(&former.views) {
        applier.change_views("views restored", None, |cx| {
            cx.state.views.replace(&mut *cx.sink, &former.views)
        })?;
        let cx = applier.context();
        cx.state.read_views(cx.sink.connection())?;
    }
    let cx = applier.context();
    cx.sink.refresh(&cx.state.tables)?;
    reload::refresh_all_views(applier)?;
    let hot = link.map(|link| &link.hot);
    pipeline.iceberg = IcebergExport::open(
        applier.connection(),
        Some(publishes),
        hot,
        mirror.listing.clone(),
    )?;
    pipeline.lake_tier = link.cloned().map(LakeTier::new);
    pipeline.evolver = Default::default();
    mirror.update(|report| report.repaired += inspection.missing.len() as u64);
    Ok(())
}

/// The parameters that resuming a mirror and creating one have in common.
struct Bootstrap<'a> {
    /// The lock to take around commits. It is `None` outside a lake, or if the caller holds it.
    lake_lock: Option<&'a Mutex<()>>,
    is_lake_tier: bool,
    progress: LoadObserver<'a>,
}

/// The transaction that creates a mirror's metadata and loads all of its tables.
struct InitialLoad<'a> {
    /// The version to load. `None` means the source's head.
    at: Option<Version>,
    over: Option<&'a Overlay>,
    inheritance: Option<(&'a Predecessor, Start)>,
    /// The mirror's mappings, with their histories even if the target is a lake tier.
    mappings: Mappings,
    schema_exists: bool,
    is_lake_tier: bool,
    on_failed_mapping: OnFailedMapping,
}

impl Bootstrap<'_> {
    /// Resumes an existing mirror, and applies the given mappings if they differ from its own.
    fn reopen(
        &self,
        applier: &mut Applier,
        inspection: &Inspection,
        former_hot_tier: Option<&Target>,
        options: MirrorOptions,
    ) -> Result<Vec<LoadedTable>> {
        let _lake = self.lake_lock.map(Mutex::lock);
        let given = options.mappings.map(|given| self.own_mappings(given));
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

        // Given mappings are normally applied below, as a change. A rebuild loads all tables at
        // once, so it starts from them if none are stored.
        cx.state.mapper = match (Mapper::read(session, target)?, &given) {
            (Some(stored), _) => stored,
            (None, Some(given)) if inspection.needs_rebuild() => Mapper::new(given.clone()),
            (None, _) => Mapper::default(),
        };
        mask::check_key(cx.state.mapper.lineage(), options.resync)?;
        *cx.source_views =
            session.with_lakes_paused(|session| SourceViews::find(session, target))?;

        let loaded = resume::resume(
            applier,
            inspection,
            options.maintenance,
            options.resync,
            self.progress,
        )?;
        let revision_before = applier.revision();
        if let Some(hot) = former_hot_tier {
            lake_definition::store_last(applier, hot)?;
        }
        if self.is_lake_tier {
            tier_conversion::add_tiers(applier, self.progress)?;
        } else {
            tier_conversion::leave_tiers(applier, self.progress)?;
        }
        if let Some(mappings) = given
            && mappings != *applier.mappings()
        {
            resume::configure_ahead(applier, mappings, self.progress)?;
        }
        if applier.revision() == revision_before {
            Ok(loaded)
        } else {
            resume::row_counts(applier)
        }
    }

    /// Returns the part of the mappings that this target applies. A hot tier records the histories.
    fn own_mappings(&self, mappings: Mappings) -> Mappings {
        if self.is_lake_tier {
            mappings.without_histories()
        } else {
            mappings
        }
    }

    /// Creates a mirror, as an overlay or as the successor of another mirror if that applies.
    fn create(
        &self,
        applier: &mut Applier,
        schema_exists: bool,
        predecessor: Option<&Predecessor>,
        options: MirrorOptions,
    ) -> Result<Vec<LoadedTable>> {
        let on_failed_mapping = match &options.mappings {
            Some(mappings) if !mappings.is_empty() => OnFailedMapping::Fail,
            _ => OnFailedMapping::Continue,
        };
        let given = options.mappings;
        let record_file = RecordFile::of_process();
        let record = record_file.as_ref().map(RecordFile::read).transpose()?;
        let mut mapper = match (predecessor, record.flatten()) {
            (Some(predecessor), _) => inherit::mapper(&predecessor.definition, given.as_ref()),
            (None, Some(record)) => inherit::recorded_mapper(&applier.context(), record, given)?,
            (None, None) => Mapper::new(given.unwrap_or_default()),
        };
        // A mirror in memory has no values of an earlier key.
        mask::check_key(mapper.lineage(), options.resync || record_file.is_some())?;
        let mappings = mapper.mappings().clone();
        if self.is_lake_tier {
            mapper = mapper.for_lake_tier();
        }
        applier.context().state.mapper = mapper;
        // Fork the base mirror's tables. `begin` returns `None` if they cannot be shared, and all
        // tables are then loaded in full.
        let over = match options.over {
            Some(fork_tables) => {
                let forked = fork_tables(&applier.options().selection)?;
                Overlay::begin(applier, forked, options.on_mismatch)?
            }
            None => None,
        };

        let cx = &mut applier.context();
        // Only a lake creates the schema here, in a transaction of its own. Otherwise the load
        // does.
        let mut has_created_schema = false;
        if !schema_exists && let Some(lake) = cx.sink.as_lake_mut() {
            let _lake = self.lake_lock.map(Mutex::lock);
            lake.create_schema()?;
            has_created_schema = true;
        }

        // An overlay's difference and a lake's inventory are each valid for one version only, so
        // load that version instead of the source's head.
        let flushed = options
            .link
            .and_then(|link| link.inventory())
            .map(|inventory| inventory.version);
        let mut at = over.as_ref().map(Overlay::at).or(flushed);
        let mut start = None;
        if let Some(Predecessor { definition, .. }) = predecessor {
            let preferred = match at {
                Some(at) => at,
                None => cx.source.head()?,
            };
            let mut chosen = Start::choose(cx.source, definition, preferred)?;
            // New mappings are written for the newest schema, whatever the histories would need.
            let has_new_mappings = mappings != definition.mappings;
            if has_new_mappings && cx.source.tables(chosen.at)? != cx.source.tables(preferred)? {
                chosen.at = preferred;
                chosen.is_seamless = false;
            }
            at = Some(chosen.at);
            start = Some(chosen);
            if !self.is_lake_tier {
                inherit::views(cx.sink, cx.state, &definition.views)?;
            }
        }

        // From here on, a failure drops the schema that was created above.
        let schema_exists = schema_exists || has_created_schema;
        let mut prepared = Ok(());
        if options.iceberg == Some(true)
            && let Some(lake) = applier.sink().target().as_lake()
        {
            let _lake = self.lake_lock.map(Mutex::lock);
            // Check that the lake can be published to Iceberg, and choose its Parquet version.
            prepared = prepare_lake(applier.sink().session(), lake);
        }
        let load = InitialLoad {
            at,
            over: over.as_ref(),
            inheritance: predecessor.zip(start),
            mappings,
            schema_exists,
            on_failed_mapping,
            is_lake_tier: self.is_lake_tier,
        };
        let loaded = match prepared {
            Ok(()) => self.load(applier, &load),
            Err(error) => Err(error),
        };
        if loaded.is_err() && has_created_schema {
            let _lake = self.lake_lock.map(Mutex::lock);
            drop_empty_schema(applier.connection());
        }
        if loaded.is_ok()
            && let Some(file) = record_file
        {
            file.write(applier.state())?;
            applier.record = Some(file);
        }
        loaded
    }

    /// Runs the initial load. A table that cannot take one of its rows stops, and the others load.
    fn load(&self, applier: &mut Applier, load: &InitialLoad) -> Result<Vec<LoadedTable>> {
        let mut failed = FailedMappings::new();
        loop {
            let outcome = self.try_load(applier, load, &failed);
            let Err(error @ Error::Row { table, .. }) = &outcome else {
                return outcome;
            };
            if failed.insert(table.into(), StopCause::of(error)).is_some() {
                return outcome;
            }
        }
    }

    /// Runs the transaction of the initial load, and takes the lake's lock only for its commit.
    fn try_load(
        &self,
        applier: &mut Applier,
        load: &InitialLoad,
        failed: &FailedMappings,
    ) -> Result<Vec<LoadedTable>> {
        let mut guard = None;
        let outcome = applier.transaction(|cx| {
            let loaded = load.run(cx, failed, self.progress)?;
            // The transaction may be repeated, and the lock must not be taken twice.
            if guard.is_none() {
                guard = self.lake_lock.map(Mutex::lock);
            }
            Ok(loaded)
        });
        match outcome {
            // Only the commit has failed. A SQLite catalog rejects a transaction that began before
            // another client's commit. The retry holds the lock, so no other mirror interferes.
            Err(error) if guard.is_some() => {
                tracing::warn!(kind = ?error.kind(), "retrying the initial load");
                applier.transaction(|cx| load.run(cx, failed, self.progress))
            }
            outcome => outcome,
        }
    }
}

impl InitialLoad<'_> {
    fn run(
        &self,
        cx: &mut Context,
        failed: &FailedMappings,
        progress: LoadObserver,
    ) -> Result<Vec<LoadedTable>> {
        // The load deletes nothing, so DuckLake may safely retry its commit after a conflict.
        if let Some(lake) = cx.sink.as_lake_mut() {
            lake.mark_insert_only();
        }
        let at = match self.at {
            Some(at) => at,
            None => cx.source.head()?,
        };
        let Connection {
            session, target, ..
        } = cx.sink.connection();
        let mut taken_names = Vec::new();
        if self.schema_exists {
            taken_names = session.with_lakes_paused(|session| target.relation_names(session))?;
        } else {
            session.run(&sql!("CREATE SCHEMA {}", target.schema_name()))?;
        }

        let mut jump = None;
        if let Some((predecessor, start)) = self.inheritance {
            target.check_names_free(&taken_names, &predecessor.inherited_names(session))?;
            inherit::histories(cx.sink.connection(), predecessor, &self.mappings)?;
            if !start.is_seamless {
                jump = Some(Jump {
                    from: start.inherited_at,
                    common: start.common,
                });
            }
        }

        cx.source.check_readable(at, table_filter(cx.options))?;
        let mut plan =
            cx.plan(|planner| planner.initial_load(at, jump, self.on_failed_mapping, failed))?;
        if plan.tables.is_empty() && plan.mapper.stopped().is_empty() {
            reload::reject_empty_selection(cx.source, at)?;
        }
        let names = Vec::from_iter(plan.tables.iter().map(|table| table.name.clone()));
        cx.sink.target().check_names_free(&taken_names, &names)?;

        let mut loaded = match self.over {
            Some(over) => over.share_tables(cx, &mut plan)?,
            None => Vec::new(),
        };
        loaded.extend(execute::run(cx, plan, progress)?.loaded);
        loaded.sort_by(|a, b| a.table.as_str().cmp(&b.table));
        self.write_definition(cx, at)?;
        Ok(loaded)
    }

    /// Stores the definition with which the mirror starts at the version `at`.
    fn write_definition(&self, cx: &mut Context, at: Version) -> Result<()> {
        cx.state.views.create_catalog(&mut *cx.sink)?;
        if !cx.state.mapper.evolutions().is_empty() {
            cx.state.mapper.write_evolutions(cx.sink.connection())?;
        }
        if !cx.state.mapper.is_empty() {
            cx.state.mapper.mark_changed();
        }
        if !self.is_lake_tier {
            return Ok(());
        }

        // Mappings that replace a predecessor's are a change, which the hot tier makes next.
        let definition = match self.inheritance {
            Some((predecessor, _)) => predecessor.definition.clone(),
            None => Definition {
                version: at.0,
                committed_ms: cx.source.time_of(at),
                mappings: self.mappings.clone(),
                lineage: cx.state.mapper.lineage().clone(),
                ..Definition::default()
            },
        };
        definition.write_for_tiers(cx.sink.connection())
    }
}

/// Drops the schema after a failed load, unless another client has created something in it.
fn drop_empty_schema(
    Connection {
        session, target, ..
    }: &Connection,
) {
    let statement = sql!("DROP SCHEMA {}", target.schema_name());
    if let Err(error) = session.with_lakes_paused(|session| session.run(&statement)) {
        tracing::warn!(kind = ?error.kind(), "cannot drop the schema of a failed initial load");
    }
}
