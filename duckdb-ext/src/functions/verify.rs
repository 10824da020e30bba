//! `maniac_verify`, which compares a mirror with its source.

use std::sync::Arc;

use maniac_duckdb_host::{Args, Field, Function, Kind, Parameter, Rows};
use maniac_model::error::Result;

use crate::instance::Instance;

pub(crate) static VERIFY: Function<Instance> = Function {
    name: "maniac_verify",
    description: "Compares a mirror's tables with their source, and reloads those that differ.",
    parameters: &[Parameter::Positional("mirror", Kind::Text)],
    columns: &[
        ("database_name", Kind::Text),
        ("table_name", Kind::Text),
        ("version", Kind::Integer),
        ("rows", Kind::Integer),
        ("result", Kind::Text),
    ],
    is_long: |_, _| true,
    start: verify,
};

fn verify(instance: &Arc<Instance>, args: &Args) -> Result<Rows> {
    let mirror = instance.mirror(&args.text_at(0, "the mirror's name")?)?;
    // The lake tier comes first, because the hot tier reads it. A standby leaves it to the writer.
    let tiers = match mirror.tiers() {
        Some((_, lake)) if mirror.is_writer() => vec![lake, &mirror],
        _ => vec![&mirror],
    };

    let mut rows = Vec::new();
    for tier in tiers {
        for verified in maniac_mirror::verify(tier)? {
            rows.push(Ok(vec![
                Field::text(tier.target.catalog.clone()),
                Field::text(verified.name),
                Field::Integer(verified.version.0 as i64),
                verified.rows.map_or(Field::Null, Field::Integer),
                Field::text(verified.result),
            ]));
        }
    }
    Ok(Box::new(rows.into_iter()))
}
