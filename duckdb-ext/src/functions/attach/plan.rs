//! Resolves a call to a source, complete options and a target, without opening the source.
//!
//! Others may write a lake, so a lake never supplies a source or a key file.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use maniac_base::{Kind, SourceName};
use maniac_duckdb_host::Session;
use maniac_duckdb_host::sessions::Lease;
use maniac_follow::{default_store, is_plain_file};
use maniac_mirror::Mirror;
use maniac_mirror::stored::{find_mirrors, has_tenant_set};
use maniac_model::config::{Attachment, Interval, Options, Scope, TierRules};
use maniac_model::error::{Error, Result};
use maniac_model::schema::OnMismatch;
use maniac_model::sql::Name;
use maniac_sink::tiered::TierLink;
use maniac_sink::{MaintenanceSettings, Target};
use maniac_store::Store;

use super::call::Call;
use super::existing::{Candidate, Existing};
use crate::functions::time_zone::LocalCall;
use crate::instance::Instance;

const DEFAULT_BRANCH: &str = "main";

/// Everything that is needed to start a mirror.
pub(crate) struct Plan {
    pub call: Call,
    /// The source as the call has named it, or else as the mirror has stored it.
    pub source: String,
    /// The validated options, with paths as they were given.
    pub options: Options,
    /// The source and the options in the form that the mirror stores.
    pub attachment: Attachment,
    pub target: Target,
    /// The lake of a tiered mirror.
    pub link: Option<Arc<TierLink>>,
    /// Set if the mirror is new, and the caller is not in UTC and has given no `time_zone`.
    pub lacks_time_zone: Option<LocalCall>,
}

impl Plan {
    /// Plans a call of `maniac_attach`, which resumes the mirror that it names if there is one.
    pub(crate) fn of_call(
        instance: &Instance,
        call: Call,
        local_call: Option<LocalCall>,
    ) -> Result<Plan> {
        let session = instance.sessions.lease()?;
        // List the schemas of newly attached database files now, so that `maniac_status` need not.
        instance.directory.scan_new_files(&session)?;
        let mut options = call.options();
        let finder = MirrorFinder {
            instance,
            session: &session,
            call: &call,
            given: &options,
        };
        let (source, existing) = finder.source_and_mirror()?;

        if let Some(existing) = &existing {
            options = resume_options(&call, &source, &options, existing);
        }
        let branch = maniac_source::branch_of(&source, options.mirror.branch.clone())?;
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
        options.mirror.schema = Some(name);
        options.mirror.branch = Some(branch);

        let base = options.mirror.base_mirror.as_ref();
        let base = base.and_then(|name| instance.mirror(name).ok());
        if let Some(base) = &base
            && existing.is_none()
        {
            inherit_time_zone(&mut options, base)?;
        }

        let mut plan = Plan::new(&session, call, source, options, Scope::Mirror)?;
        if existing.is_none() && base.is_none() && plan.options.mirror.time_zone.is_none() {
            plan.lacks_time_zone = local_call;
        }
        // The generation counts the mirror's moves. This fails if the call would move it without
        // `move := true`.
        if let Some(existing) = existing {
            let generation = existing.generation_in(&plan.options, &plan.call)?;
            // Adding tiers and leaving them count too, so that the lake's commit decides the form.
            let stored = &existing.attachment;
            let changes_tiers =
                !stored.source.is_empty() && stored.options.is_tiered() != plan.options.is_tiered();
            plan.attachment.generation = if changes_tiers {
                generation.max(stored.generation.saturating_add(1))
            } else {
                generation
            };
        }
        Ok(plan)
    }

