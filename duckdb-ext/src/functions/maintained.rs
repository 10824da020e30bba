//! `maniac_view` and what belongs to it: views that change in the same transactions as the rows they are made of.

use std::sync::Arc;
use std::time::Duration;

use crate::error::{Error, Result};
use crate::host::{Args, Field, Function, Kind, Parameter, Rows};
use crate::instance::Instance;
use crate::materialized::{ALWAYS, Asked, Functions, MaintainedView};
use crate::mirror::Mirror;
use crate::schema::quote_text;

pub static VIEW: Function<Instance> = Function {
    name: "maniac_view",
    parameters: &[
        Parameter::Positional(Kind::Text),
        Parameter::Positional(Kind::Text),
        Parameter::Positional(Kind::Text),
        Parameter::Named("refresh", Kind::Text),
    ],
    columns: &[("view", Kind::Text), ("class", Kind::Text), ("reason", Kind::Text), ("rows", Kind::Integer)],
    is_long: |_, _| true,
    start: view,
};

pub static VIEW_PLAN: Function<Instance> = Function {
    name: "maniac_view_plan",
    parameters: &[Parameter::Positional(Kind::Text), Parameter::Positional(Kind::Text)],
    columns: &[("class", Kind::Text), ("reason", Kind::Text), ("runs", Kind::Text), ("statement", Kind::Text)],
    is_long: |_, _| true,
    start: plan,
};

pub static VIEW_CHECK: Function<Instance> = Function {
    name: "maniac_view_check",
    parameters: &[Parameter::Positional(Kind::Text), Parameter::Named("view", Kind::Text)],
    columns: &[("view", Kind::Text), ("rows", Kind::Integer), ("missing", Kind::Integer), ("extra", Kind::Integer)],
    is_long: |_, _| true,
    start: check,
};

pub static VIEW_DROP: Function<Instance> = Function {
    name: "maniac_view_drop",
    parameters: &[Parameter::Positional(Kind::Text), Parameter::Positional(Kind::Text)],
    columns: &[("view", Kind::Text)],
    is_long: |_, _| true,
    start: drop_view,
};

const MIRROR: &str = "the mirror's name";
const VIEW_NAME: &str = "the view's name";
const QUERY: &str = "the view's query";

pub fn functions(instance: &Instance) -> Result<Arc<Functions>> {
    instance.sessions.lease()?.look_around(Functions::read).map(Arc::new)
}

fn view(instance: &Arc<Instance>, args: &Args) -> Result<Rows> {
    let mirror = instance.mirror(&args.text_at(0, MIRROR)?)?;
    let (name, sql) = (args.text_at(1, VIEW_NAME)?, args.text_at(2, QUERY)?);
    let made = make_view(instance, &mirror, &name, &sql, args.text("refresh").as_deref())?;
    let rows = count(instance, &mirror, &format!("SELECT count(*)::VARCHAR FROM {}", mirror.target.table(&made.name)))?;
    let class = Field::optional(made.class.map(|class| class.name()));
    let row = vec![Field::text(made.name), class, Field::text(made.reason), Field::Integer(rows)];
    Ok(Box::new(std::iter::once(Ok(row))))
}

/// Makes a view, or gives it another query, unless it is what is asked for.
pub fn make_view(
    instance: &Instance,
    mirror: &Mirror,
    name: &str,
    sql: &str,
    refresh: Option<&str>,
) -> Result<MaintainedView> {
    let refresh = refresh_of(instance, refresh)?;
    let (name, sql, functions) = (name.to_string(), sql.to_string(), functions(instance)?);
    mirror
        .on_thread(move |applier| applier.make_view(&Asked { name: &name, sql: &sql, refresh }, functions))
        .inspect(|_| mirror.back_up())
}

pub fn refresh_of(instance: &Instance, text: Option<&str>) -> Result<Option<Duration>> {
    text.map(|text| if text == "always" { Ok(ALWAYS) } else { period(instance, "refresh", text) }).transpose()
}

/// A period in DuckDB's words, such as `1 minute`.
pub fn period(instance: &Instance, parameter: &str, text: &str) -> Result<Duration> {
    period_from(1, instance, parameter, text)
}

