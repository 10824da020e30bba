//! Makes `maniac_attach` idempotent, so that a script can run twice. Attaching a running mirror
//! succeeds if the options match, and otherwise reports the differences.

use std::sync::Arc;

use maniac_base::{Kind, Version, duration};
use maniac_duckdb_host::Kind::{Integer, Text};
use parking_lot::Mutex;

use crate::instance::Instance;
use maniac_duckdb_host::{Args, Field, Rows, Session};
use maniac_mirror::{BatchOptions, LoadedTable, Mirror, MirrorOptions, MirrorSummary, State};
use maniac_model::error::{Error, Result};
use maniac_model::source::Identity;
use maniac_sink::Target;

pub const COLUMNS: &[(&str, maniac_duckdb_host::Kind)] = &[
    ("table_name", Text),
    ("rows", Integer),
    ("version", Integer),
    ("warnings", Text),
];

/// Returns the result of `maniac_attach`, with one row per table.
pub fn rows(mirror: &Mirror, attached: Vec<LoadedTable>, version: Version) -> Rows {
    let report = mirror.report();
    Box::new(attached.into_iter().map(move |table| {
        let warnings = Field::optional(report.warnings_of(Some(&table.table)));
        Ok(vec![
            Field::text(table.table),
            Field::Integer(table.copied.rows as i64),
            Field::Integer(version.0 as i64),
            warnings,
        ])
    }))
}

/// Returns the same result for a running mirror.
pub fn summary_rows(instance: &Instance, mirror: &Mirror) -> Result<Rows> {
    let (session, _lake) = (
        instance.sessions.lease()?,
        mirror.lake_lock.as_deref().map(Mutex::lock),
    );
    let summary = MirrorSummary::read(&session, &mirror.target)?;
    Ok(rows(mirror, summary.tables, summary.version))
}

/// The source, target and options of a call.
pub struct Request<'a> {
    pub identity: &'a Identity,
    pub target: &'a Target,
    pub options: &'a MirrorOptions,
}

/// Returns the running mirror with this name. If it has failed or `resync` is set, detaches it and
/// returns `None`.
pub fn find(instance: &Instance, name: &str, resync: bool) -> Option<Arc<Mirror>> {
    let mirror = instance.mirror(name).ok()?;
    let report = mirror.report();
    if resync || report.has_given_up() || report.state == State::Detached {
        mirror.stop();
        instance.remove(&mirror);
        return None;
    }
    Some(mirror)
}

/// Returns the mirror's tables if it matches the request. Omitted options match any value.
pub fn check_matches(
    session: &Session,
    mirror: &Mirror,
    args: &Args,
    request: &Request<'_>,
) -> Result<Rows> {
    let name = &mirror.name;
    let of = mirror.source.identity();
    let refuse = |why: &str| {
        Err(Error::with_kind(
            Kind::Exists,
            format!("a mirror named {name} is attached already{why}"),
        ))
    };
    let advice = format!(
        "detach it with CALL maniac_detach('{name}'), or choose another name with schema := '...'"
    );
    if (&of.store, of.branch_id) != (&request.identity.store, request.identity.branch_id) {
        let (is, other) = (
            (&of.branch, &of.location),
            (&request.identity.branch, &request.identity.location),
        );
        if is == other {
            return refuse(&format!(
                ", of a branch {} of {} that has since been replaced: {advice}",
                is.0, is.1
            ));
        }
        return refuse(&format!(
            ", of branch {} of {}, not branch {} of {}: {advice}",
            is.0, is.1, other.0, other.1
        ));
    }
    mirror.source.head()?;
    let location = |target: &Target| (target.catalog.to_lowercase(), target.schema.to_lowercase());
    if location(&mirror.target) != location(request.target) {
        return refuse(&format!(
            ", in {}, not in {}: {advice}",
            mirror.target.display_name(),
            request.target.display_name()
        ));
    }
    if mirror.report().state == State::Copying {
        return refuse(
            " by another call, which is still loading its tables: wait until it returns",
        );
    }
    let current = {
        let _lake = mirror.lake_lock.as_deref().map(Mutex::lock);
        MirrorSummary::read(session, &mirror.target)?
    };
    let mut differences = differences(mirror.settings(), &current, args, request);
    if let Some(wanted) = request
        .options
        .iceberg
        .filter(|wanted| *wanted != mirror.iceberg().is_some())
    {
        differences.push(format!("iceberg := {}, not {wanted}", !wanted));
    }
    if let Some(wanted) = args
        .boolean("routing")
        .filter(|wanted| *wanted != mirror.arguments.wait().flag("routing"))
    {
        differences.push(format!("routing := {}, not {wanted}", !wanted));
    }
    if let Some(config) = &request.options.config {
        let mappings = mirror.with_applier(|applier| Ok(applier.mappings().clone()))?;
        differences.extend((mappings != config.tables).then(|| "the mappings differ".to_string()));
    }
    if let Some(request) = &request.options.link {
        let is_same = mirror
            .tiers()
            .is_some_and(|(link, _)| link.rules == request.rules && link.lake == request.lake);
        differences.extend((!is_same).then(|| "the tiers differ".to_string()));
    }
    match differences.is_empty() {
        true => Ok(rows(mirror, current.tables, current.version)),
        false => refuse(&format!(
            " with other options ({}): leave these parameters out, or detach it first with CALL maniac_detach('{name}')",
            differences.join("; ")
        )),
    }
}

fn differences(
    settings: BatchOptions,
    current: &MirrorSummary,
    args: &Args,
    request: &Request<'_>,
) -> Vec<String> {
    let mut found = Vec::new();
    let mut differs = |what: &str, is: String, other: String| {
        if is != other {
            found.push(format!("{what} {is}, not {other}"));
        }
    };
    if args.text("mode").is_some() || args.text("batch_interval").is_some() {
        let describe = |settings: BatchOptions| match settings
            .batch_interval
            .map(|timeout| timeout.as_millis())
        {
            None => "'micro_batch'".to_string(),
            Some(0) => "'streaming'".to_string(),
            Some(timeout) => format!("'micro_batch' with batch_interval := '{timeout} ms'"),
        };
        differs(
            "mode :=",
            describe(settings),
            describe(request.options.batching),
        );
    }
    if args.integer("batch_size").is_some() {
        differs(
            "batch_size :=",
            settings.batch_size.to_string(),
            request.options.batching.batch_size.to_string(),
        );
    }
    let MirrorOptions {
        selection,
        on_mismatch,
        maintenance,
        ..
    } = request.options;
    if !selection.is_all() {
        differs(
            "tables and exclude_tables are",
            current.selection.to_text(),
            selection.to_text(),
        );
    }
    if let Some(on_mismatch) = on_mismatch {
        differs(
            "on_mismatch :=",
            format!("'{}'", current.on_mismatch),
            format!("'{on_mismatch}'"),
        );
    }
    let quoted = |value| format!("'{}'", duration::format(value));
    if let Some(every) = maintenance.every {
        differs(
            "maintenance_interval :=",
            quoted(current.maintenance.every),
            quoted(every),
        );
    }
    if let Some(keep) = maintenance.keep {
        differs(
            "snapshot_retention :=",
            quoted(current.maintenance.keep),
            quoted(keep),
        );
    }
    if let Some(age) = maintenance.thin_after {
        differs(
            "thin_after :=",
            quoted(current.maintenance.thin_after),
            quoted(age),
        );
    }
    found
}
