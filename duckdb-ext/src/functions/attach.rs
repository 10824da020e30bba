//! `maniac_attach` and `maniac_resync`, which start a mirror.

use std::sync::Arc;
use std::time::Duration;

use super::access;
use super::attached::{self, rows};
use super::configured::Configured;
use super::lake_half::{self, LakeHalf};
use super::over::fork_of;
use super::progress::Progress;
use super::{limits, tier_rules};
use crate::apply::{Applier, Choices};
use crate::config::Document;
use crate::config::unusable;
use crate::error::{Error, Result};
use crate::host::{Args, Field, Function, Kind, Parameter, Rows, Session};
use crate::instance::Instance;
use crate::load::copy::Tally;
use crate::mirror::{self, Half, Mirror, Settings};
use crate::schema::{OnMismatch, Selection};
use crate::source;
use crate::target::tiering::Link;
use crate::target::{MaintenanceChange, Target, new_owner};

pub static ATTACH: Function<Instance> = Function {
    name: "maniac_attach",
    parameters: &[
        Parameter::Positional(Kind::Text),
        Parameter::Named("schema", Kind::Text),
        Parameter::Named("lake", Kind::Text),
        Parameter::Named("database", Kind::Text),
        Parameter::Named("branch", Kind::Text),
        Parameter::Named("over", Kind::Text),
        Parameter::Named("keyfile", Kind::Text),
        Parameter::Named("mode", Kind::Text),
        Parameter::Named("batch_size", Kind::Integer),
        Parameter::Named("batch_timeout_ms", Kind::Integer),
        Parameter::Named("tables", Kind::Texts),
        Parameter::Named("exclude", Kind::Texts),
        Parameter::Named("on_mismatch", Kind::Text),
        Parameter::Named("maintain_every_s", Kind::Integer),
        Parameter::Named("keep_snapshots_s", Kind::Integer),
        Parameter::Named("direct_writes", Kind::Boolean),
        Parameter::Named("config", Kind::Text),
        Parameter::Named("resync", Kind::Boolean),
        Parameter::Named("hot", Kind::Text),
        Parameter::Named("warm", Kind::Text),
        Parameter::Named("cold", Kind::Text),
        Parameter::Named("age_by", Kind::Any),
        Parameter::Named("warm_up", Kind::Any),
        Parameter::Named("flush_rows", Kind::Integer),
        Parameter::Named("flush_after", Kind::Text),
        Parameter::Named("dirty_percent", Kind::Integer),
        Parameter::Named("temperature", Kind::Text),
        Parameter::Named("temperature_rows", Kind::Integer),
        Parameter::Named("temperature_weights", Kind::Any),
    ],
    columns: &[("table", Kind::Text), ("rows", Kind::Integer), ("version", Kind::Integer)],
    is_long: |_, _| true,
    start: attach,
};

/// Attaches a mirror again as it was attached, and recopies its tables.
pub static RESYNC: Function<Instance> = Function {
    name: "maniac_resync",
    parameters: &[Parameter::Positional(Kind::Text)],
    columns: ATTACH.columns,
    is_long: |_, _| true,
    start: |instance, args| {
        let mirror = instance
            .mirror(&args.text_at(0, "the mirror's name")?)
            .map_err(|error| Error::input(format!("{error}, with resync := true")))?;
        attach(instance, &mirror.arguments.wait().or(vec![("resync", Field::Boolean(true))]))
    },
};

const DEFAULT_BRANCH: &str = "main";
const DEFAULT_BATCH_SIZE: i64 = 1000;

