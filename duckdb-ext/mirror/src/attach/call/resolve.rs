//! Resolves a call to a source, complete options and a target, without opening the source.
//!
//! Others may write a lake, so a lake never supplies a key file.

use std::path::Path;
use std::sync::Arc;

use maniac_base::SourceName;
use maniac_duckdb_host::Session;
use maniac_duckdb_host::sessions::Lease;
use maniac_model::config::{Attachment, Interval, Options, Scope, TierRules};
use maniac_model::error::{Error, Result};
use maniac_model::schema::OnMismatch;
use maniac_model::source::branch_of;
use maniac_sink::tiered::TierLink;
use maniac_sink::{MaintenanceChange, MaintenanceSettings, Target};

use super::existing::Existing;
use super::finder::{MirrorFinder, default_name};
use super::given::Call;
use super::host::Host;
use crate::mirror::Mirror;
use crate::options::MirrorOptions;

/// `maniac serve` names its mirror in this variable, if the process replaces one that has attached
/// that mirror.
const RESTART_VARIABLE: &str = "MANIAC_SERVED_RESTART";

/// Everything that is needed to start a mirror.
pub struct ResolvedCall {
    /// The call as it was given.
    pub call: Call,
    /// The source as the call has named it, or else as the mirror has stored it.
    pub source: String,
    /// The validated options, with paths as they were given.
    pub options: Options,
    /// The source and the options in the form that the mirror stores.
    pub attachment: Attachment,
    /// The schema of the mirror, or of its hot tier.
    pub target: Target,
    /// The lake of a tiered mirror.
    pub link: Option<Arc<TierLink>>,
    /// True if the mirror is new, and neither the call nor a base mirror gives it a `time_zone`.
    pub lacks_time_zone: bool,
    /// True if a service resumes the mirror after a failure of its process.
    pub is_restart: bool,
}

impl ResolvedCall {
    /// Resolves a call of `maniac_attach`, which resumes the mirror that it names if there is one.
    ///
    /// # Errors
    /// Fails if the call is ambiguous, has invalid options, or would move a mirror unasked.
    pub fn of_call(host: &dyn Host, session: &Lease, call: Call) -> Result<ResolvedCall> {
        let mut options = call.options();
        let finder = MirrorFinder {
            host,
            session,
            call: &call,
            given: &options,
        };
        let (source, existing) = finder.source_and_mirror()?;

        if let Some(existing) = &existing {
            options = resume_options(host, &call, &source, &options, existing);
        }
        let branch = branch_of(&source, options.mirror.branch.clone())?;
        let name = options
            .mirror
            .schema
            .clone()
            .unwrap_or_else(|| default_name(&source, &branch));
        if name.is_empty() {
            return Err(Error::input(format!(
                "{source} gives no name for the mirror: choose one with schema := '...'"
            )));
        }
        let is_restart = existing.is_some()
            && std::env::var(RESTART_VARIABLE).is_ok_and(|served| served == name);
        options.mirror.schema = Some(name);
        options.mirror.branch = Some(branch);

        let base = options.mirror.base_mirror.as_ref();
        let base = base.and_then(|name| host.mirror(name));
        if let Some(base) = &base
            && existing.is_none()
        {
            inherit_time_zone(&mut options, base)?;
        }

        let mut resolved = ResolvedCall::new(session, call, source, options, Scope::Mirror)?;
        resolved.lacks_time_zone =
            existing.is_none() && base.is_none() && resolved.options.mirror.time_zone.is_none();
        // The stored definition has followed the source's renames since the start, and the changes
        // of other replicas.
        if is_restart && !resolved.call.is_resync() {
            resolved.is_restart = true;
            resolved.call.config = None;
        }
        // The generation counts the mirror's moves. This fails if the call would move it without
        // `move := true`.
        if let Some(existing) = existing {
            let generation = existing.generation_in(&resolved.options, &resolved.call)?;
            // Adding tiers and leaving them count too, so that the lake's commit decides the form.
            let stored = &existing.attachment;
            let changes_tiers = !stored.source.is_empty()
                && stored.options.is_tiered() != resolved.options.is_tiered();
            resolved.attachment.generation = if changes_tiers {
                generation.max(stored.generation.saturating_add(1))
            } else {
                generation
            };
        }
        Ok(resolved)
    }

    /// Validates options that include the mirror's name, and finds their target.
    ///
    /// # Errors
    /// Fails if an option is invalid, or the target cannot hold a mirror.
    pub fn new(
        session: &Session,
        call: Call,
        source: String,
        mut options: Options,
        scope: Scope,
    ) -> Result<ResolvedCall> {
        let (target, link) = resolve_target(session, &call, &mut options, scope)?;
        let mut attachment = Attachment::new(&source, &options)?;
        // The base only provides the first rows of a new mirror.
        attachment.options.mirror.base_mirror = None;
        Ok(ResolvedCall {
            call,
            source,
            options,
            attachment,
            target,
            link,
            lacks_time_zone: false,
            is_restart: false,
        })
    }

