//! `maniac_snapshot`, which finds the lake snapshot for a version.

use std::sync::Arc;

use maniac_base::Version;

use crate::instance::Instance;
use maniac_host::{Args, Field, Function, Kind, Parameter, Rows};
use maniac_mirror::Mirror;
use maniac_model::error::{Error, Result};
use maniac_model::sql::sql;
use maniac_sink::{history, own_snapshot_filter};

pub static SNAPSHOT: Function<Instance> = Function {
    name: "maniac_snapshot",
    description: "Returns the DuckLake snapshot for a version, time or tag, and the version that it shows.",
    parameters: &[Parameter::Positional("mirror", Kind::Text), Parameter::Positional("at", Kind::Version)],
    columns: &[("snapshot", Kind::Integer), ("version", Kind::Integer)],
    is_long: |_, _| false,
    start: snapshot,
};

fn snapshot(instance: &Arc<Instance>, args: &Args) -> Result<Rows> {
    let mirror = instance.mirror(&args.text_at(0, "the mirror's name")?)?;
    let at = args.text_at(1, "the version to look for")?;
    // A past number is not resolved, because the lake may have versions that the store has pruned.
    let version = at.parse().or_else(|_| mirror.source.resolve(&at).map(|version| version.0 as i64))?;
    if version > mirror.source.head()?.0 as i64 {
        mirror.source.resolve(&at)?;
    }
    let (snapshot, applied) = snapshot_of(instance, &mirror, version)?;
    Ok(Box::new(std::iter::once(Ok(vec![Field::Integer(snapshot), Field::Integer(applied)]))))
}

/// Returns the latest snapshot at or before `version`, and the version that it shows. That is an
/// earlier version if `version` was applied in the middle of a batch or did not change this branch.
pub fn snapshot_of(instance: &Instance, mirror: &Mirror, version: i64) -> Result<(i64, i64)> {
    let Some(mirror) = mirror.in_lake() else {
        return Err(Error::input(format!(
            "mirror {} is not in a DuckLake, and native tables have no history: read older versions with maniac_query_at",
            mirror.name
        )));
    };
    let identity = mirror.source.identity();
    // The applier stores JSON with each snapshot. Other writers may store any text.
    let info = "TRY_CAST(commit_extra_info AS JSON)";
    let session = instance.sessions.lease()?;
    let rows = session.query(&sql!(
        "SELECT snapshot_id::VARCHAR, ({info}->>'version')::VARCHAR, {info}->>'time_ms' FROM {} \
         WHERE {} AND TRY_CAST(({info}->>'version') AS BIGINT) <= {version} \
         ORDER BY snapshot_id DESC LIMIT 1",
        history(&mirror.target),
        own_snapshot_filter(&mirror.target, &identity, info),
    ))?;
    let number = |text: &Option<String>| text.as_ref().and_then(|text| text.parse::<i64>().ok());
    let Some((Some(snapshot), Some(applied))) = rows.first().map(|row| (number(&row[0]), number(&row[1]))) else {
        return Err(Error::with_kind(
            maniac_base::Kind::NotFound,
            format!(
                "no snapshot of {} shows version {version} or an earlier one of mirror {}: it was not mirrored yet, or its \
             snapshots have expired. Use maniac_query_at",
                mirror.target.catalog, mirror.name
            ),
        ));
    };
    // A snapshot from before a resync may show a version that the restored store has replaced.
    match number(&rows[0][2]).map(|time| mirror.source.find_commit(Version(applied as u64), Some(time))).transpose()? {
        Some(maniac_base::Presence::Absent { common }) if (common.0 as i64) < applied => {
            snapshot_of(instance, mirror, common.0 as i64)
        }
        _ => Ok((snapshot, applied)),
    }
}