fn attach(instance: &Arc<Instance>, args: &Args) -> Result<Rows> {
    args.text("config")
        .filter(|given| Document::is_path(given))
        .map_or(Ok(()), |path| access::check(instance, &path))?;
    let mut configured = args.text("config").map(|given| Configured::read(&given)).transpose()?;
    let given = match &configured {
        Some(configured) => args.or(configured.of_key(configured.config.parameters())?),
        None => args.clone(),
    };
    let args = &given;
    let location = access::location(instance, args, "the store to mirror")?;
    let settings = settings_of(args)?;
    let selection = Selection { tables: args.texts("tables"), exclude: args.texts("exclude") };
    let on_mismatch = on_mismatch(args)?;
    let branch = source::branch_of(&location, args.text("branch"))?;
    let open = || source::open(&location, &branch, args.text("keyfile").as_deref());
    let source = open()?;
    let schema = args.text("schema").unwrap_or_else(|| default_name(&location, &branch));
    if schema.is_empty() {
        return Err(Error::input(format!("{location} gives no name for the mirror: choose one with schema := '...'")));
    }
    let session = instance.sessions.lease()?;
    let (target, link) = place(instance, &session, args, &schema)?;
    let upkeep =
        MaintenanceChange { every: args.seconds("maintain_every_s")?, keep: args.seconds("keep_snapshots_s")? };
    if !target.lake && link.is_none() && (!upkeep.is_none() || args.boolean("direct_writes").is_some()) {
        return Err(Error::input(
            "maintain_every_s, keep_snapshots_s and direct_writes are for mirrors in a DuckLake: give lake := '...' too",
        ));
    }
    if let Some(configured) = &mut configured {
        configured.check(&session, &*source)?;
        configured.of_key(limits::lower(&session, &configured.config.duckdb))?;
    }
    let config = configured.as_ref().map(Configured::stored);
    let identity = source.identity();
    let over = args.text("over").map(|over| fork_of(instance, over, &identity, &target));
    let direct_writes = args.boolean("direct_writes");
    let (low_lag, resync) = (settings.wants_low_lag(), args.flag("resync"));
    let mut choices =
        Choices { selection, on_mismatch, upkeep, direct_writes, low_lag, config, over, link: link.clone(), resync };
    if let Some(mirror) = attached::find(instance, &schema, resync) {
        let asked = attached::Asked { identity: &identity, target: &target, settings, choices: &choices };
        let rows = attached::agreeing(&session, &mirror, args, &asked)?;
        configured.map_or(Ok(()), |configured| configured.make_views(instance, &mirror))?;
        return Ok(rows);
    }
    let new = |target: &Target, settings, source, half| {
        let turn = target.lake.then(|| instance.sessions.lake(&target.catalog));
        Arc::new(Mirror::new(schema.clone(), target.clone(), settings, source, turn, half))
    };
    let half = link.map(|link| -> Result<Half> {
        let lake = new(&link.lake, lake_half::SETTINGS, open()?, Some(Half::Lake(link.clone())));
        Ok(Half::Hot(link, lake))
    });
    let mirror = new(&target, settings, source.clone(), half.transpose()?);
    // What the mirror stores is omitted, because later calls may change it.
    mirror.arguments.get_or_init(|| args.without(&["config", "over", "resync"]));
    let mut taken = Taken::new(instance, &mirror)?;
    let progress = |table: &str, tally: Arc<Tally>| mirror.copying(table, tally);
    let shown = Progress::of(&mirror);
    let mut lake = mirror.tiers().map(|(link, lake)| (link, LakeHalf::new(lake)));
    let attached = lake.as_mut().map_or(Ok(()), |(link, lake)| lake.attach(instance, link, &mut choices, &progress));
    let turn = mirror.turn.as_deref();
    let attached =
        attached.and_then(|()| Applier::attach(session, source, target, new_owner(), choices, turn, &progress));
    let (applier, attached) = match &configured {
        Some(configured) => attached.map_err(|error| configured.locate(error))?,
        None => attached?,
    };
    drop(shown);
    if configured.is_none() {
        // What is stored with the mirror counts as far as the call doesn't say otherwise.
        let stored = applier.config();
        mirror.set(settings_of(&args.or(stored.kept_parameters().map_err(unusable)?))?);
        limits::lower(&instance.sessions.lease()?, &stored.duckdb).map_err(unusable)?;
    }
    let version = applier.version();
    let rows = rows(attached.clone(), version);
    mirror.update(|report| {
        report.widened = attached.iter().map(|table| table.copied.widened).sum();
        report.rounded = attached.iter().map(|table| table.copied.rounded).sum();
        report.rejected = attached.iter().map(|table| table.copied.rejected).sum();
        report.failed = attached.iter().map(|table| table.copied.failed).sum();
    });
    mirror::start(&instance.sessions, &mirror, applier)?;
    taken.kept = true;
    let started = lake.map_or(Ok(()), |(_, lake)| lake.start(instance));
    let configure = |configured: Configured| {
        configured.catch_up(&mirror, version)?;
        configured.make_views(instance, &mirror)
    };
    if let Err(error) = started.and_then(|()| configured.map_or(Ok(()), configure)) {
        mirror.stop();
        instance.remove(&mirror);
        return Err(error);
    }
    mirror.back_up();
    Ok(rows)
}

