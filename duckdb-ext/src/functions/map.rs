//! `maniac_map`, which replaces a table's [mapping](maniac_model::schema::Mapping).

use std::sync::Arc;
use std::time::Duration;

use maniac_base::Version;
use maniac_duckdb_host::{Args, Function, Kind, Parameter, Rows};
use maniac_mirror::tiers::change_definition;
use maniac_mirror::{
    Applier, CopyProgress, LoadObserver, LoadedTable, Mirror, check_deterministic, report_tables,
};
use maniac_model::error::{Error, Result};
use maniac_model::schema::{HistoryValues, Mapping, Pairs};
use maniac_model::source::Value;
use maniac_model::sql::Name;

use super::loaded_tables::{COLUMNS, rows};
use crate::instance::Instance;

/// The parameters of `maniac_evolve`. `maniac_map` has all except the last three.
pub(crate) const PARAMETERS: &[Parameter] = &[
    Parameter::Positional("mirror", Kind::Text),
    Parameter::Positional("table_name", Kind::Text),
    Parameter::Named("target", Kind::Text),
    Parameter::Named("schema", Kind::Text),
    Parameter::Named("columns", Kind::Texts),
    Parameter::Named("exclude_columns", Kind::Texts),
    Parameter::Named("rename", Kind::Any),
    Parameter::Named("computed", Kind::Any),
    Parameter::Named("filter", Kind::Text),
    Parameter::Named("partition_by", Kind::Texts),
    Parameter::Named("sort_by", Kind::Texts),
    Parameter::Named("indexes", Kind::Texts),
    Parameter::Named("history_table", Kind::Text),
    Parameter::Named("soft_delete_table", Kind::Text),
    Parameter::Named("history_values", Kind::Text),
    Parameter::Named("keep_snapshots", Kind::Boolean),
    Parameter::Named("rollback_window", Kind::Duration),
    Parameter::Named("query", Kind::Text),
    Parameter::Named("refresh", Kind::Duration),
];

pub(crate) static MAP: Function<Instance> = Function {
    name: "maniac_map",
    description: "Replaces a table's mapping, and reloads the table.",
    parameters: PARAMETERS.split_at(PARAMETERS.len() - 3).0,
    columns: COLUMNS,
    is_long: |_, _| true,
    start: map,
};

/// How long a call waits for the mirror to reach the source's latest schema.
const TIMEOUT: Duration = Duration::from_secs(60);

/// Reads a mapping from the named arguments of a call.
pub(crate) fn mapping_of(args: &Args) -> Result<Mapping> {
    Ok(Mapping {
        target: args.text("target"),
        schema: args.text("schema"),
        columns: args.texts("columns"),
        exclude: args.texts("exclude_columns"),
        condition: args.text("filter"),
        partition_by: args.texts("partition_by"),
        sort_by: args.texts("sort_by"),
        indexes: args.texts("indexes"),
        history: args.text("history_table"),
        soft_deletes: args.text("soft_delete_table"),
        history_values: history_values(args)?,
        keep_snapshots: args.flag("keep_snapshots"),
        rename: pairs(args, "rename", "{old: 'new'}")?,
        computed: pairs(args, "computed", "{name: 'expression'}")?,
        ..Mapping::default()
    })
}

fn history_values(args: &Args) -> Result<Option<HistoryValues>> {
    match args.text("history_values").as_deref() {
        None => Ok(None),
        Some("keep") => Ok(Some(HistoryValues::Keep)),
        Some("erase") => Ok(Some(HistoryValues::Erase)),
        Some(other) => Err(Error::input(format!(
            "history_values := '{other}' is not known: give 'keep' or 'erase'"
        ))),
    }
}

