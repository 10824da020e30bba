//! `maniac_views`, which lists source views and materialized views.

use std::sync::Arc;

use crate::instance::Instance;
use maniac_host::{Args, Field, Function, Kind, Parameter, Rows};
use maniac_model::error::Result;

pub static VIEWS: Function<Instance> = Function {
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
                   available,
                   reason: Option<String>,
                   sql: String| {
            let (kind, class) = (Field::text(kind), Field::optional(class));
            let (available, reason) = (Field::Boolean(available), Field::optional(reason));
            vec![Field::text(mirror.name.clone()), Field::text(view), kind, class, available, reason, Field::text(sql)]
        };
        let of_source = report.views.into_iter();
        rows.extend(
            of_source.map(|view| row(view.name, ("source", None), view.reason.is_none(), view.reason, view.sql)),
        );
        let maintained = report.maintained_views.into_iter();
        rows.extend(maintained.map(|view| {
            let class = view.class.map(|class| class.name());
            row(view.name, ("maintained", class), view.is_live, Some(view.reason), view.sql)
        }));
    }
    Ok(Box::new(rows.into_iter().map(Ok)))
}
