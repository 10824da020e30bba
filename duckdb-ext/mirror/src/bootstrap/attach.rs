//! Resolves a mirror's options, and then creates or resumes it.

use std::collections::HashSet;

use maniac_base::Version;
use maniac_duckdb_host::Session;
use maniac_duckdb_host::sessions::Lease;
use maniac_iceberg::prepare_lake;
use maniac_model::error::{Error, Result};
use maniac_model::schema::{Mappings, OnMismatch, Tables};
use maniac_model::sql::sql;
use maniac_sink::state::{StateRow, StoredOptions};
use maniac_sink::{
    Connection, Continuity, Discontinuity, MaintenanceChange, MaintenanceSettings, Target,
    new_owner, prepare_catalog, state,
};
use parking_lot::Mutex;

use crate::apply::applier::Applier;
use crate::apply::context::Context;
use crate::apply::loader::Progress;
use crate::apply::mapper::Mapper;
use crate::apply::recovery::FailedMappings;
use crate::apply::remap;
use crate::apply::source_views::SourceViews;
use crate::apply::state::MirrorState;
use crate::audit::Audit;
use crate::bootstrap::named_tables;
use crate::bootstrap::overlay::Overlay;
use crate::bootstrap::salvage::Inspection;
use crate::bootstrap::{inherit, reload, resume};
use crate::iceberg::IcebergExport;

use crate::load::stats::LoadedTable;
use crate::mirror::Mirror;
use crate::options::MirrorOptions;
use crate::pipeline::Pipeline;
use crate::predecessor::Predecessor;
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
    progress: Progress,
) -> Result<(Pipeline, Vec<LoadedTable>)> {
    let source = mirror.source.clone();
    let target = mirror.target.clone();
    let _span =
        tracing::error_span!("mirror", mirror = mirror.name, database = target.catalog).entered();
    let lake = mirror.lake_lock.as_deref().map(Mutex::lock);
    prepare_catalog(&session, &target)?;
    let mut continuity = target
        .lake
        .then(|| Continuity::open(&session, &target, &source.identity()))
        .transpose()?;
    let found = Inspection::run(&session, &target, continuity.as_mut(), &options, false)?;
    drop(lake);
    for link in options.link.iter().filter(|_| !found.missing.is_empty()) {
        link.record_loss(true);
    }
    let schema_exists = found.schema_exists;
    let state = &found.state;
    let predecessor = (!found.has_mirror() && options.over.is_none())
        .then(|| Predecessor::find(&session, &target, &source.identity()));
    let predecessor = predecessor.transpose()?.flatten();
    // A hot tier gets its selection from the lake tier, which has checked it.
    if options.link.as_ref().is_none_or(|link| link.lake == target) {
        let former = state
            .as_ref()
            .or(predecessor.as_ref().map(|predecessor| &predecessor.state));
        named_tables::check_options(&*source, &options, former.map(|state| &state.selection))?;
    }
    if let Some(Predecessor { state, .. }) = &predecessor {
        if options.selection.is_all() {
            options.selection = state.selection.clone();
        }
        options.on_mismatch = options.on_mismatch.or(Some(state.on_mismatch));
    }
    let on_mismatch = options
        .on_mismatch
        .or(state.as_ref().map(|state| state.on_mismatch))
        .unwrap_or_default();
    if let (Some(link), Some(state)) = (&options.link, state)
        && link.lake == target
        && state.on_mismatch != on_mismatch
        && !options.resync
    {
        check_flushed(&session, &link.hot, state)?;
    }
    let lake_tier = options
        .link
        .clone()
        .filter(|link| link.lake == target)
        .map(LakeTier::new);
    let connection = Connection {
        session,
        target,
        owner: new_owner(),
        branch: source.identity(),
        source,
        locators: Default::default(),
        continuity: continuity.map(Mutex::new),
    };
    let lake = mirror.lake_lock.as_deref().map(Mutex::lock);
    let sink = maniac_sink::open(
        connection,
        mirror.settings().wants_low_lag(),
        options.link.clone(),
    )?;
    drop(lake);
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
    let bootstrap = Bootstrap {
        lake_lock: mirror.lake_lock.as_deref(),
        is_lake_tier: lake_tier.is_some(),
        progress,
    };
    let wants_iceberg = options.iceberg;
    // A new policy would make the values that the former one has replaced look like a client's.
    let needs_audit = !options.resync
        && state
            .as_ref()
            .is_some_and(|state| state.on_mismatch == on_mismatch);
    let loaded = if found.has_mirror() {
        bootstrap.reopen(&mut applier, &found, options)?
    } else {
        bootstrap.create(&mut applier, schema_exists, predecessor.as_ref(), options)?
    };
    let cx = applier.context();
    cx.sink.reload(&cx.state.tables)?;
    let _lake = bootstrap.lake_lock.map(Mutex::lock);
    reload::refresh_all_views(&mut applier)?;
    let audit = if needs_audit {
        Audit::begin(&mut applier, &loaded)?
    } else {
        Audit::default()
    };
    mirror.update(|report| report.repaired += audit.repairs.len() as u64);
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
    Ok((
        Pipeline {
            applier,
            migration: Default::default(),
            audit,
            lake_tier,
            iceberg,
            lake_error: None,
        },
        loaded,
    ))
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
    let connection @ Connection {
        session,
        target,
        owner,
        ..
    } = applier.connection();
    let inspect = |continuity: &mut Continuity| {
        continuity.restart(session)?;
        let found = Inspection::run(session, target, Some(continuity), &options, true);
        link.inspect(|link| {
            link.record_loss(found.as_ref().is_ok_and(|found| !found.missing.is_empty()))
        });
        let found = found?;
        // The catalog may have gone back to a time before this applier attached.
        let is_owner = found.has_lost_state
            || found
                .state
                .as_ref()
                .is_some_and(|state| state.owner == owner.token());
        if is_owner || !continuity.has_successor(session)? {
            Ok(found)
        } else {
            Err(state::fenced(target))
        }
    };
    let Some(found) = connection.with_continuity(inspect).transpose()? else {
        return Ok(());
    };
    options.resync = reason == Discontinuity::Spliced;
    applier.reset()?;
    let bootstrap = Bootstrap {
        lake_lock: None,
        is_lake_tier: link.is_some(),
        progress: &|_, _| (),
    };
    if found.has_mirror() {
        bootstrap.reopen(applier, &found, options)?
    } else {
        bootstrap.create(applier, found.schema_exists, None, options)?
    };
    if !applier.state().views.has_same_definitions(&former.views) {
        applier.change_views("views restored", "", |cx| {
            cx.state.views.replace(&mut *cx.sink, &former.views)
        })?;
        let cx = applier.context();
        cx.state.read_views(cx.sink.connection())?;
    }
    let cx = applier.context();
    cx.sink.reload(&cx.state.tables)?;
    reload::refresh_all_views(applier)?;
    let hot = link.map(|link| &link.hot);
    pipeline.iceberg = IcebergExport::open(
        applier.connection(),
        Some(publishes),
        hot,
        mirror.listing.clone(),
    )?;
    pipeline.lake_tier = link.cloned().map(LakeTier::new);
    pipeline.migration = Default::default();
    mirror.update(|report| report.repaired += found.missing.len() as u64);
    Ok(())
}

