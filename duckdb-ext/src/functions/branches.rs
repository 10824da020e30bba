//! `maniac_branch_diff` and `maniac_all_branches`, which query the mirrors of several branches.
//!
//! These functions run their query when DuckDB binds the call, to learn its columns, and again when
//! it executes the call.

use std::sync::Arc;

use maniac_duckdb_host::{Args, BoundQuery, Kind, Parameter, QueryFunction};
use maniac_mirror::{AllBranchesQuery, BranchDifference};
use maniac_model::error::{Error, Result};
use maniac_model::source::Identity;

use crate::instance::Instance;

pub(crate) static BRANCH_DIFF: QueryFunction<Instance> = QueryFunction {
    name: "maniac_branch_diff",
    description: "Compares a table or a materialized view in the mirrors of two branches.",
    parameters: &[
        Parameter::Positional("from_mirror", Kind::Text),
        Parameter::Positional("to_mirror", Kind::Text),
        Parameter::Positional("table_name", Kind::Text),
    ],
    bind: branch_diff,
};

pub(crate) static ALL_BRANCHES: QueryFunction<Instance> = QueryFunction {
    name: "maniac_all_branches",
    description: "Runs a query, or reads a table, in every attached mirror of a store.",
    parameters: &[
        Parameter::Positional("query", Kind::Text),
        Parameter::Named("mirror", Kind::Text),
        Parameter::Named("exclude_branches", Kind::Texts),
    ],
    bind: all_branches,
};

fn branch_diff(instance: &Arc<Instance>, args: &Args) -> Result<Box<dyn BoundQuery>> {
    let from = instance.mirror(&args.text_at(0, "the first mirror")?)?;
    let to = instance.mirror(&args.text_at(1, "the second mirror")?)?;
    if !from.source.identity().is_same_store(&to.source.identity()) {
        return Err(Error::input(format!(
            "{} mirrors {}, and {} mirrors {}: only branches of one store can be compared",
            from.name, from.location, to.name, to.location
        )));
    }
    Ok(Box::new(BranchDifference {
        sessions: instance.sessions.clone(),
        from,
        to,
        table: args.text_at(2, "the table")?,
    }))
}

fn all_branches(instance: &Arc<Instance>, args: &Args) -> Result<Box<dyn BoundQuery>> {
    let asked = args.text_at(0, "a table or a query")?;

    // Keep the mirrors of one store: that of the named mirror, or else the only one.
    let mut mirrors = instance.mirrors();
    let chosen = match args.text("mirror") {
        Some(name) => Some(instance.mirror(&name)?),
        None => mirrors.first().cloned(),
    };
    let chosen =
        chosen.ok_or_else(|| Error::input("no mirror is attached: CALL maniac_attach first"))?;
    let chosen = chosen.source.identity();
    let attached_count = mirrors.len();
    mirrors.retain(|mirror| mirror.source.identity().is_same_store(&chosen));
    if mirrors.len() < attached_count && args.text("mirror").is_none() {
        return Err(Error::input(
            "several stores are mirrored: say which with mirror := 'name', one of its mirrors",
        ));
    }

    // Every other branch that has a mirror must be excluded or running.
    let excluded = args.texts("exclude_branches");
    mirrors.retain(|mirror| !excluded.contains(&mirror.source.identity().branch));
    let mut answered = excluded.to_vec();
    answered.extend(mirrors.iter().map(|mirror| mirror.source.identity().branch));
    check_detached(instance, &chosen, &answered)?;

    mirrors.sort_by(|a, b| a.name.as_str().cmp(&b.name));
    Ok(Box::new(AllBranchesQuery {
        sessions: instance.sessions.clone(),
        mirrors,
        asked,
    }))
}

/// Fails if a stored mirror of the store does not run, and its branch is not among `answered`.
/// Also fails if a lake cannot be listed, because it might have such a mirror.
fn check_detached(instance: &Instance, store: &Identity, answered: &[String]) -> Result<()> {
    let listing = instance.list_detached()?;
    if let Some(failure) = listing.failures.first() {
        let message = format!(
            "cannot tell whether {} has mirrors of other branches: {}. Try again, or DETACH it",
            failure.database, failure.error
        );
        return Err(Error::with_kind(failure.error.kind(), message));
    }
    for stored in listing.mirrors {
        // Without a readable state row, the mirror's store and branch are unknown.
        let Ok(state) = stored.state else {
            continue;
        };
        if state.store == store.store && !answered.contains(&state.branch) {
            return Err(Error::input(format!(
                "the answer would lack the branch {0}, whose mirror {1} is detached: resume it with \
                 maniac_attach, drop its schema, or leave the branch out with exclude_branches := ['{0}']",
                state.branch, stored.name
            )));
        }
    }
    Ok(())
}