    /// Returns the options for [`attach`](crate::attach()), without a base mirror.
    pub fn mirror_options(&self) -> MirrorOptions {
        let Options {
            mirror,
            maintenance,
            ..
        } = &self.options;
        let seconds = |interval: Option<Interval>| interval.map(Interval::whole_seconds);
        let config = self.call.config.as_ref();
        MirrorOptions {
            attachment: self.attachment.clone(),
            selection: self.options.selection(),
            on_mismatch: mirror.on_mismatch,
            maintenance: MaintenanceChange {
                every: seconds(maintenance.maintenance_interval),
                keep: seconds(maintenance.snapshot_retention),
                thin_after: seconds(maintenance.thin_after),
            },
            iceberg: maintenance.iceberg,
            mappings: config.map(|file| file.config.tables.clone()),
            views: (config.map(|file| file.config.views.clone())).unwrap_or_default(),
            over: None,
            resync: self.call.is_resync(),
            is_restart: self.is_restart,
        }
    }
}

/// Gives a new mirror the time zone of the base mirror, whose tables it shares.
fn inherit_time_zone(options: &mut Options, base: &Mirror) -> Result<()> {
    let given = options.mirror.time_zone;
    if given.is_some_and(|zone| zone != base.target.time_zone) {
        return Err(Error::input(
            "the mirror that base_mirror := names has another time_zone: leave one of the two out",
        ));
    }
    options.mirror.time_zone = given.or(base.attachment.options.mirror.time_zone);
    Ok(())
}

/// Completes the given options with those of the mirror that the call resumes.
pub fn resume_options(
    host: &dyn Host,
    call: &Call,
    source: &str,
    given: &Options,
    existing: &Existing,
) -> Options {
    let mut stored = existing.attachment.options.clone();
    if existing.is_from_lake {
        // A writer of the lake must not choose a key file, or the directory of a new store.
        stored.mirror.keyfile = None;
        stored
            .mirror
            .store_dir
            .take_if(|directory| !host.is_store(Path::new(directory)));
    }
    if host.is_store(Path::new(source)) {
        // Only a plain file has this option.
        stored.mirror.store_dir = None;
    }
    // A branch in the source's URL takes precedence over the stored one.
    if SourceName::parse(&call.first).is_ok_and(|name| name.branch.is_some()) {
        stored.mirror.branch = None;
    }
    let mut options = given.resuming(&stored, &call.arguments.reset);

    // The mirror keeps these options unless it gets others, so a reset must spell their defaults.
    if options.selection().is_all() && !stored.selection().is_all() {
        options.mirror.tables = Some(vec!["*".to_owned()]);
    }
    if stored.mirror.on_mismatch.is_some() {
        options
            .mirror
            .on_mismatch
            .get_or_insert(OnMismatch::default());
    }
    if options.mirror.lake.is_some() && stored.mirror.lake.is_some() {
        let defaults = MaintenanceSettings::default();
        let is_reset = |key: &str| call.arguments.reset.iter().any(|reset| reset == key);
        let maintenance = &mut options.maintenance;
        for (key, option, default) in [
            (
                "maintenance.maintenance_interval",
                &mut maintenance.maintenance_interval,
                defaults.every,
            ),
            (
                "maintenance.snapshot_retention",
                &mut maintenance.snapshot_retention,
                defaults.keep,
            ),
            (
                "maintenance.thin_after",
                &mut maintenance.thin_after,
                defaults.thin_after,
            ),
        ] {
            if is_reset(key) {
                option.get_or_insert(Interval(default));
            }
        }
        if is_reset("maintenance.iceberg") {
            maintenance.iceberg.get_or_insert(false);
        }
    }
    options
}

/// Validates the options, and returns the target and the lake of a tiered mirror. Afterwards, the
/// options name their databases exactly, also if the call has left that to DuckDB's default.
fn resolve_target(
    session: &Session,
    call: &Call,
    options: &mut Options,
    scope: Scope,
) -> Result<(Target, Option<Arc<TierLink>>)> {
    let schema = options.mirror.schema.clone().unwrap_or_default();
    let time_zone = options.mirror.time_zone.unwrap_or_default();
    let find = |lake: Option<&str>, database: Option<&str>| -> Result<Target> {
        let mut target = Target::find(session, lake, database, &schema)?;
        target.time_zone = time_zone;
        Ok(target)
    };
    // The `None` names no lake. Without `database`, the target is in DuckDB's default database.
    let find_database = |options: &Options| find(None, options.mirror.database.as_deref());

    // The named or the default database may itself be a lake.
    let mut database = None;
    if options.mirror.lake.is_none() {
        let target = find_database(options)?;
        options.mirror.database = None;
        if target.as_lake().is_some() {
            options.mirror.lake = Some(target.catalog.to_string());
        } else {
            options.mirror.database = Some(target.catalog.to_string());
        }
        database = Some(target);
    }
    options
        .validate(scope)
        .map_err(|error| call.refusal(&error))?;
    // That is the target, unless it is a lake that is to be the lower of two tiers.
    if let Some(target) = database
        && !(target.as_lake().is_some() && options.is_tiered())
    {
        return Ok((target, None));
    }

    let lake = find(options.mirror.lake.as_deref(), None)?;
    options.mirror.lake = Some(lake.catalog.to_string());
    if !options.is_tiered() {
        return Ok((lake, None));
    }

    let hot = find_database(options)?;
    if hot.is_lake() {
        let message = format!(
            "{} is a DuckLake, and hot rows need native tables: give database := '...'",
            hot.catalog
        );
        return Err(Error::input(message));
    }
    let hot = hot.as_hot_tier();
    options.mirror.database = Some(hot.catalog.to_string());
    let rules =
        TierRules::new(options, lake.batch_interval()).map_err(|error| call.refusal(&error))?;
    let link = TierLink::new(rules, lake, hot.clone());
    Ok((hot, Some(Arc::new(link))))
}