struct Bootstrap<'a> {
    lake_lock: Option<&'a Mutex<()>>,
    is_lake_tier: bool,
    progress: Progress<'a>,
}

struct InitialLoad<'a> {
    /// The version to load. `None` means the source's head.
    at: Option<Version>,
    over: Option<&'a Overlay>,
    predecessor: Option<&'a Predecessor>,
    schema_exists: bool,
    /// The caller has given the mappings and can fix them, so one that fails is an error.
    has_own_mappings: bool,
}

impl Bootstrap<'_> {
    fn reopen(
        &self,
        applier: &mut Applier,
        found: &Inspection,
        options: MirrorOptions,
    ) -> Result<Vec<LoadedTable>> {
        let _lake = self.lake_lock.map(Mutex::lock);
        let cx = applier.context();
        let Connection {
            session, target, ..
        } = cx.sink.connection();
        if options.iceberg == Some(true) && target.lake {
            prepare_lake(cx.sink.connection())?;
        }
        let given = || {
            options
                .mappings
                .clone()
                .filter(|_| found.needs_rebuild())
                .map(Mapper::new)
        };
        cx.state.mapper = Mapper::read(session, target)?
            .or_else(given)
            .unwrap_or_default();
        if let Some(state) = found
            .state
            .as_ref()
            .filter(|_| options.mappings.is_none() && options.link.is_none())
        {
            inherit::check_not_superseded(cx.sink.connection(), &cx.state.mapper, state.version)?;
        }
        *cx.source_views =
            session.with_lakes_paused(|session| SourceViews::find(session, target))?;
        let loaded = resume::resume(
            applier,
            found,
            options.maintenance,
            options.resync,
            self.progress,
        )?;
        if !self.is_lake_tier {
            inherit::adopt_backup(applier, self.progress)?;
        }
        match options.mappings {
            Some(mappings) if mappings != *applier.mappings() => {
                resume::configure_ahead(applier, mappings, self.progress)?;
                resume::row_counts(applier)
            }
            _ => Ok(loaded),
        }
    }

    fn create(
        &self,
        applier: &mut Applier,
        schema_exists: bool,
        predecessor: Option<&Predecessor>,
        options: MirrorOptions,
    ) -> Result<Vec<LoadedTable>> {
        let has_own_mappings = options
            .mappings
            .as_ref()
            .is_some_and(|mappings| !mappings.is_empty());
        let has_mappings = options.mappings.is_some();
        applier.context().state.mapper = Mapper::new(options.mappings.unwrap_or_default());
        let over = match options
            .over
            .map(|fork_tables| fork_tables(&applier.options().selection))
            .transpose()?
        {
            Some(forked) => Overlay::begin(applier, forked, options.on_mismatch)?,
            None => None,
        };
        let cx = &mut applier.context();
        let has_created_schema = !schema_exists && {
            let _lake = self.lake_lock.map(Mutex::lock);
            cx.sink.create_schema()?
        };
        // An overlay's difference and a lake's inventory are each valid for one version only.
        let flushed = options
            .link
            .and_then(|link| link.inventory())
            .map(|inventory| inventory.version);
        let mut at = over.as_ref().map(Overlay::at).or(flushed);
        if let Some(Predecessor { definition, .. }) = predecessor {
            let start = at.map_or_else(|| cx.source.head(), Ok)?;
            at = Some(inherit::definition(
                cx.sink,
                cx.state,
                definition,
                !has_mappings,
                self.is_lake_tier,
                start,
            )?);
        }
        let schema_exists = schema_exists || has_created_schema;
        let mut prepared = Ok(());
        if options.iceberg == Some(true) && applier.connection().target.lake {
            let _lake = self.lake_lock.map(Mutex::lock);
            prepared = prepare_lake(applier.connection());
        }
        let load = InitialLoad {
            at,
            over: over.as_ref(),
            predecessor,
            schema_exists,
            has_own_mappings,
        };
        let loaded = prepared.and_then(|()| self.load(applier, &load));
        if loaded.is_err() && has_created_schema {
            let _lake = self.lake_lock.map(Mutex::lock);
            drop_empty_schema(applier.connection());
        }
        loaded
    }

    /// Runs the initial load, and takes the lake's lock only for its commit.
    fn load(&self, applier: &mut Applier, load: &InitialLoad) -> Result<Vec<LoadedTable>> {
        let mut guard = None;
        let outcome = applier.transaction(|cx| {
            load.run(cx, self.progress)
                .inspect(|_| guard = guard.take().or_else(|| self.lake_lock.map(Mutex::lock)))
        });
        let loaded = match outcome {
            // Only the commit has failed. A SQLite catalog rejects a transaction that began before
            // another client's commit. The retry holds the lock, so no other mirror interferes.
            Err(error) if guard.is_some() => {
                tracing::warn!(kind = ?error.kind(), "retrying the initial load");
                applier.transaction(|cx| load.run(cx, self.progress))?
            }
            outcome => outcome?,
        };
        applier.committed_schema_change();
        Ok(loaded)
    }
}

