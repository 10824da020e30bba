//! Creates a mirror, by loading all tables at one version in one transaction.

use maniac_base::Version;
use maniac_iceberg::prepare_lake;
use maniac_model::error::{Error, Result};
use maniac_model::schema::Mappings;
use maniac_model::sql::sql;
use maniac_sink::Connection;
use parking_lot::Mutex;

use super::found::await_commit;
use super::inherit::Start;
use super::overlay::Overlay;
use super::predecessor::Predecessor;
use super::{inherit, reload};
use crate::applier::Applier;
use crate::definition::Definition;
use crate::execute;
use crate::execute::context::Context;
use crate::execute::load::LoadObserver;
use crate::execute::stats::LoadedTable;
use crate::options::MirrorOptions;
use crate::plan::recovery::FailedMappings;
use crate::plan::{Jump, OnFailedMapping};
use crate::privacy::mask;
use crate::read::table_filter;
use crate::role::Role;
use crate::state::mapper::Mapper;
use crate::state::record_file::RecordFile;
use crate::state::stopped::StopCause;

/// The creation of a mirror in one target.
pub(super) struct Creation<'a> {
    /// The lock to take around commits. It is `None` outside a lake, or if the caller holds it. The
    /// load does not hold it, so that other mirrors continue.
    pub lake_lock: Option<&'a Mutex<()>>,
    pub role: &'a Role,
    pub schema_exists: bool,
    pub progress: LoadObserver<'a>,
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
    role: &'a Role,
    on_failed_mapping: OnFailedMapping,
}

impl Creation<'_> {
    /// Creates a mirror, as an overlay or as the successor of another mirror if that applies.
    pub(super) fn run(
        &self,
        applier: &mut Applier,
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
        if self.role.is_lake_tier() {
            mapper = mapper.for_lake_tier();
        }
        applier.context().state.mapper = mapper;
        // Fork the base mirror's tables. `begin` returns `None` if they cannot be shared, and all
        // tables are then loaded in full.
        let over = match options.over {
            Some(fork_tables) => {
                let forked = fork_tables(&applier.options().selection)?;
                let inherited = predecessor.map(|predecessor| predecessor.state.on_mismatch);
                Overlay::begin(applier, forked, options.on_mismatch.or(inherited))?
            }
            None => None,
        };

        let has_replicas = applier.replica.is_some();
        let cx = &mut applier.context();
        // Only a lake creates the schema here, in a transaction of its own. Otherwise the load
        // does.
        let mut has_created_schema = false;
        if !self.schema_exists
            && let Some(lake) = cx.sink.as_lake_mut()
        {
            let _lake = self.lake_lock.map(Mutex::lock);
            lake.create_schema()?;
            has_created_schema = true;
        }

        // An overlay's difference and a lake's inventory are each valid for one version only, so
        // load that version instead of the source's head.
        let flushed = self
            .role
            .link()
            .and_then(|link| link.inventory())
            .map(|inventory| inventory.version);
        let mut at = over.as_ref().map(Overlay::at).or(flushed);
        let mut start = None;
        if let Some(Predecessor { definition, .. }) = predecessor {
            if has_replicas {
                await_commit(cx.source, Version(definition.version))?;
            }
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
            if !self.role.is_lake_tier() {
                inherit::views(cx.sink, cx.state, &definition.views)?;
            }
        }

        // From here on, a failure drops the schema that was created above.
        let schema_exists = self.schema_exists || has_created_schema;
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
            role: self.role,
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
            // Another replica may have flushed since the definition was read, so the copies may have
            // later commits.
            let mapper = &mut cx.state.mapper;
            if matches!(self.role, Role::HotTier(_))
                && mapper.has_histories()
                && let Some(current) = Definition::of_tiers(session, &predecessor.target)?
                && current.version > mapper.histories_at()
            {
                mapper.set_history_start(current.version, mapper.resynced_ms());
            }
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
        if !self.role.is_lake_tier() {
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