/// Where the mirror's name is to be, and the link to its lake if it is a tiered one.
fn place(instance: &Instance, session: &Session, args: &Args, schema: &str) -> Result<(Target, Option<Arc<Link>>)> {
    let (lake, database) = (args.text("lake"), args.text("database"));
    let Some(rules) = tier_rules::rules(instance, args)? else {
        return Ok((Target::find(session, lake.as_deref(), database.as_deref(), schema)?, None));
    };
    let lake = Target::find(session, lake.as_deref(), None, schema)?;
    let hot = Target::find(session, None, database.as_deref(), schema)?;
    if hot.lake {
        let message = format!("{} is a DuckLake, and hot rows need native tables: give database := '...'", hot.catalog);
        return Err(Error::input(message));
    }
    let hot = Target { has_lake: true, ..hot };
    Ok((hot.clone(), Some(Arc::new(Link::new(rules, lake, hot)))))
}

/// A mirror's name in its instance, given back if the mirror does not come to be.
struct Taken<'a> {
    instance: &'a Instance,
    mirror: &'a Arc<Mirror>,
    kept: bool,
}

impl<'a> Taken<'a> {
    fn new(instance: &'a Instance, mirror: &'a Arc<Mirror>) -> Result<Taken<'a>> {
        instance.add(mirror)?;
        Ok(Taken { instance, mirror, kept: false })
    }
}

impl Drop for Taken<'_> {
    fn drop(&mut self) {
        if !self.kept {
            self.instance.remove(self.mirror);
            self.mirror.end();
        }
    }
}

fn settings_of(args: &Args) -> Result<Settings> {
    let number = |name: &str, least: i64| match args.integer(name) {
        Some(number) if number < least => {
            Err(Error::input(format!("{name} := {number} is too small: give {least} or more")))
        }
        number => Ok(number),
    };
    let batch_size = number("batch_size", 1)?.unwrap_or(DEFAULT_BATCH_SIZE) as usize;
    let timeout = number("batch_timeout_ms", 0)?;
    let batch_timeout = match args.text("mode").as_deref() {
        None | Some("micro_batch") => timeout.map(|timeout| Duration::from_millis(timeout as u64)),
        Some("streaming") => Some(Duration::ZERO),
        Some(other) => {
            return Err(Error::input(format!("mode := '{other}' is not known: give 'micro_batch' or 'streaming'")));
        }
    };
    Ok(Settings { batch_size, batch_timeout, direct_writes: args.boolean("direct_writes").unwrap_or(true) })
}

fn on_mismatch(args: &Args) -> Result<Option<OnMismatch>> {
    let Some(text) = args.text("on_mismatch") else { return Ok(None) };
    let unknown =
        |()| Error::input(format!("on_mismatch := '{text}' is not known: give 'widen', 'error', 'round' or 'null'"));
    text.parse().map(Some).map_err(unknown)
}

/// `data/shop.maniac` -> `shop`, with `__branch` behind it for a branch other than `main`. A cluster has no name.
fn default_name(location: &str, branch: &str) -> String {
    if location.contains("://") && !maniac_remote::is_url(location) {
        return String::new();
    }
    let last = location.trim_end_matches('/').rsplit('/').next().unwrap_or("");
    let stem = match last.rsplit_once('.') {
        Some((stem, _)) if !stem.is_empty() => stem,
        _ => last,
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
        assert_eq!(default_name("/a/b.c/shop.v2.maniac/", "dev"), "shop.v2__dev");
        assert_eq!(default_name("shop", "main"), "shop");
        assert_eq!(default_name(".maniac", "main"), ".maniac");
        assert_eq!(default_name("maniac://localhost:5001/main", "main"), "");
    }
}
