//! `maniac_admit`, which lets a mirror show tables and columns that wait.

use std::sync::Arc;

use maniac_duckdb_host::{Args, Function, Kind, Parameter, Rows};
use maniac_mirror::tiers::change_definition;
use maniac_model::error::{Error, Result};
use maniac_model::source::SourceTable;

use super::loaded_tables::{COLUMNS, rows};
use super::map::{configure, wait_for_schema};
use crate::instance::Instance;

pub(crate) static ADMIT: Function<Instance> = Function {
    name: "maniac_admit",
    description: "Shows the waiting tables and columns that match a list of `table` and `table.column`.",
    parameters: &[
        Parameter::Positional("mirror", Kind::Text),
        Parameter::Positional("names", Kind::Texts),
    ],
    columns: COLUMNS,
    is_long: |_, _| true,
    start: admit,
};

fn admit(instance: &Arc<Instance>, args: &Args) -> Result<Rows> {
    let mirror = instance.mirror(&args.text_at(0, "the mirror's name")?)?;
    let names = args.texts_at(1);
    if names.is_empty() {
        return Err(Error::input(
            "give a list of what to admit, such as ['coupons', 'orders.note'], or ['*'] for all that waits",
        ));
    }
    let head = mirror.source.head()?;
    let tables = mirror.source.tables(head)?;
    let is_unknown = |name: &&String| !name.contains(['*', '?']) && !exists(&tables, name);
    if let Some(name) = names.iter().find(is_unknown) {
        return Err(Error::not_found(format!(
            "{} has no table or column {name}: write a column as table.column, with its names in the source",
            mirror.location
        )));
    }

    wait_for_schema(&mirror, head);
    let (loaded, version) = change_definition(&mirror, || {
        configure(&mirror, move |applier, progress| {
            applier.admit(&names, progress)
        })
    })?;
    Ok(rows(&mirror, loaded, version))
}

/// Returns true if `name` is that of a table, or of a column after its table's.
fn exists(tables: &[SourceTable], name: &str) -> bool {
    tables.iter().any(|table| {
        let mut columns = table.columns.iter();
        table.name == name
            || columns
                .any(|column| name.eq_ignore_ascii_case(&format!("{}.{}", table.name, column.name)))
    })
}
