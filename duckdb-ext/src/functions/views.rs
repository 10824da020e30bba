//! `maniac_views`, which lists source views and materialized views.

use std::sync::Arc;

use crate::instance::Instance;
use maniac_base::Version;
use maniac_duckdb_host::{Args, Field, Function, Kind, Parameter, Rows};
use maniac_model::error::Result;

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
        let row = |view: String,
                   (kind, class): (&str, Option<&str>),
                   reason: Option<String>,
                   sql: String,
                   version: Option<Version>,
                   counts: Option<[u64; 2]>| {
            let count = |index: usize| {
                counts.map_or(Field::Null, |counts| Field::Integer(counts[index] as i64))
            };
            vec![
                Field::text(mirror.name.clone()),
                Field::text(view),
                Field::text(kind),
                Field::optional(class),
                Field::Boolean(version.is_some()),
                Field::optional(reason),
                Field::text(sql),
                version.map_or(Field::Null, |version| Field::Integer(version.0 as i64)),
                count(0),
                count(1),
            ]
        };
        let current = report.complete.max(report.applied);
        rows.extend(report.views.into_iter().map(|view| {
            let version = view.reason.is_none().then_some(current);
            row(
                view.name,
                ("source", None),
                view.reason,
                view.sql,
                version,
                None,
            )
        }));
        rows.extend(report.materialized_views.into_iter().map(|view| {
            let version =
                (view.is_live && !view.is_awaiting_rows).then(|| view.version.unwrap_or(current));
            let counts = Some([view.incremental_updates, view.recomputations]);
            row(
                view.name,
                ("maintained", view.class.map(|class| class.name())),
                Some(view.reason),
                view.sql,
                version,
                counts,
            )
        }));
    }
    Ok(Box::new(rows.into_iter().map(Ok)))
}