    /// Validates options that include the mirror's name, and finds their target.
    pub(crate) fn new(
        session: &Session,
        call: Call,
        source: String,
        mut options: Options,
        scope: Scope,
    ) -> Result<Plan> {
        let (target, link) = resolve_target(session, &call, &mut options, scope)?;
        let mut attachment = Attachment::new(&source, &options)?;
        // The base only provides the first rows of a new mirror.
        attachment.options.mirror.base_mirror = None;
        Ok(Plan {
            call,
            source,
            options,
            attachment,
            target,
            link,
            lacks_time_zone: None,
        })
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

/// Finds the mirror that a call names, by its name or by its source.
struct MirrorFinder<'a> {
    instance: &'a Instance,
    session: &'a Lease,
    call: &'a Call,
    given: &'a Options,
}

impl MirrorFinder<'_> {
    /// Returns the source to open, and the existing mirror that the call resumes, if there is one.
    fn source_and_mirror(&self) -> Result<(String, Option<Existing>)> {
        let first = &self.call.first;
        let schema = self.given.mirror.schema.as_ref().map(Name::from);
        // The first argument may be a mirror's name, unless it has a slash or `schema` gives
        // another name.
        let may_be_name =
            !first.contains('/') && schema.as_ref().is_none_or(|schema| schema == first);
        if may_be_name && let Some(existing) = self.by_name(first)? {
            return Ok((source_of_named(first, &existing)?, Some(existing)));
        }

        if may_be_name && !is_local_source(first) && has_tenant_set(self.session, first)? {
            return Err(Error::input(format!(
                "{first} is a set of tenants: resume it with CALL maniac_attach_all('{first}')"
            )));
        }

        let existing = match schema {
            Some(name) => self.by_name(&name)?,
            None => self.by_source()?,
        };
        // If the call names the store of a plain file that the mirror follows, open that file
        // instead, because the store might otherwise get no more commits.
        let file = match &existing {
            Some(existing)
                if self.given.mirror.store_dir.is_none() && !self.call.allows_stale() =>
            {
                followed_file(first, existing)
            }
            _ => None,
        };
        Ok((file.unwrap_or_else(|| first.clone()), existing))
    }

    /// Returns the running mirror with this name, or else the stored one.
    fn by_name(&self, name: &str) -> Result<Option<Existing>> {
        if let Ok(mirror) = self.instance.mirror(name) {
            return Ok(Some(Existing::of_running(&mirror)));
        }
        let mut candidates = Vec::new();
        for stored in find_mirrors(self.session, name)? {
            candidates.push(Candidate::of_mirror(stored, self.call.is_resync())?);
        }
        Existing::choose(candidates, self.given)
    }

    /// Returns the mirror with the source's default name, or else the only mirror of that source.
    fn by_source(&self) -> Result<Option<Existing>> {
        let source = &self.call.first;
        let branch = maniac_source::branch_of(source, self.given.mirror.branch.clone())?;
        let default = default_name(source, &branch);
        if !default.is_empty()
            && let Some(existing) = self.by_name(&default)?
        {
            return Ok(Some(existing));
        }

        let mut attachments = Vec::from_iter(
            self.instance
                .mirrors()
                .iter()
                .map(|mirror| mirror.attachment.clone()),
        );
        let listing = self.instance.list_detached()?;
        // A lake that cannot be listed may have the mirror, and guessing could start a second one.
        if let Some(failure) = listing.failures.first() {
            return Err(Error::with_kind(
                failure.error.kind(),
                format!(
                    "cannot tell whether {} has a mirror of {source}: {}. Name the mirror with schema := '...'",
                    failure.database, failure.error
                ),
            ));
        }
        attachments.extend(
            listing
                .mirrors
                .into_iter()
                .filter_map(|stored| stored.state.ok()?.attachment().ok()),
        );

        let absolute = Attachment::absolute_source(source)?;
        let mut names = Vec::new();
        for attachment in attachments {
            let has_branch = attachment.options.mirror.branch.as_ref() == Some(&branch);
            if !attachment.is_tenant && has_branch && is_mirror_of(&attachment, &absolute) {
                names.extend(attachment.options.mirror.schema);
            }
        }
        names.sort();
        names.dedup();
        match names.as_slice() {
            [] => Ok(None),
            [name] => self.by_name(name),
            several => Err(Error::input(format!(
                "{source} has the mirrors {}: resume one by its name, or name a new one with schema := '...'",
                several.join(", ")
            ))),
        }
    }
}

