//! `maniac_views`, which lists [source views](maniac_mirror::SourceView) and materialized views.

use std::sync::Arc;

use maniac_base::Version;
use maniac_duckdb_host::{Args, Field, Function, Kind, Parameter, Rows};
use maniac_model::error::Result;

use crate::instance::Instance;

pub(crate) static VIEWS: Function<Instance> = Function {
    name: "maniac_views",
    description: "Lists the source views and materialized views of the attached mirrors.",
    parameters: &[Parameter::Named("mirror", Kind::Text)],
    columns: &[
        ("mirror", Kind::Text),
        ("view", Kind::Text),
        ("kind", Kind::Text),
        ("class", Kind::Text),
        ("available", Kind::Boolean),
        ("reason", Kind::Text),
        ("sql", Kind::Text),
        ("version", Kind::Integer),
        ("incremental_updates", Kind::Integer),
        ("recomputations", Kind::Integer),
    ],
    is_long: |_, _| false,
    start: views,
};

fn views(instance: &Arc<Instance>, args: &Args) -> Result<Rows> {
    let mut rows = Vec::new();
    for mirror in instance.select_mirrors(args.text("mirror").as_deref())? {
        let report = mirror.report();
        // Commits of other branches can make `complete` higher than the last applied version.
        let current = report.complete.max(report.applied);
        for view in report.views {
            let is_available = view.reason.is_none();
            rows.push(vec![
                Field::text(mirror.name.clone()),
                Field::text(view.name),
                Field::text("source"),
                Field::Null,
                Field::Boolean(is_available),
                Field::optional(view.reason),
                Field::text(view.sql),
                version_field(is_available, current),
                Field::Null,
                Field::Null,
            ]);
        }
        // A view has a version of its own only if its rows may be older than the mirror's.
        for view in report.materialized_views {
            let is_available = view.is_live && !view.is_awaiting_rows;
            rows.push(vec![
                Field::text(mirror.name.clone()),
                Field::text(view.name),
                Field::text("maintained"),
                Field::optional(view.class.map(|class| class.name())),
                Field::Boolean(is_available),
                Field::text(view.reason),
                Field::text(view.sql),
                version_field(is_available, view.version.unwrap_or(current)),
                Field::Integer(view.incremental_updates as i64),
                Field::Integer(view.recomputations as i64),
            ]);
        }
    }
    Ok(Box::new(rows.into_iter().map(Ok)))
}

fn version_field(is_available: bool, version: Version) -> Field {
    if is_available {
        Field::Integer(version.0 as i64)
    } else {
        Field::Null
    }
}
