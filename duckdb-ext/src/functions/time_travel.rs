//! `maniac_query_at` and `maniac_at`, which read a mirror at earlier versions.

use std::sync::Arc;

use maniac_base::Version;

use super::snapshot::snapshot_of;
use crate::instance::Instance;
use maniac_host::{Args, BoundQuery, Kind, LookupFunction, Parameter, QueryFunction};
use maniac_mirror::PastQuery;
use maniac_model::error::{Error, Result};

pub static QUERY_AT: QueryFunction<Instance> = QueryFunction {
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
pub static AT: LookupFunction<Instance> = LookupFunction {
    name: "maniac_at",
    description: "Returns the DuckLake snapshot for a version, time or tag.",
    parameters: ["mirror", "at"],
    find: |instance, name, version_ref| {
        let mirror = instance.mirror(name)?;
        // The lake may still have versions that the store has pruned.
        let version = match version_ref.parse() {
            Ok(version) if Version(version) <= mirror.source.head()? => Version(version),
            _ => mirror.source.resolve(version_ref)?,
        };
        snapshot_of(instance, &mirror, version.0 as i64).map(|(snapshot, _)| snapshot)
    },
};

fn query_at(instance: &Arc<Instance>, args: &Args) -> Result<Box<dyn BoundQuery>> {
    let mirror = instance.mirror(&args.text_at(0, "the mirror's name")?)?;
    let sql = args.text_at(1, "the query")?;
    let version_ref =
        args.text("at").ok_or_else(|| Error::input("at is required: give a version, a time in UTC or a tag"))?;
    let at = mirror.source.resolve(&version_ref)?;
    Ok(Box::new(PastQuery { sessions: instance.sessions.clone(), mirror, sql, at }))
}