/// Returns the plain file that a mirror follows, if the call has named that file's store. The
/// mirror must keep following it, because otherwise the store might get no more commits.
fn followed_file(source: &str, existing: &Existing) -> Option<String> {
    let file = &existing.attachment.source;
    let store = match &existing.attachment.options.mirror.store_dir {
        // Others may write to a lake, so its `store_dir` is ignored in favour of the default store.
        Some(directory) if !existing.is_from_lake => PathBuf::from(directory),
        _ => default_store(Path::new(file)),
    };
    // A path that does not exist is not the file's store.
    let is_its_store = store.canonicalize().ok()? == Path::new(source).canonicalize().ok()?;
    // The application may have moved to the store, and left its old file behind.
    if is_its_store && Store::follows_file(&store) && is_plain_file(Path::new(file)) {
        Some(file.clone())
    } else {
        None
    }
}

/// Returns true if a mirror has this source. A plain file and its default store are one source.
fn is_mirror_of(attachment: &Attachment, source: &str) -> bool {
    let store_of = |file: &str| {
        default_store(Path::new(file))
            .to_string_lossy()
            .into_owned()
    };
    attachment.has_source(source)
        || attachment.has_source(&store_of(source))
        || store_of(&attachment.source) == source
}

fn is_local_source(path: &str) -> bool {
    Store::is_at(Path::new(path)) || is_plain_file(Path::new(path))
}

/// Returns the source of a mirror that a call has named by its name.
fn source_of_named(name: &str, existing: &Existing) -> Result<String> {
    let stored = &existing.attachment.source;
    // The name is also a source in the working directory, which is unambiguous only if it is the
    // mirror's own.
    if is_local_source(name) {
        if existing
            .attachment
            .has_source(&Attachment::absolute_source(name)?)
        {
            return Ok(name.to_owned());
        }
        return Err(Error::with_kind(
            Kind::Exists,
            format!(
                "{name} is both a mirror and another source in the working directory: write './{name}' for that \
                 source, or give the mirror's own source and schema := '{name}'"
            ),
        ));
    }
    if existing.is_from_lake || stored.is_empty() {
        return Err(unnamed_source(name, existing));
    }
    if stored.starts_with('/') && !Path::new(stored).exists() {
        return Err(Error::not_found(format!(
            "the mirror {name} has the source {stored}, which does not exist: if it has moved, give its new \
             path, with schema := '{name}'"
        )));
    }
    Ok(stored.clone())
}

/// Returns the error for a call that must name the source, which is never taken from a lake.
pub(crate) fn unnamed_source(name: &str, existing: &Existing) -> Error {
    let stored = &existing.attachment.source;
    let message = match SourceName::parse(stored) {
        Ok(_) if existing.is_from_lake && !stored.is_empty() => format!(
            "{name} is stored in a lake, which others may write, so the call must name its source. The lake says \
             that this is {stored}: give that, and keyfile := '...' if it is encrypted"
        ),
        _ => format!("{name} has not stored its source: give that, with schema := '{name}'"),
    };
    Error::input(message)
}

/// Completes the given options with those of the mirror that the call resumes.
pub(crate) fn resume_options(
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
            .take_if(|directory| !Store::is_at(Path::new(directory)));
    }
    if Store::is_at(Path::new(source)) {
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

/// Derives a mirror's name: `data/shop.maniac` gives `shop`, or `shop__dev` for the branch `dev`.
/// Returns an empty string for a cluster.
fn default_name(location: &str, branch: &str) -> String {
    let Some(stem) = maniac_source::store_name(location) else {
        return String::new();
    };
    match branch {
        DEFAULT_BRANCH => stem.to_string(),
        _ => format!("{stem}__{branch}"),
    }
}

#[cfg(test)]
mod tests {
    use super::default_name;

    #[test]
    fn names_come_from_the_store() {
        assert_eq!(default_name("data/shop.maniac", "main"), "shop");
        assert_eq!(
            default_name("/a/b.c/shop.v2.maniac/", "dev"),
            "shop.v2__dev"
        );
        assert_eq!(
            default_name("s3://bucket/shop?cache_dir=/var/cache", "main"),
            "shop"
        );
        assert_eq!(default_name("shop", "main"), "shop");
        assert_eq!(default_name(".maniac", "main"), ".maniac");
        assert_eq!(default_name("maniac://localhost:5001/main", "main"), "");
    }
}
