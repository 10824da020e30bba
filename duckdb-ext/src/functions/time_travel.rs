//! `maniac_query_at` and `maniac_at`, which read a mirror at earlier versions.
//!
//! A mirror in a DuckLake labels each of its snapshots with the source version that it shows. A
//! batch may apply many versions, so not every version has a snapshot.

use std::sync::Arc;

use maniac_base::{Presence, Version};
use maniac_duckdb_host::{
    Args, BoundQuery, Kind, Lookup, LookupFunction, Parameter, QueryFunction,
};
use maniac_mirror::{Mirror, PastQuery};
use maniac_model::error::{Error, Result};
use maniac_model::sql::sql;
use maniac_sink::{history, own_snapshot_filter};

use super::time_zone::{refuse_ambiguous_time, version_argument};
use crate::instance::Instance;

pub(crate) static QUERY_AT: QueryFunction<Instance> = QueryFunction {
    name: "maniac_query_at",
    description: "Runs a query on a mirror's tables as they were at a version, time or tag.",
    parameters: &[
        Parameter::Positional("mirror", Kind::Text),
        Parameter::Positional("query", Kind::Text),
        Parameter::Named("at", Kind::Version),
    ],
    bind: query_at,
};

/// Its result is meant for DuckLake's `AT (VERSION => ...)`.
pub(crate) static AT: LookupFunction<Instance> = LookupFunction {
    name: "maniac_at",
    description: "Returns the DuckLake snapshot that shows exactly a version, time or tag, or fails.",
    parameters: ["mirror", "at"],
    find: exact_snapshot,
};

pub(crate) static AT_OR_BEFORE: LookupFunction<Instance> = LookupFunction {
    name: "maniac_at_or_before",
    description: "Returns the newest DuckLake snapshot at or before a version, time or tag.",
    parameters: ["mirror", "at"],
    find: |instance, lookup| {
        let mirror = instance.mirror(lookup.mirror)?;
        let version = resolve(&mirror, lookup)?;
        let (snapshot, _) = snapshot_of(instance, &mirror, version.0 as i64)?;
        Ok(snapshot)
    },
};

/// A past number is not resolved, because the lake may have versions that the store has pruned.
fn resolve(mirror: &Mirror, lookup: &Lookup<'_>) -> Result<Version> {
    let at = lookup.point;
    refuse_ambiguous_time("at", at, lookup.time_zone)?;
    match at.parse() {
        Ok(version) if Version(version) <= mirror.source.head()? => Ok(Version(version)),
        _ => mirror.source.resolve(at),
    }
}

fn exact_snapshot(instance: &Arc<Instance>, lookup: &Lookup<'_>) -> Result<i64> {
    let name = lookup.mirror;
    let mirror = instance.mirror(name)?;
    let version = resolve(&mirror, lookup)?;
    let (snapshot, applied) = snapshot_of(instance, &mirror, version.0 as i64)?;
    let applied = Version(applied as u64);
    if applied != version && !has_no_commit_between(&mirror, applied, version)? {
        return Err(Error::not_found(format!(
            "no snapshot of mirror {name} shows exactly version {version}, and the one before it shows version \
             {applied}: use maniac_query_at for the exact version, or maniac_at_or_before for that snapshot"
        )));
    }
    Ok(snapshot)
}

/// Returns true if the branch is known to have no commit after `applied` and up to `version`. Those
/// versions then belong to other branches. Pruned history proves nothing, so it gives false.
fn has_no_commit_between(mirror: &Mirror, applied: Version, version: Version) -> Result<bool> {
    // `pending` counts the commits after `applied`, here at most one, and gives the first one's
    // time.
    match mirror.source.pending(applied, 1) {
        Ok((0, _)) => Ok(true),
        Ok((_, Some(_))) => {
            // Only the version of the next commit matters, so decode none of its tables.
            let mut commits = mirror.source.commits(applied, Arc::new(|_, _| false))?;
            let next = commits.next(&mut |_, _, _| false)?;
            Ok(next.is_none_or(|commit| commit.version > version))
        }
        _ => Ok(false),
    }
}

fn query_at(instance: &Arc<Instance>, args: &Args) -> Result<Box<dyn BoundQuery>> {
    let mirror = instance.mirror(&args.text_at(0, "the mirror's name")?)?;
    let sql = args.text_at(1, "the query")?;
    let version_ref = version_argument(args, "at")?
        .ok_or_else(|| Error::input("at is required: give a version, a time or a tag"))?;
    let at = mirror.source.resolve(&version_ref)?;
    Ok(Box::new(PastQuery {
        sessions: instance.sessions.clone(),
        mirror,
        sql,
        at,
    }))
}

/// Returns the latest snapshot at or before `version`, and the version that it shows. That is an
/// earlier version if `version` was applied in the middle of a batch or did not change this branch.
fn snapshot_of(instance: &Instance, mirror: &Mirror, version: i64) -> Result<(i64, i64)> {
    let Some(mirror) = mirror.in_lake() else {
        return Err(Error::input(format!(
            "mirror {} is not in a DuckLake, and native tables have no history: read older versions with maniac_query_at",
            mirror.name
        )));
    };
    let identity = mirror.source.identity();
    // The applier stores JSON with each snapshot. Other writers may store any text, so neither the
    // query nor the code below fails on a value that it cannot read.
    let info = "TRY_CAST(commit_extra_info AS JSON)";
    let session = instance.sessions.lease()?;
    // `history` lists the lake's snapshots, and the filter keeps those of this mirror and branch.
    let rows = session.query(&sql!(
        "SELECT snapshot_id::VARCHAR, ({info}->>'version')::VARCHAR, {info}->>'time_ms' FROM {} \
         WHERE {} AND TRY_CAST(({info}->>'version') AS BIGINT) <= {version} \
         ORDER BY snapshot_id DESC LIMIT 1",
        history(&mirror.target),
        own_snapshot_filter(&mirror.target, &identity, info),
    ))?;
    let number = |text: &Option<String>| text.as_ref().and_then(|text| text.parse::<i64>().ok());
    let Some((Some(snapshot), Some(applied))) =
        rows.first().map(|row| (number(&row[0]), number(&row[1])))
    else {
        return Err(Error::not_found(format!(
            "no snapshot of {} shows version {version} or an earlier one of mirror {}: it was not mirrored yet, or its \
             snapshots have expired. Use maniac_query_at",
            mirror.target.catalog, mirror.name
        )));
    };

    // A snapshot from before a resync may show a version that the restored store has replaced. In
    // that case, look again from the last version that both have. A restored store reuses version
    // numbers, so the commit is identified by its time too.
    if let Some(time_ms) = number(&rows[0][2]) {
        let presence = mirror
            .source
            .find_commit(Version(applied as u64), Some(time_ms))?;
        if let Presence::Absent { common } = presence
            && (common.0 as i64) < applied
        {
            return snapshot_of(instance, mirror, common.0 as i64);
        }
    }
    Ok((snapshot, applied))
}
