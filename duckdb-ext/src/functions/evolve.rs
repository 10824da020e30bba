//! `maniac_evolve`, `maniac_evolve_rollback` and `maniac_evolve_status`: another form for a table or view while its mirror goes on.

use std::sync::Arc;
use std::time::Duration;

use super::maintained::{functions, period, refresh_of};
use super::map::{PARAMETERS, asked, mapping_of};
use crate::apply::{Evolving, Stage};
use crate::error::{Error, Result};
use crate::host::{Args, Field, Function, Kind, Parameter, Rows};
use crate::instance::Instance;
use crate::materialized::Asked;
use crate::mirror::State;
use crate::schema::Mapping;

const COLUMNS: &[(&str, Kind)] = &[
    ("table", Kind::Text),
    ("state", Kind::Text),
    ("version", Kind::Integer),
    ("rows_read", Kind::Integer),
    ("kept_until", Kind::Timestamp),
    ("error", Kind::Text),
];

pub static EVOLVE: Function<Instance> =
    Function { name: "maniac_evolve", parameters: PARAMETERS, columns: COLUMNS, is_long: |_, _| true, start: evolve };

pub static ROLLBACK: Function<Instance> = Function {
    name: "maniac_evolve_rollback",
    parameters: &[Parameter::Positional(Kind::Text), Parameter::Positional(Kind::Text)],
    columns: COLUMNS,
    is_long: |_, _| true,
    start: roll_back,
};

pub static STATUS: Function<Instance> = Function {
    name: "maniac_evolve_status",
    parameters: &[Parameter::Positional(Kind::Text), Parameter::Named("wait", Kind::Boolean)],
    columns: COLUMNS,
    is_long: |_, _| true,
    start: status,
};

/// How often somebody who waits asks.
const LOOK: Duration = Duration::from_millis(50);

fn evolve(instance: &Arc<Instance>, args: &Args) -> Result<Rows> {
    let keep = period(instance, "keep", args.text("keep").as_deref().unwrap_or("1 hour"))?;
    let refresh = refresh_of(instance, args.text("refresh").as_deref())?;
    let evolving = match args.text("query") {
        None if refresh.is_none() => {
            let (mirror, table, mapping) = asked(instance, args)?;
            mirror.on_thread(move |applier| applier.evolve(&table, mapping, keep).map(|()| applier.evolutions()))
        }
        Some(sql) if mapping_of(args)? == Mapping::default() => {
            let mirror = instance.mirror(&args.text_at(0, "the mirror's name")?)?;
            let (name, functions) = (args.text_at(1, "the view's name")?, functions(instance)?);
            mirror.on_thread(move |applier| {
                applier.evolve_view(&Asked { name: &name, sql: &sql, refresh }, functions, keep)?;
                Ok(applier.evolutions())
            })
        }
        _ => Err(Error::input(
            "give query, and perhaps refresh, for a view, or the parameters of maniac_map for a table",
        )),
    };
    evolving.map(rows)
}

fn roll_back(instance: &Arc<Instance>, args: &Args) -> Result<Rows> {
    let mirror = instance.mirror(&args.text_at(0, "the mirror's name")?)?;
    let table = args.text_at(1, "the table's name in the source")?;
    mirror.on_thread(move |applier| applier.roll_back(&table).map(|()| applier.evolutions())).map(rows)
}

fn status(instance: &Arc<Instance>, args: &Args) -> Result<Rows> {
    let mirror = instance.mirror(&args.text_at(0, "the mirror's name")?)?;
    loop {
        let all = mirror.on_thread(|applier| Ok(applier.evolutions()))?;
        let goes_on = matches!(mirror.report().state, State::Streaming | State::CatchingUp);
        if !args.flag("wait") || !goes_on || all.iter().all(|one| one.evolution.stage != Stage::Building) {
            return Ok(rows(all));
        }
        std::thread::sleep(LOOK);
    }
}

fn rows(all: Vec<Evolving>) -> Rows {
    let count = |count: Option<u64>| count.map_or(Field::Null, |count| Field::Integer(count as i64));
    Box::new(all.into_iter().map(move |Evolving { evolution, state, progress }| {
        Ok(vec![
            Field::text(&evolution.table),
            Field::text(state),
            count(progress.map(|(version, _)| version.0).or(evolution.exchanged.map(|(version, _)| version))),
            count(progress.map(|(_, rows)| rows)),
            evolution.kept_until_ms().map_or(Field::Null, |ms| Field::Integer(ms.saturating_mul(1000))),
            if let Stage::Failed(reason) = evolution.stage { Field::Text(reason) } else { Field::Null },
        ])
    }))
}