impl InitialLoad<'_> {
    fn run(&self, cx: &mut Context, progress: Progress) -> Result<Vec<LoadedTable>> {
        cx.sink.mark_insert_only();
        let at = self.at.map_or_else(|| cx.source.head(), Ok)?;
        remap::follow_missed_migrations(cx, at)?;
        let tables = reload::plan_tables(cx, at, &FailedMappings::new(), self.has_own_mappings)?;
        if tables.is_empty() && cx.state.mapper.stopped().is_empty() {
            reload::reject_empty_selection(cx.source, at)?;
        }
        let Connection {
            session, target, ..
        } = cx.sink.connection();
        if self.schema_exists {
            session.with_lakes_paused(|session| check_names_free(session, target, &tables))?;
        } else {
            session.run(&sql!("CREATE SCHEMA {}", target.schema_name()))?;
        }
        state::create(cx.sink.connection(), at, cx.options)?;

        cx.state.views.create_catalog(&mut *cx.sink)?;
        if *cx.state.mapper.mappings() != Mappings::default() {
            cx.state.mapper.write(cx.sink)?;
        }
        self.predecessor.map_or(Ok(()), |predecessor| {
            inherit::histories(cx.sink, &cx.state.mapper, predecessor)
        })?;
        reload::load_tables(cx, tables, at, self.over, progress)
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

/// Fails if an existing schema has a table or view with the name of a mirror table.
fn check_names_free(session: &Session, target: &Target, tables: &Tables) -> Result<()> {
    let taken: HashSet<String> = target
        .relation_names(session)?
        .iter()
        .map(|name| name.to_ascii_lowercase())
        .collect();
    match tables
        .iter()
        .find(|table| taken.contains(&table.name.to_ascii_lowercase()))
    {
        None => Ok(()),
        Some(table) => Err(Error::input(format!(
            "{} has a table {} that is not a mirror's: choose another schema with schema := '...'",
            target.display_name(),
            table.name
        ))),
    }
}
