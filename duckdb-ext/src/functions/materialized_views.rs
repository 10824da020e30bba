//! `maniac_view` and related functions, which manage materialized views.

use std::sync::Arc;
use std::time::Duration;

use crate::instance::Instance;
use maniac_host::{Args, Field, Function, Kind, Parameter, Rows, parse_seconds};
use maniac_mirror::Mirror;
use maniac_model::error::{Error, Result};

use maniac_model::sql::{Joined, Sql, sql};
use maniac_views::{ALWAYS, Functions, MaterializedView, ViewRequest};

pub static VIEW: Function<Instance> = Function {
    name: "maniac_view",
    description: "Creates or replaces a materialized view.",
    parameters: &[
        Parameter::Positional("mirror", Kind::Text),
        Parameter::Positional("name", Kind::Text),
        Parameter::Positional("query", Kind::Text),
        Parameter::Named("refresh", Kind::Duration),
    ],
    columns: &[("view", Kind::Text), ("class", Kind::Text), ("reason", Kind::Text), ("rows", Kind::Integer)],
    is_long: |_, _| true,
    start: view,
};

pub static VIEW_PLAN: Function<Instance> = Function {
    name: "maniac_view_plan",
    description: "Explains how a query would be maintained as a materialized view.",
    parameters: &[Parameter::Positional("mirror", Kind::Text), Parameter::Positional("query", Kind::Text)],
    columns: &[("class", Kind::Text), ("reason", Kind::Text), ("runs", Kind::Text), ("statement", Kind::Text)],
    is_long: |_, _| true,
    start: plan,
};

pub static VIEW_CHECK: Function<Instance> = Function {
    name: "maniac_view_check",
    description: "Recomputes materialized views and counts the rows that differ.",
    parameters: &[Parameter::Positional("mirror", Kind::Text), Parameter::Named("view", Kind::Text)],
    columns: &[("view", Kind::Text), ("rows", Kind::Integer), ("missing", Kind::Integer), ("extra", Kind::Integer)],
    is_long: |_, _| true,
    start: check,
};

pub static VIEW_DROP: Function<Instance> = Function {
    name: "maniac_view_drop",
    description: "Drops a materialized view.",
    parameters: &[Parameter::Positional("mirror", Kind::Text), Parameter::Positional("name", Kind::Text)],
    columns: &[("view", Kind::Text)],
    is_long: |_, _| true,
    start: drop_view,
};

const MIRROR: &str = "the mirror's name";
const VIEW_NAME: &str = "the view's name";
const QUERY: &str = "the view's query";

pub fn functions(instance: &Instance) -> Result<Arc<Functions>> {
    instance.sessions.lease()?.with_writers_paused(Functions::read).map(Arc::new)
}

fn view(instance: &Arc<Instance>, args: &Args) -> Result<Rows> {
    let mirror = instance.mirror(&args.text_at(0, MIRROR)?)?;
    let (name, sql) = (args.text_at(1, VIEW_NAME)?, args.text_at(2, QUERY)?);
    let made = make_view(instance, &mirror, &name, &sql, args.text("refresh").as_deref())?;
    let rows = count(instance, &mirror, &sql!("SELECT count(*)::VARCHAR FROM {}", mirror.target.table(&made.name)))?;
    let class = Field::optional(made.class.map(|class| class.name()));
    let row = vec![Field::text(made.name), class, Field::text(made.reason), Field::Integer(rows)];
    Ok(Box::new(std::iter::once(Ok(row))))
}

/// Creates or replaces a view. Does nothing if its definition is unchanged.
pub fn make_view(
    instance: &Instance,
    mirror: &Mirror,
    name: &str,
    sql: &str,
    refresh: Option<&str>,
) -> Result<MaterializedView> {
    let refresh = refresh_of(refresh)?;
    let (name, sql, functions) = (name.to_string(), sql.to_string(), functions(instance)?);
    mirror
        .with_applier(move |applier| {
            maniac_mirror::materialized::create(applier, &ViewRequest { name: &name, sql: &sql, refresh }, functions)
        })
        .inspect(|_| mirror.back_up())
}

