//! `maniac_map`: gives a table of a mirror another form.

use std::sync::Arc;
use std::time::Duration;

use maniac_base::Version;

use super::attached::rows;
use crate::apply::Applier;
use crate::config::Config;
use crate::error::{Error, Result};
use crate::host::{Args, Function, Kind, Parameter, Rows};
use crate::instance::Instance;
use crate::load::copy::{Attached, Tally};
use crate::load::expressions;
use crate::mirror::{Mirror, tables_of};
use crate::schema::{Mapping, Pairs};
use crate::source::Value;

/// The last three are `maniac_evolve`'s alone.
pub const PARAMETERS: &[Parameter] = &[
    Parameter::Positional(Kind::Text),
    Parameter::Positional(Kind::Text),
    Parameter::Named("target", Kind::Text),
    Parameter::Named("schema", Kind::Text),
    Parameter::Named("columns", Kind::Texts),
    Parameter::Named("exclude", Kind::Texts),
    Parameter::Named("rename", Kind::Any),
    Parameter::Named("computed", Kind::Any),
    Parameter::Named("where", Kind::Text),
    Parameter::Named("partition_by", Kind::Texts),
    Parameter::Named("sort_by", Kind::Texts),
    Parameter::Named("history", Kind::Text),
    Parameter::Named("soft_deletes", Kind::Text),
    Parameter::Named("keep", Kind::Text),
    Parameter::Named("query", Kind::Text),
    Parameter::Named("refresh", Kind::Text),
];

pub static MAP: Function<Instance> = Function {
    name: "maniac_map",
    parameters: PARAMETERS.split_at(PARAMETERS.len() - 3).0,
    columns: &[("table", Kind::Text), ("rows", Kind::Integer), ("version", Kind::Integer)],
    is_long: |_, _| true,
    start: map,
};

const PATIENCE: Duration = Duration::from_secs(60);

pub fn mapping_of(args: &Args) -> Result<Mapping> {
    Ok(Mapping {
        target: args.text("target"),
        schema: args.text("schema"),
        columns: args.texts("columns"),
        exclude: args.texts("exclude"),
        condition: args.text("where"),
        partition_by: args.texts("partition_by"),
        sort_by: args.texts("sort_by"),
        history: args.text("history"),
        soft_deletes: args.text("soft_deletes"),
        rename: pairs(args, "rename", "{old: 'new'}")?,
        computed: pairs(args, "computed", "{name: 'expression'}")?,
    })
}

/// The mirror, the source's table and the mapping that a call names.
pub fn asked(instance: &Arc<Instance>, args: &Args) -> Result<(Arc<Mirror>, String, Mapping)> {
    let mirror = instance.mirror(&args.text_at(0, "the mirror's name")?)?;
    let table = args.text_at(1, "the table's name in the source")?;
    let mapping = mapping_of(args)?;
    let head = mirror.source.head()?;
    let sources = mirror.source.tables(head)?;
    let Some(source) = sources.iter().find(|source| source.name.eq_ignore_ascii_case(&table)) else {
        let known: Vec<&str> = sources.iter().map(|source| source.name.as_str()).collect();
        return Err(Error::input(format!("{} has no table {table}, only {}", mirror.location, known.join(", "))));
    };
    expressions::check(&instance.sessions.lease()?, source, &mapping)?;
    // The mapping is for the table as it is now. A mirror that is paused, or has stopped, has to take it as it stands.
    drop(mirror.wait(head, PATIENCE));
    Ok((mirror, source.name.clone(), mapping))
}

/// The mapping is what the call says, whatever it was before: without any, the table is what it is in the source.
fn map(instance: &Arc<Instance>, args: &Args) -> Result<Rows> {
    let (mirror, table, mapping) = asked(instance, args)?;
    let (made, version) = configure(&mirror, move |applier| {
        if !applier.terms().selection.has(&table) {
            let message = "the mirror's choice of tables leaves it out: attach it again with other tables";
            return Err(Error::input(format!("table {table}: {message}")));
        }
        applier.check_not_evolving(&table)?;
        applier.check_alias(&table, &mapping)?;
        let mut config = applier.config().clone();
        config.tables.set(&table, mapping);
        Ok(config)
    })?;
    Ok(rows(made, version))
}

/// Gives a mirror another configuration between two batches. Returns the tables that were made anew,
/// and their version.
pub fn configure(
    mirror: &Arc<Mirror>,
    config: impl FnOnce(&mut Applier) -> Result<Config> + Send + 'static,
) -> Result<(Vec<Attached>, Version)> {
    let shown = mirror.clone();
    let (made, version, tell) = mirror.on_thread(move |applier| {
        let config = config(applier)?;
        let made = applier.configure(config, &|table: &str, tally: Arc<Tally>| shown.copying(table, tally));
        shown.update(|report| report.copying = None);
        let made = made?;
        let views = applier.refresh_views();
        Ok((made, applier.version(), (tables_of(applier), views)))
    })?;
    mirror.update(|report| {
        let (tables, views) = tell;
        tables(report);
        report.views = views.unwrap_or_default();
        report.widened += made.iter().map(|table| table.copied.widened).sum::<u64>();
        report.rejected += made.iter().map(|table| table.copied.rejected).sum::<u64>();
        report.failed += made.iter().map(|table| table.copied.failed).sum::<u64>();
    });
    mirror.back_up();
    Ok((made, version))
}

/// What a struct has: names with a text each.
pub fn pairs(args: &Args, name: &str, form: &str) -> Result<Pairs> {
    let given = args.values(name).unwrap_or_default().iter();
    let pairs = given.map(|(key, value)| match value {
        Value::Text(text) if !key.is_empty() => Ok((key.clone(), String::from_utf8_lossy(text).into_owned())),
        _ => Err(Error::input(format!("{name} := ... takes names with a text each: {form}"))),
    });
    pairs.collect::<Result<Vec<_>>>().map(Pairs)
}