/// The same, or `0 seconds`.
pub fn period_or_zero(instance: &Instance, parameter: &str, text: &str) -> Result<Duration> {
    period_from(0, instance, parameter, text)
}

fn period_from(least: u64, instance: &Instance, parameter: &str, text: &str) -> Result<Duration> {
    // Ten thousand years: times in microseconds can still have that taken off.
    const MOST: u64 = 10_000 * 366 * 24 * 3600;
    let seconds = format!("SELECT epoch(TRY_CAST({} AS INTERVAL))::BIGINT::VARCHAR", quote_text(text));
    let seconds = instance.sessions.lease()?.value(&seconds)?.and_then(|seconds| seconds.parse().ok());
    let seconds = seconds.filter(|seconds| (least..=MOST).contains(seconds)).map(Duration::from_secs);
    seconds.ok_or_else(|| Error::input(format!("{parameter} := '{text}' is no period: give one such as '1 minute'")))
}

fn plan(instance: &Arc<Instance>, args: &Args) -> Result<Rows> {
    let mirror = instance.mirror(&args.text_at(0, MIRROR)?)?;
    let sql = args.text_at(1, QUERY)?;
    let functions = functions(instance)?;
    let planned = mirror.on_thread(move |applier| Ok(applier.plan_view(&sql, functions)))?;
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

/// Computes views anew and compares them with what they show, row by row.
fn check(instance: &Arc<Instance>, args: &Args) -> Result<Rows> {
    let mirror = instance.mirror(&args.text_at(0, MIRROR)?)?;
    let wanted = args.text("view");
    let views: Vec<_> = mirror.report().maintained_views.into_iter().filter(|view| view.is_live).collect();
    let chosen = |name: &str| wanted.as_ref().is_none_or(|wanted| wanted.eq_ignore_ascii_case(name));
    if let Some(name) = wanted.as_ref().filter(|_| !views.iter().any(|view| chosen(&view.name))) {
        return Err(Error::input(format!("mirror {} maintains no view {name}: see maniac_views()", mirror.name)));
    }
    let mut rows = Vec::new();
    for view in views.iter().filter(|view| chosen(&view.name)) {
        let shown = format!("(SELECT * FROM {})", mirror.target.table(&view.name));
        let computed = format!("(SELECT * FROM ({}))", view.query);
        // One statement, so that all of it sees the same version.
        let counted = |from: &str| format!("(SELECT count(*) FROM {from})");
        let counts = [
            counted(&shown),
            counted(&format!("({computed} EXCEPT ALL {shown})")),
            counted(&format!("({shown} EXCEPT ALL {computed})")),
        ];
        let counts = counts.map(|count| format!("{count}::VARCHAR")).join(" || ' ' || ");
        let counts = text(instance, &mirror, &format!("SELECT {counts}"))?;
        let counts = counts.split(' ').map(|count| Field::Integer(count.parse().unwrap_or(-1)));
        rows.push(std::iter::once(Field::text(view.name.clone())).chain(counts).collect());
    }
    Ok(Box::new(rows.into_iter().map(Ok)))
}

fn drop_view(instance: &Arc<Instance>, args: &Args) -> Result<Rows> {
    let mirror = instance.mirror(&args.text_at(0, MIRROR)?)?;
    let name = args.text_at(1, VIEW_NAME)?;
    let shown = name.clone();
    mirror.interrupting(Some(&shown), || mirror.on_thread(move |applier| applier.drop_maintained(&name)))?;
    mirror.back_up();
    Ok(Box::new(std::iter::once(Ok(vec![Field::text(shown)]))))
}

fn count(instance: &Instance, mirror: &Mirror, sql: &str) -> Result<i64> {
    Ok(text(instance, mirror, sql)?.parse().unwrap_or(0))
}

/// The only value of a query, during which no mirror changes tables of the same lake.
fn text(instance: &Instance, mirror: &Mirror, sql: &str) -> Result<String> {
    let _turn = mirror.turn.as_ref().map(|turn| turn.lock());
    Ok(instance.sessions.lease()?.value(sql)?.unwrap_or_default())
}