/// Parses the `refresh` option: a duration, or `always`.
pub fn refresh_of(text: Option<&str>) -> Result<Option<Duration>> {
    let parse =
        |text| if text == "always" { Ok(ALWAYS) } else { parse_seconds("refresh", text, Duration::from_secs(1)) };
    text.map(parse).transpose()
}

fn plan(instance: &Arc<Instance>, args: &Args) -> Result<Rows> {
    let mirror = instance.mirror(&args.text_at(0, MIRROR)?)?;
    let sql = args.text_at(1, QUERY)?;
    let functions = functions(instance)?;
    let planned =
        mirror.with_applier(move |applier| Ok(maniac_mirror::materialized::plan(applier, &sql, functions)))?;
    let class = planned.class.map_or("refused", |class| class.name());
    let mut statements: Vec<_> = planned.statements.into_iter().map(|(runs, sql)| (Some(runs), Some(sql))).collect();
    if statements.is_empty() {
        statements.push((None, None));
    }
    let reason = planned.reason;
    Ok(Box::new(statements.into_iter().map(move |(runs, statement)| {
        Ok(vec![Field::text(class), Field::text(reason.clone()), Field::optional(runs), Field::optional(statement)])
    })))
}

/// Recomputes views and compares the results with their stored rows.
fn check(instance: &Arc<Instance>, args: &Args) -> Result<Rows> {
    let mirror = instance.mirror(&args.text_at(0, MIRROR)?)?;
    let wanted = args.text("view");
    let views: Vec<_> = mirror.report().maintained_views.into_iter().filter(|view| view.is_live).collect();
    let chosen = |name: &str| wanted.as_ref().is_none_or(|wanted| wanted.eq_ignore_ascii_case(name));
    if let Some(name) = wanted.as_ref().filter(|_| !views.iter().any(|view| chosen(&view.name))) {
        return Err(Error::with_kind(
            maniac_base::Kind::NotFound,
            format!("mirror {} maintains no view {name}: see maniac_views()", mirror.name),
        ));
    }
    let mut rows = Vec::new();
    for view in views.iter().filter(|view| chosen(&view.name)) {
        let stored = sql!("(SELECT * FROM {})", mirror.target.table(&view.name));
        let computed = sql!("(SELECT * FROM ({}))", Sql::unchecked(view.query.as_str()));
        // Use one statement, so that all counts see the same version.
        let counted = |from: &Sql| sql!("(SELECT count(*) FROM {from})");
        let counts = [
            counted(&stored),
            counted(&sql!("({computed} EXCEPT ALL {stored})")),
            counted(&sql!("({stored} EXCEPT ALL {computed})")),
        ];
        let counts = counts.map(|count| sql!("{count}::VARCHAR")).iter().joined(" || ' ' || ");
        let counts = text(instance, &mirror, &sql!("SELECT {counts}"))?;
        let counts = counts.split(' ').map(|count| Field::Integer(count.parse().unwrap_or(-1)));
        rows.push(std::iter::once(Field::text(view.name.clone())).chain(counts).collect());
    }
    Ok(Box::new(rows.into_iter().map(Ok)))
}

fn drop_view(instance: &Arc<Instance>, args: &Args) -> Result<Rows> {
    let mirror = instance.mirror(&args.text_at(0, MIRROR)?)?;
    let name = args.text_at(1, VIEW_NAME)?;
    let view_name = name.clone();
    mirror.interrupting(Some(&view_name), || {
        mirror.with_applier(move |applier| maniac_mirror::materialized::remove(applier, &name))
    })?;
    mirror.back_up();
    Ok(Box::new(std::iter::once(Ok(vec![Field::text(view_name)]))))
}

fn count(instance: &Instance, mirror: &Mirror, sql: &Sql) -> Result<i64> {
    Ok(text(instance, mirror, sql)?.parse().unwrap_or(0))
}

/// Runs a single-value query while holding the lake's lock, if the mirror is in a lake.
fn text(instance: &Instance, mirror: &Mirror, sql: &Sql) -> Result<String> {
    let _lake = mirror.lake_lock.as_ref().map(|lake_lock| lake_lock.lock());
    Ok(instance.sessions.lease()?.value(sql)?.unwrap_or_default())
}