/// Validates a call, and returns its mirror, source table and mapping.
pub(crate) fn mapping_request(
    instance: &Arc<Instance>,
    args: &Args,
) -> Result<(Arc<Mirror>, Name, Mapping)> {
    let mirror = instance.mirror(&args.text_at(0, "the mirror's name")?)?;
    let table = args.text_at(1, "the table's name in the source")?;
    let mapping = mapping_of(args)?;
    let head = mirror.source.head()?;
    let sources = mirror.source.tables(head)?;
    let Some(source) = sources.iter().find(|source| source.name == table) else {
        // The mapping of a table that no longer exists can still be removed.
        if mapping == Mapping::default() && mirror.report().mappings.get(&table).is_some() {
            wait_for_schema(&mirror, head);
            return Ok((mirror, table.into(), mapping));
        }
        // The source explains why it cannot supply a table that exists, such as a view or an
        // internal table.
        if let Some(reason) = mirror.source.refusal(head, &table)? {
            return Err(Error::input(format!("{}: {reason}", mirror.location)));
        }
        let names: Vec<&str> = sources.iter().map(|source| source.name.as_str()).collect();
        return Err(Error::not_found(format!(
            "{} has no table {table}, only {}",
            mirror.location,
            names.join(", ")
        )));
    };
    check_deterministic(&instance.sessions.lease()?, source, &mapping)?;

    wait_for_schema(&mirror, head);
    Ok((mirror, source.name.clone(), mapping))
}

/// Lets a mirror reach the version against which a mapping was validated. A paused or failed mirror
/// applies the mapping at its current version.
pub(crate) fn wait_for_schema(mirror: &Mirror, head: Version) {
    if let Err(error) = mirror.wait(head, TIMEOUT) {
        tracing::debug!(kind = ?error.kind(), "mapping a table before its mirror has caught up");
    }
}

/// Replaces the whole mapping. A call without options removes it.
fn map(instance: &Arc<Instance>, args: &Args) -> Result<Rows> {
    let (mirror, table, mapping) = mapping_request(instance, args)?;
    instance.check_undeclared(&mirror, &table, |config| {
        config.tables.get(&table) == Some(&mapping)
    })?;
    let (reloaded, version) = replace_mapping(&mirror, table, mapping)?;
    Ok(rows(&mirror, reloaded, version))
}

/// Gives a table another mapping, and returns the reloaded tables and their version.
pub(super) fn replace_mapping(
    mirror: &Arc<Mirror>,
    table: Name,
    mapping: Mapping,
) -> Result<(Vec<LoadedTable>, Version)> {
    let source = mirror.source.clone();
    let change = move |applier: &mut Applier, progress: LoadObserver| {
        // These checks run on the mirror's thread, so that nothing changes between them and the
        // reload.
        maniac_mirror::check_selected(&*source, &applier.options().selection, &[table.as_str()])?;
        maniac_mirror::Evolver::check_not_evolving(applier, &table)?;
        applier.check_alias(&table, &mapping)?;
        applier.map_table(&table, mapping, progress)
    };
    change_definition(mirror, || configure(mirror, change))
}

/// Reconfigures a mirror between two batches. Returns the reloaded tables and their version.
pub(crate) fn configure(
    mirror: &Arc<Mirror>,
    change: impl FnOnce(&mut Applier, LoadObserver) -> Result<Vec<LoadedTable>> + Send + 'static,
) -> Result<(Vec<LoadedTable>, Version)> {
    let reporter = mirror.clone();
    let (reloaded, version, update_tables, views) = mirror.with_applier(move |applier| {
        let reloaded = change(applier, &|table: &str, counter: Arc<CopyProgress>| {
            reporter.copying(table, counter)
        });
        // The status must stop showing a load, even if it has failed.
        reporter.update(|report| report.copying = None);
        let reloaded = reloaded?;
        let views = applier.refresh_source_views();
        Ok((reloaded, applier.version(), report_tables(applier), views))
    })?;
    mirror.update(|report| {
        update_tables(report);
        report.views = views.unwrap_or_default();
        for table in reloaded.iter() {
            report.record_mismatches(table.copied);
        }
    });
    Ok((reloaded, version))
}

/// Reads a struct argument whose fields are all text. `form` is an example for the error message.
pub(crate) fn pairs(args: &Args, name: &str, form: &str) -> Result<Pairs> {
    let given = args.values(name).unwrap_or_default().iter();
    // A member without a name comes from a list or a single value.
    let pairs = given.map(|(key, value)| match value {
        Value::Text(text) if !key.is_empty() => {
            Ok((key.clone(), String::from_utf8_lossy(text).into_owned()))
        }
        _ => Err(Error::input(format!(
            "{name} := ... must be a struct of text values: {form}"
        ))),
    });
    pairs.collect::<Result<Vec<_>>>().map(Pairs)
}
